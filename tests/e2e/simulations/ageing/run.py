"""Lives through the days of a plan, and checks a join and a backup after every month."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import islice, zip_longest

from onnx_file import text
from sum_model import sum_of

from ageing.cluster import Cluster
from ageing.growth import Growth
from ageing.plan import draw_days
from node import ROOT, eventually, listed

KEEP_VERSIONS = 3
REWARD_HISTORY_DAYS = 30
RETENTION_DAYS = 20
# A new node expires the rows of all its copies, in about 25 CPU seconds of a development build. On a busy machine, that
# work gets less than a tenth of a core.
EXPIRY_SECONDS_MAX = 900
# Sixteen small files are merged into one.
AUDIT_FILES_MAX = 40
ARMS = {"v1": "50%", "v2": "50%"}
# These say what a node has loaded or counted, which a restored one does anew.
OF_THE_MOMENT = {"loaded_on", "missing_on", "idle", "traffic", "shadow_traffic", "reported_by", "gates", "next"}
OF_THE_MOMENT |= {"availability"}
RESOURCES = ("versionretentions", "alerts", "templates")


def lasting(answer):
    if isinstance(answer, list):
        return [lasting(item) for item in answer]
    if isinstance(answer, dict):
        return {name: lasting(value) for name, value in answer.items() if name not in OF_THE_MOMENT}
    return answer


def contents_of(node):
    """The models, routes, rollouts and resources."""

    def get(kind):
        return listed(json.loads(node.run("get", kind, "-o", "json")))

    found = {kind: lasting(get(kind)) for kind in ("models", "routes")}
    fields = ("name", "spec", "phase", "ending", "stage", "weights", "before", "revision", "started_at_index")
    found["rollouts"] = [{field: rollout[field] for field in fields} for rollout in get("rollouts")]
    return found | {kind: [(one["metadata"], one["spec"]) for one in get(kind)] for kind in RESOURCES}


def events_of(node, of_class):
    """Without their descriptions, which use the labels of today's versions."""
    events = map(json.loads, node.run("events", "--class", of_class, "-o", "json").splitlines())
    return [(event["log_index"], event["wall_time"], event["kind"], event["event"]) for event in events]


def differences(found, expected, place=""):
    """Names each innermost value that differs."""
    if isinstance(found, dict) and isinstance(expected, dict):
        for name in found | expected:
            yield from differences(found.get(name), expected.get(name), f"{place}.{name}")
    elif isinstance(found, list | tuple) and isinstance(expected, list | tuple):
        for position, pair in enumerate(zip_longest(found, expected)):
            yield from differences(*pair, f"{place}[{position}]")
    elif found != expected:
        yield f"{place} is {found!r:.200} instead of {expected!r:.200}"


def require_equal(found, expected, what):
    assert found == expected, "\n".join([f"{what} differs:", *islice(differences(found, expected), 5)])


