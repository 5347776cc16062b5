"""A run that succeeds has lost no row, no earlier output and no digit. One that fails has changed nothing.

A seed draws a source, its columns, a destination and up to three runs. The test predicts which runs are refused, and
which rows the others leave. `CONSERVATION_SEEDS=17,230` runs these seeds instead of the usual ones.
"""

import itertools
import os
import re
import tempfile
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from random import Random
from unittest import mock

import conserved_tables as tables
import onnx_file
import pytest
from kept_values import KINDS, LONG, PARTITIONS, WORDS, is_conserved, number
from stores import Postgres

from node import FETCHED_RUNTIME, Node, eventually

FORMATS = ["csv", "ndjson", "parquet"]
# The two lengths have no common factor, so consecutive seeds go through all pairs.
SOURCES = [*FORMATS, "delta", "postgres"]
DESTINATIONS = ["file", "folder", "delta", "postgres", "folder partition", "delta partition", "postgres partition"]
# The sources have no placeholder, so a job refuses past dates.
DATES = ["2086-12-01", "2086-12-02"]
# The model copies its INT32 input `x` to `score`, so these values make a row bad. Only text files can have the words.
BAD_VALUES = [2**40, "many", tables.TORN]
# More than one batch of any reader.
MANY_ROWS = 9000


def setUpModule():
    global database, lake, node
    lake = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-conservation-")))
    postgres = Postgres()
    unittest.addModuleCleanup(postgres.stop)
    # No time may depend on the server's zone.
    postgres.psql("ALTER DATABASE postgres SET timezone = 'Asia/Tokyo'")
    database = tables.Database(postgres.uri)
    unittest.addModuleCleanup(database.connection.close)
    databases = f"pg={postgres.describe(lake / 'pg.toml')}"
    node = Node("--job-places", lake, "--databases", databases)
    unittest.addModuleCleanup(node.stop)
    variables = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ, "STARLING_DATABASES": databases}
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))

    (lake / "copy.onnx").write_bytes(onnx_file.identity([("x", "score", "INT32", [-1])]))
    node.serve("copy", "v1", lake / "copy.onnx")
    eventually("the newest features are on", lambda: node.attempt("get", "teams").returncode == 0)


def is_bad(row):
    return str(row["x"]) in map(str, BAD_VALUES)


@dataclass
class Run:
    is_job: bool
    # The partition that it writes, if the destination has any.
    date: str | None
    write: str | None
    max_errors: int | None
    allows_empty: bool


