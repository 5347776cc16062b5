"""Compares the inference log, the disks and the processes of the cluster with what the world expects."""

import json
import re
import subprocess
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from everything_readable import files, grpc_responses, text_of

from life.models import TABLE_BYTES
from life.traffic import TOLERANCE, are_close
from life.world import require
from node import eventually

QUIET_SECONDS = 90


def letters(name):
    return re.sub("[^a-z0-9]", "", name.lower())


def complete_query(world, node, sql):
    """A query notes the nodes whose rows it lacks: for a moment after a restart, and for ever after a loss."""

    def attempt():
        done = node.attempt("query", sql, "-o", "json", "--allow-missing")
        require(done.returncode == 0, "`query` works", sql, done.stderr)
        notes, losses = re.subn(r"may be missing, because node \d+ was removed", "", " ".join(done.stderr.split()))
        require(losses == world.has_lost_node, "a query names a loss, and only a loss", sql, done.stderr)
        return None if "missing" in notes else [json.loads(done.stdout or "[]")]

    return eventually("a query reaches all nodes", attempt)[0]


def logged_value(logged, field):
    """The value in whichever spelling the row has it."""
    values = [value for name, value in logged.items() if letters(name) == letters(field) and value is not None]
    return values[0] if values else None


def same_log_everywhere(world):
    """Every node finds the same rows, and among them each one that cannot have been lost."""
    sql = " UNION ALL ".join(f"SELECT kept.ref AS ref FROM {name} WHERE outcome = 'OK'" for name in world.models)
    first, *others = (sorted(row["ref"] for row in complete_query(world, node, sql)) for node in world.nodes)
    answered = [item for model in world.models.values() for item in model.answered.items()]
    lacking = {ref for ref, one in answered if one.copies_min} - set(first)
    require(not lacking, "the log outlives the machine that has written it", len(lacking), sorted(lacking)[:5])
    require(all(other == first for other in others), "every node has the same log", len(first), *map(len, others))


def inference_log(world, model, draw):
    """The log has each answered row with its values, and a replay gives the libraries' answers."""
    node, by_ref = draw.choice(world.nodes), defaultdict(list)
    columns = "kept.ref AS ref, decision, version, outputs.output AS output, inputs.*"
    for logged in complete_query(world, node, f"SELECT {columns} FROM {model.name} WHERE outcome = 'OK'"):
        by_ref[logged["ref"]].append(logged)
    unknown = by_ref.keys() - model.answered.keys()
    require(not unknown, "the log has only answered rows that are not forgotten", model.name, sorted(unknown)[:5])
    for ref, answered in model.answered.items():
        copies = by_ref[ref]
        require(
            answered.copies_min <= len(copies) <= answered.copies_max, "the log has each row once", answered, copies
        )
        own = [logged for logged in copies if answered.decision in (None, logged["decision"])]
        require(len(own) == min(len(copies), 1), "the log has the prediction id", answered, copies)
        for logged in own:
            is_same = logged["version"] == answered.label and are_close(logged.get("output"), answered.output)
            for field in model.made[answered.label].inputs:
                is_same &= logged_value(logged, field) == answered.row[field]
            require(is_same, "the log has what the model saw", answered, logged)
    rows = [(model.answered[ref], logged) for ref, copies in by_ref.items() for logged in copies]
    return f"{model.name} has {len(rows)} rows, {replay(world, model, rows, node, draw)} replayed"


def replay(world, model, rows, node, draw):
    """`compare` runs two versions on the logged rows, and reports the mean and the largest difference."""
    labels = [model.main().label, draw.choice(sorted(model.labels - {model.main().label}) or sorted(model.labels))]
    versions = [model.made[label] for label in labels]
    if any("tenure" in version.inputs for version in versions):
        rows = [(answered, logged) for answered, logged in rows if logged_value(logged, "tenure") is not None]
    if not rows:
        return 0
    by_parameters, differences = defaultdict(list), []
    for answered, _ in rows:
        by_parameters[json.dumps(answered.parameters)].append(answered.row)
    for parameters, alike in by_parameters.items():
        one, other = (np.array(version.answers(alike, json.loads(parameters))) for version in versions)
        differences += np.nan_to_num(abs(one - other)).tolist()
    shown = world.run("compare", model.name, *labels, "--trust-code", node=node)
    count = int(re.search(r"the same ([\d,]+) rows", shown)[1].replace(",", ""))
    mean, largest = map(float, re.search(r"(?m)^output .*\) +(\S+) +(\S+)", shown).groups())
    expected = [len(rows), np.mean(differences), max(differences)]
    is_same = np.allclose([count, mean, largest], expected, rtol=1e-9, atol=2 * TOLERANCE)
    require(is_same, "a replay gives the library's answers", model.name, shown, expected)
    return count


def privacy(world, draw):
    """No dropped, hashed or forgotten value is in a data directory, a backup, a table, a page or a response."""
    node, backup = draw.choice(world.nodes), world.folder / f"backup-{world.number()}.tar"
    world.run("cluster", "backup", backup, node=node)
    places = files(*world.directories) | {"backup": text_of(backup.read_bytes())}
    places |= {name: json.dumps(complete_query(world, node, f"SELECT * FROM {name}")) for name in world.models}
    for path in [
        "/metrics",
        "/ui/",
        "/ui/logs",
        "/ui/events",
        "/ui/jobs",
        *(f"/ui/models/{name}" for name in world.models),
    ]:
        status, _, page = node.ask("GET", path, port="metrics" if path == "/metrics" else "rest")
        require(status == 200, "a page is shown", path, status)
        places[path] = page.decode()
    places |= grpc_responses(node, None, [{"model": name} for name in world.models])
    forgotten = set().union(*(model.forgotten for model in world.models.values()))
    seen = set()
    for place, text in places.items():
        found = set(re.findall(r"life-(?:ref|ssn|email)-\d+-end", text))
        hidden = [value for value in found if value in forgotten or "-ref-" not in value]
        require(not hidden, "a hidden value is nowhere", place, hidden[:5])
        seen |= found
    require(seen, "the search finds the values that are not hidden")
    return f"{len(places)} places searched"


def until_kept(check):
    """Repeats a check for as long as a cluster may take to become quiet."""
    try:
        eventually("the cluster is quiet", lambda: check()[0], QUIET_SECONDS)
    except AssertionError:
        require(*check())


def clean_status(world):
    def check():
        said = [node.attempt("status").stdout for node in world.nodes]
        return all("nothing is wrong" in one for one in said), "the status is clean", *said

    until_kept(check)


@dataclass
class Growth:
    """A measure of the nodes that further releases must not raise by more than the allowance."""

    name: str
    of_node: object
    releases: int
    allowance: int

    def measure(self, world):
        return [self.of_node(node) for node in world.nodes]

    def require_none(self, world, before):
        def check():
            now = self.measure(world)
            # A node that has started lately may still be loading what the others have.
            is_level = max(now) <= max(before) + self.allowance
            return is_level, f"{self.name} do not grow with the releases", before, now

        until_kept(check)


def python_processes(node):
    command = ["pgrep", "--count", "--parent", str(node.process_id()), "--full", "warm-python"]
    return int(subprocess.run(command, capture_output=True, check=False).stdout)


def own_bytes(node):
    return int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{node.process_id()}/status").read_text())[1]) * 1024


processes = Growth("processes", python_processes, releases=1, allowance=0)
memory = Growth("the bytes in memory", own_bytes, releases=4, allowance=3 * TABLE_BYTES)