class Years:
    def __init__(self, cluster, has_log):
        self.cluster, self.experiment, self.explained, self.first_rewards = cluster, None, {}, None
        # For each prediction of the bandit that has a reward, its day.
        self.growth, self.rewarded, self.day, node = Growth(), {}, 0, cluster.nodes[0]
        for model in ("bandit", "trial"):
            versions = {label: {"artifact": self.file(label)} for label in ARMS}
            node.apply("Model", model, {"versions": versions, "route": {"v1": "100%"}})
        self.has_log = has_log
        if has_log:
            node.apply("Capture", "bandit", {"retention": f"{RETENTION_DAYS}d"})
        bandit = {"arms": ARMS, "reward": "conversion", "floor": "5%", "publishEvery": "1s"}
        node.apply("Rollout", "permanent", {"model": "bandit", "from": "v1", "strategy": {"bandit": bandit}})
        node.apply("Alert", "errors", {"when": {"signal": "errorRatio", "above": "1%"}})
        steps = [{"weight": "50%", "pause": "100ms"}, {"weight": "100%"}]
        node.apply("Template", "at-once", {"strategy": {"canary": {"steps": steps}}, "gates": [], "interval": "100ms"})
        cluster.run("release", "daily", self.file("first"))
        node.apply("Model", "daily", {"keepVersions": KEEP_VERSIONS})
        self.remember_a_decision()

    def file(self, name):
        """A model with a digest of its own. Field 6 is its description."""
        path = self.cluster.folder / f"{name}.onnx"
        path.write_bytes(sum_of("x") + text(6, name))
        return path

    def predict(self, model, node):
        status, headers, body = node.post(f"/v1/models/{model}:predict", {"x": 1})
        assert status == 200, body
        return headers["x-starling-decision"]

    def reward(self, model, rewards):
        for number, value in enumerate(rewards):
            node = self.cluster.nodes[number % len(self.cluster.nodes)]
            decision = self.predict(model, node)
            status, _, body = node.post("/v1/feedback", {"decision": decision, "value": value})
            assert status == 200, body
            if model == "bandit":
                self.rewarded[decision] = self.day

    def remember_a_decision(self):
        for model in ("daily", "bandit"):
            decision = self.predict(model, self.cluster.nodes[0])
            self.explained[decision] = self.cluster.run("explain", decision)

    def release(self, label):
        """A stage ends only when the candidate has answered a request."""
        command = ("release", "daily", self.file(label), "--label", label, "--template", "at-once", "--wait")
        with ThreadPoolExecutor() as pool:
            released = pool.submit(self.cluster.run, *command)
            eventually("the release ends", lambda: self.predict("daily", self.cluster.nodes[-1]) and released.done())
            released.result()

    def live(self, day):
        cluster = self.cluster
        self.day = day.number
        cluster.set_day(day.number)
        self.release(f"day{day.number}")
        self.reward("bandit", day.rewards)
        if self.experiment:
            self.reward("trial", day.rewards)
            cluster.run("rollout", "abort", self.experiment)
            self.experiment = None
        elif day.starts_experiment:
            self.experiment, test = f"trial-{day.number}", {"arms": ARMS, "minRewards": 100_000}
            cluster.nodes[0].apply(
                "Rollout", self.experiment, {"model": "trial", "from": "v1", "strategy": {"abTest": test}}
            )
        if day.restarted is not None:
            cluster.restart(cluster.nodes[day.restarted])
        if day.replaced is not None:
            cluster.join()
            cluster.remove(cluster.nodes[day.replaced])

    def check_month(self, day):
        cluster, oldest = self.cluster, self.cluster.nodes[0]
        # Nothing may change between the backup and the comparison.
        cluster.run("rollout", "pause", "permanent")
        eventually("old versions are deleted", lambda: len(cluster.get("versions", "daily")) == KEEP_VERSIONS)
        events = events_of(oldest, "audit")
        assert not any(kind == "HistoryLost" for _, _, kind, _ in events), "no history is lost"
        self.first_rewards = self.first_rewards or events_of(oldest, "telemetry")

        began = time.monotonic()
        newcomer = cluster.join()
        seconds = time.monotonic() - began
        assert newcomer.metric("starling_raft_snapshots_installed"), "the new node has needed a snapshot"
        self.check_past(newcomer, events, "a new node")
        cluster.run("cluster", "verify")

        backup = cluster.folder / "backup.tar"
        contents = contents_of(newcomer)
        newcomer.run("cluster", "backup", backup)
        restored = cluster.start("--restore", backup)
        require_equal(contents_of(restored), contents, "a restored backup")
        self.check_past(restored, events, "a restored backup")
        restored.kill()
        shutil.rmtree(restored.data)

        history = oldest.data / "history"
        eventually("small files are merged", lambda: len(list(history.glob("audit-*"))) <= AUDIT_FILES_MAX)
        if day.number > 2 * REWARD_HISTORY_DAYS:
            first = self.first_rewards
            eventually("old rewards expire", lambda: events_of(oldest, "telemetry")[0][0] > first[0][0])
        if self.has_log:
            self.check_log(newcomer)
        status, _, page = newcomer.ask("GET", "/ui/rollouts/permanent")
        assert status == 200 and b'<li id="e-' in page, "the bandit's page has its history"
        self.growth.check(cluster.nodes, {model: self.count_finished(model) for model in ("daily", "trial")})
        cluster.remove(oldest)
        cluster.run("rollout", "resume", "permanent")
        self.remember_a_decision()
        return f"day {day.number}: {len(events)} events, and a new node was ready after {seconds:.1f} s"

    def count_finished(self, model):
        """The list of all models would leave out the older rollouts."""
        return sum(rollout["phase"] == "finished" for rollout in listed(self.cluster.get("rollouts", model)))

    def check_log(self, node):
        """The log has the predictions and rewards of the retention, whichever machines have taken them."""
        # On the last day of the retention, the time of day decides.
        kept = {decision for decision, day in self.rewarded.items() if self.day - day < RETENTION_DAYS}
        expired = {decision for decision, day in self.rewarded.items() if self.day - day > RETENTION_DAYS}

        def has_no_expired_row(table):
            logged = {row["decision"] for row in node.query(f"SELECT decision FROM {table}")}
            assert kept <= logged, f"{table} lacks {kept - logged}"
            return not logged & expired

        for table in ("bandit", "feedback"):
            eventually(f"old rows of {table} expire", lambda table=table: has_no_expired_row(table), EXPIRY_SECONDS_MAX)

    def check_past(self, node, events, what):
        require_equal(events_of(node, "audit")[: len(events)], events, f"the events of {what}")
        # Those of the first day, and of the last month.
        decisions = list(self.explained)
        for decision in {*decisions[:2], *decisions[-2:]}:
            require_equal([node.run("explain", decision)], [self.explained[decision]], f"an explanation by {what}")


def age(seed, days, step, report, has_log=True):
    with ExitStack() as stack:
        years = Years(Cluster(stack, ROOT / f"target/ageing/seed-{seed}"), has_log)
        for day in draw_days(seed, days, step):
            years.live(day)
            if day.ends_month:
                report(years.check_month(day))