class Case:
    """The story of one seed, and the rows that its destination must have."""

    def __init__(self, seed):
        self.random = random = Random(seed)
        self.name = f"case{seed}"
        self.folder = lake / self.name
        self.folder.mkdir()
        source = SOURCES[seed % len(SOURCES)]
        self.place, _, partition = DESTINATIONS[seed % len(DESTINATIONS)].partition(" ")
        self.is_partitioned = bool(partition)

        drawn = {name: KINDS[name] for name in random.sample(list(KINDS), random.randint(2, 6))}
        if source == "delta":
            drawn["part"] = random.choice(PARTITIONS)
        self.values = {name: self.draw_values(kind) for name, kind in drawn.items()}
        self.columns = {"id": WORDS, "x": LONG, **drawn}
        self.keep = random.choice([None, ["id", *random.sample(list(drawn), len(drawn) - 1)]])
        self.kept = {name: self.columns[name] for name in self.keep or self.columns}

        self.story = [f"seed {seed}, with the values {self.values}"]
        self.source = self.create_source(source)
        self.destination = self.create_destination()
        self.only_new = "postgres" not in (source, self.place) and self.place != "file" and random.random() < 0.4
        self.numbers = itertools.count()
        self.scored = set()
        # The source's rows that the destination must have, by partition.
        self.expected = {}

    def draw_values(self, kind):
        values = self.random.sample(kind.values, self.random.randint(1, min(4, len(kind.values))))
        return values + [None] * self.random.randint(0, 1)

    def create_source(self, kind):
        if kind == "postgres":
            return tables.PostgresSource(database, f"{self.name}_in", self.columns)
        if kind == "delta":
            return tables.DeltaSource(self.folder / "in", self.columns)
        return tables.FileSource(self.folder / "in", self.columns, kind)

    def create_destination(self):
        if self.place == "file":
            return tables.FileDestination(self.folder, self.random.choice(FORMATS))
        if self.place == "folder":
            return tables.FolderDestination(self.folder / "out", self.random.choice(FORMATS), self.is_partitioned)
        if self.place == "delta":
            return tables.DeltaDestination(self.folder / "out", self.is_partitioned)

        if self.random.random() < 0.5:
            types = {name: kind.sql for name, kind in self.kept.items()} | {"score": "integer"}
            if self.source.format == "csv":
                # A cell with a list is text, and JSON is no literal of an array.
                types = {name: "jsonb" if sql.endswith("[]") else sql for name, sql in types.items()}
            database.create(self.name, types | ({"dt": "date"} if self.is_partitioned else {}))
            self.story.append(f"the destination is created with {types}")
        return tables.PostgresDestination(database, self.name, self.is_partitioned)

    def grow(self):
        """Each delivery has all values of each column in its good rows. So its files may suggest different types, but
        a table that an earlier delivery has created can hold it."""
        random = self.random
        count = MANY_ROWS if random.random() < 0.02 else random.randint(6, 30)
        bad = random.choice([0, 0, 0, 1, 3])
        bad_values = BAD_VALUES if self.source.format in ("csv", "ndjson") else BAD_VALUES[:1]
        cells = {
            name: random.sample(values, len(values)) + random.choices(values, k=count + bad - len(values))
            for name, values in self.values.items()
        }
        rows = []
        for index in range(count + bad):
            own = next(self.numbers)
            row = {"id": f"row-{own}", "x": own if index < count else random.choice(bad_values)}
            rows.append(row | {name: column[index] for name, column in cells.items()})
        random.shuffle(rows)

        cuts = sorted(random.sample(range(1, len(rows)), random.randint(0, 2)))
        for start, end in itertools.pairwise([0, *cuts, len(rows)]):
            self.source.add(rows[start:end])
        self.story.append(f"the source gets {count} good and {bad} bad rows, in {len(cuts) + 1} writes")

    def change_source(self):
        changes = ["", "grow", "grow", "compact", "grow compact", "empty", "empty", "empty grow"]
        for change in self.random.choice(changes).split():
            if change == "grow":
                self.grow()
            else:
                getattr(self.source, change)()
                self.story.append(f"{change} the source")

    def draw_run(self, bad):
        random = self.random
        writes = [None, "append"] if self.only_new else [None, "fail", "append", "append", *["replace"] * 3]
        dates = DATES[:1] if self.only_new else [DATES[0], *DATES]
        return Run(
            is_job=self.only_new or (self.place != "file" and random.random() < 0.4),
            date=random.choice(dates) if self.is_partitioned else None,
            write=random.choice(writes),
            max_errors=random.choice([None, bad - 1, bad, bad, 1000] if bad else [None, None, 5]),
            allows_empty=random.random() < 0.3,
        )

    def write_of(self, run):
        return run.write or ("replace" if self.place == "file" else "append" if self.only_new else "fail")

    def refusals(self, run, units, exists):
        """A pattern for each reason that the run has to fail."""
        rows = list(itertools.chain(*units.values()))
        write, has_rows = self.write_of(run), bool(self.expected.get(run.date))
        is_file = self.place == "file"
        reasons = {
            "maxErrors" if run.is_job else "--max-errors": sum(map(is_bad, rows)) > (run.max_errors or 0),
            "allowEmpty" if run.is_job else "--allow-empty": (
                not rows and write == "replace" and has_rows and not run.allows_empty
            ),
            "append.*replace": not is_file and write == "fail" and has_rows,
            "exists": is_file and write == "fail" and exists,
            "not to a file": is_file and write == "append",
            # These sources have no columns either.
            "it is empty": self.source.format == "ndjson" and units and not rows,
            "no file matches": self.source.format == "delta" and not self.source.read(),
        }
        return [pattern for pattern, applies in reasons.items() if applies]

    def start(self, run):
        """Returns the ended command."""
        fields = {"from": self.source.address, "to": self.destination.address, **self.destination.fields}
        fields |= {"keep": self.keep, "write": run.write, "maxErrors": run.max_errors}
        fields |= {"allowEmpty": run.allows_empty or None, "onlyNew": self.only_new or None}
        fields = {name: value for name, value in fields.items() if value is not None}
        # `onlyNew` excludes `--for`.
        has_placeholder = run.is_job and run.date and not self.only_new
        if not has_placeholder:
            fields["to"] = fields["to"].format(date=run.date)
        if run.is_job:
            self.story.append(f"job for {run.date}: {fields}")
            node.apply("Job", self.name, {"model": "copy", **fields})
            return node.attempt("job", "run", self.name, "--wait", *(["--for", run.date] if has_placeholder else []))

        flags = ["--quarantine", str(self.folder / "bad.ndjson")]
        for name, value in fields.items():
            flags.append("--" + re.sub("([A-Z])", r"-\1", name).lower())
            if value is not True:
                flags.append(",".join(value) if isinstance(value, list) else str(value))
        self.story.append(f"starling run copy.onnx {' '.join(flags)}")
        return node.attempt("run", lake / "copy.onnx", *flags)

    def run_and_check(self):
        units = {unit: rows for unit, rows in self.source.read().items() if unit not in self.scored}
        rows = list(itertools.chain(*units.values()))
        run = self.draw_run(sum(map(is_bad, rows)))
        before = self.destination.read()
        refusals = self.refusals(run, units, exists=before is not None)

        done = self.start(run)
        said = " ".join((done.stdout + done.stderr).split())
        self.story.append(f"  exit code {done.returncode}: {said}")
        after = self.destination.read()
        if done.returncode != 0:
            assert any(re.search(one, said) for one in refusals), f"the failure is none of the predicted {refusals}"
            assert in_any_order(before) == in_any_order(after), "the failed run has changed the destination"
            return
        assert not refusals, f"the run should have been refused with {refusals}"

        earlier = self.expected.get(run.date, []) if self.write_of(run) == "append" else []
        self.expected[run.date] = earlier + [row for row in rows if not is_bad(row)]
        if self.only_new:
            self.scored |= units.keys()
        self.check_output(after or [])
        self.check_bad_rows(run, {row["id"] for row in rows if is_bad(row)})

    def check_output(self, output):
        expected = Counter((date, row["id"]) for date, rows in self.expected.items() for row in rows)
        found = Counter((str(row["dt"]) if self.is_partitioned else None, row["id"]) for row in output)
        missing, extra = list(expected - found), list(found - expected)
        assert found == expected, f"{len(missing)} rows are missing, {len(extra)} extra: {missing[:3]}, {extra[:3]}"

        originals = {row["id"]: row for rows in self.expected.values() for row in rows}
        formats = {"from_csv": self.source.format == "csv", "to_csv": self.destination.format == "csv"}
        names = {*self.kept, "score"}
        changes = set()
        for row in output:
            original = originals[row["id"]]
            assert row.keys() - {"dt"} == names, f"the output has the columns {list(row)}"
            assert number(row["score"]) == number(original["x"]), f"{row} has the score of another row"
            for name, kind in self.kept.items():
                if not is_conserved(kind, original[name], row[name], **formats):
                    changes.add(f"{name}: {original[name]!r} became {row[name]!r}")
        assert not changes, f"kept values have changed: {'; '.join(sorted(changes)[:10])}"

    def check_bad_rows(self, run, ids):
        if ids:
            stored = self.destination.bad_rows() if run.is_job else (self.folder / "bad.ndjson").read_text()
            lost = ids - set(re.findall(r"row-\d+", stored))
            assert not lost, f"the bad rows {sorted(lost)} are not stored"


def in_any_order(rows):
    return None if rows is None else Counter(map(repr, rows))


def play(seed):
    case = Case(seed)
    try:
        case.grow()
        case.run_and_check()
        for _ in range(case.random.choice([0, 1, 1, 2, 2])):
            case.change_source()
            case.run_and_check()
    except Exception as error:
        error.add_note("\n".join(case.story))
        raise


class Conservation(unittest.TestCase):
    def check(self, seeds):
        # A job mostly waits, so cases overlap.
        with ThreadPoolExecutor(8) as pool:
            for seed, played in [(seed, pool.submit(play, seed)) for seed in seeds]:
                with self.subTest(seed=seed):
                    played.result()

    def test_each_source_and_each_destination(self):
        chosen = os.environ.get("CONSERVATION_SEEDS")
        self.check(map(int, chosen.split(",")) if chosen else range(8))

    @pytest.mark.long
    @unittest.skipIf("CONSERVATION_SEEDS" in os.environ, "other seeds are chosen")
    def test_300_more_cases(self):
        self.check(range(8, 308))


if __name__ == "__main__":
    unittest.main()
