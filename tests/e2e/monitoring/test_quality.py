"""Model quality on two nodes: `starling quality`, the checks of `apply`, and alerts that name the broken segment."""

import json
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

import numpy
import pandas
from everything_readable import http_responses, places_with
from onnx_file import identity
from receivers import StandIn
from sklearn.metrics import roc_auc_score

from node import BINARY, Node, eventually

LIMIT_SECONDS = 180
ROWS = 1500


def setUpModule():
    global folder, lake, leader, reader, receiver, customers
    temporary = tempfile.TemporaryDirectory(prefix="starling-quality-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    lake = folder / "lake"
    lake.mkdir()
    receiver = StandIn()
    unittest.addModuleCleanup(receiver.server_close)
    # Only the second node may read the labels, and each node logs half of the predictions.
    leader = Node("--record-interval", "1h")
    unittest.addModuleCleanup(leader.stop)
    reader = Node("--record-interval", "1h", "--join", leader.peer, "--job-places", lake)
    unittest.addModuleCleanup(reader.stop)

    # v1 returns the risk that it is sent. v2 returns its cosine, which reverses the order.
    tensors = [("risk", "score", "FP32", [-1])]
    leader.serve("churn", "v1", identity(tensors))
    (folder / "v2.onnx").write_bytes(identity(tensors, "Cos"))
    leader.run("model", "push", "churn", folder / "v2.onnx", "--label", "v2")

    random = numpy.random.default_rng(1)
    risk = random.beta(0.3, 0.3, ROWS).astype("float32")
    customers = pandas.DataFrame({"customer_id": [f"c{number}" for number in range(ROWS)], "risk": risk})
    customers["country"] = random.choice(["DE", "FR", "US"], ROWS, p=[0.4, 0.15, 0.45])
    customers["churned"] = (random.random(ROWS) < risk).astype(int)
    # The bug: the French client sends the risk of some other customer.
    french = customers["country"] == "FR"
    customers.loc[french, "risk"] = random.permutation(risk[french])
    customers[["customer_id", "churned"]][:1200].to_csv(lake / "outcomes.csv", index=False)

    eventually("the cluster accepts the manifest", lambda: apply(model()).returncode == 0, LIMIT_SECONDS)
    for node, rows in ((leader, customers[::2]), (reader, customers[1::2])):
        eventually("the node logs the model", lambda: "churn" in node.run("get", "qualities"))  # noqa: B023
        node.wait_until_ready("churn", "v1")
        columns = {"risk": "FP32", "customer_id": "BYTES", "country": "BYTES"}
        inputs = [
            {"name": name, "datatype": datatype, "shape": [len(rows)], "data": rows[name].tolist()}
            for name, datatype in columns.items()
        ]
        status, response = node.infer("churn", {"inputs": inputs})
        assert status == 200, response


def attempt(*arguments, token=None):
    command = [BINARY, "--server", leader.server, *map(str, arguments)]
    environment = os.environ | ({"STARLING_TOKEN": token} if token else {})
    return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_SECONDS, env=environment, check=False)


def apply(*documents):
    """Applies (kind, name, spec)."""
    manifests = [
        {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        for kind, name, spec in documents
    ]
    (folder / "manifests.yaml").write_text("\n---\n".join(map(json.dumps, manifests)))
    return attempt("apply", "-f", folder / "manifests.yaml")


def labels(**changes):
    return {"from": str(lake / "outcomes.csv"), "column": "churned", "by": "customer_id"} | changes


def model(capture=None, **changes):
    quality = {"labels": labels(), "score": "score", "segments": ["country"]} | changes
    return "Model", "churn", {"capture": capture or {}, "passThrough": ["customer_id", "country"], "quality": quality}


def webhook(path):
    (folder / f"{path}.url").write_text(f"{receiver.url}/{path}")
    return {"webhook": {"url": {"file": str(folder / f"{path}.url")}}}


def quality(*arguments):
    return json.loads(leader.run("quality", "churn", *arguments, "-o", "json", limit_seconds=LIMIT_SECONDS))


def metric(group, name):
    return next(metric for metric in group["metrics"] if metric["name"] == name)


def alert_status(name):
    return json.loads(leader.run("get", "alerts", name, "-o", "json"))["status"]


def wait_for_state(name, state, reason=""):
    def reached():
        status = alert_status(name)
        return status if status.get("state") == state and reason in status.get("reason", "") else None

    return eventually(f"alert {name} is {state}", reached, LIMIT_SECONDS)


class Quality(unittest.TestCase):
    def assert_applied(self, *documents):
        done = apply(*documents)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done

    def test_the_report_covers_the_predictions_of_all_nodes(self):
        report, labeled = quality("--last", "90d", "--every", "1w"), customers[:1200]
        [version], [period] = report["versions"], report["periods"]
        self.assertEqual((report["task"], version["rows"], version["labeled"]), ("binary", ROWS, 1200))
        self.assertEqual(metric(version, "labelCoverage")["value"], 0.8)
        self.assertEqual(metric(period, "auc"), metric(version, "auc"))
        self.assertEqual((report["labels"]["read"], report["labels"]["matched"]), (1200, 1200))
        groups = {segment["segment_value"]: segment for segment in report["segments"]} | {"all": version}
        for name, rows in [*labeled.groupby("country"), ("all", labeled)]:
            auc = metric(groups.pop(name), "auc")
            self.assertAlmostEqual(auc["value"], roc_auc_score(rows["churned"], rows["risk"]), delta=1e-9)
            self.assertTrue(auc["low"] < auc["value"] < auc["high"], auc)
        self.assertEqual(groups, {})

    def test_a_version_that_never_served_is_compared_on_the_same_rows(self):
        comparison, labeled = quality("v1", "v2")["comparison"], customers[:1200]
        self.assertEqual((comparison["rows"], comparison["source"]), (1200, "served, replay"))
        auc = metric(comparison, "auc")
        self.assertAlmostEqual(auc["baseline"]["value"], roc_auc_score(labeled["churned"], labeled["risk"]), delta=1e-9)
        self.assertLess(auc["difference"]["high"], -0.5)
        self.assertEqual(auc["better"], "v1")

    def test_apply_names_the_cause_and_keeps_the_working_document(self):
        before = leader.run("get", "qualities", "churn", "-o", "json")
        leader.serve("unlogged", "v1", identity([("risk", "score", "FP32", [-1])]))
        for document, cause in [
            (model({"retention": "7d"}, after="30d"), "`capture.retention` is only 7d"),
            (("Capture", "churn", {"drop": ["customer_id"]}), "`capture.drop` keeps out"),
            (("Model", "unlogged", {"quality": {"labels": "feedback"}}), "needs inference logging"),
            (model(labels=labels(by="order_id")), "add `passThrough: [order_id]`"),
            (model(score="scor"), "its outputs are score"),
            (model(labels=labels(**{"from": str(folder / "other.csv")})), "`job_places`"),
        ]:
            with self.subTest(cause):
                refused = apply(document)
                self.assertNotEqual(refused.returncode, 0)
                self.assertIn(cause, refused.stderr)
        self.assertEqual(leader.run("get", "qualities", "churn", "-o", "json"), before)
        self.assertIn("has no `quality`", attempt("quality", "unlogged").stderr)
        blind = self.assert_applied(("Alert", "blind", {"when": {"signal": "auc", "below": 0.8, "only": "unlogged"}}))
        self.assertIn("no model that the alert covers has `quality`", blind.stderr)

    def test_a_query_selects_the_labels_of_files(self):
        self.addCleanup(apply, model())
        self.assert_applied(model(labels=labels(query="SELECT * FROM input WHERE churned = 1"), missing=0, after="1ms"))
        [version] = quality()["versions"]
        self.assertEqual((version["labeled"], version["measured"]), (customers[:1200]["churned"].sum(), ROWS))
        self.assertRegex(leader.run("quality", "churn", limit_seconds=LIMIT_SECONDS), rf"measured +{ROWS:,}")

    def test_a_token_for_other_models_sees_nothing(self):
        token = leader.run("token", "create", "search", "--role", "deployer", "--models", "search").strip()
        refused = attempt("quality", "churn", token=token)
        self.assertNotEqual(refused.returncode, 0)
        self.assertEqual(refused.stdout, "")
        self.assertNotIn("outcomes.csv", attempt("get", "qualities", token=token).stdout)

    def test_only_tokens_for_its_model_see_the_silence_of_a_segment(self):
        self.assert_applied(("Alert", "muted", {"when": {"signal": "auc", "below": 0.1}}))
        self.addCleanup(leader.run, "delete", "alert", "muted")
        segments = {
            "northward": "churn v1 country=northward",
            "southward": "segment churn v1 country=southward isles",
            "eastward": "churn * country=eastward",
        }
        names = {}
        for value, only in segments.items():
            done = attempt("alert", "silence", "muted", "--for", "1h", "--only", only)
            self.assertEqual(done.returncode, 0, done.stderr)
            names[value] = re.search(r"delete silence (\S+)`", done.stdout + done.stderr)[1]
        leader.run("delete", "silence", names.pop("eastward"))
        for name in names.values():
            self.addCleanup(leader.run, "delete", "silence", name)

        def seen_with(token):
            commands = [("get", "silences"), ("describe", "alert", "muted"), ("events", "--newest", "50")]
            commands += [(*command, "-o", "json") for command in commands] + [("events",), ("events", "-o", "json")]
            commands += [("get", "alerts"), ("alert", "history", "muted")]
            commands += [(verb, "silence", name) for verb in ("get", "describe") for name in names.values()]
            # An error may repeat the name that the caller typed, so only the output counts.
            seen = {" ".join(command): attempt(*command, token=token).stdout for command in commands}
            pages = ["/ui/resources/silence", "/ui/events", "/ui/alerts", "/ui/alerts/muted"]
            return seen | http_responses(leader, token, pages)

        def token_for(name, *flags):
            return leader.run("token", "create", name, "--role", "viewer", *flags).strip()

        self.assertEqual(places_with("|".join(segments), seen_with(token_for("shop", "--models", "shop-*"))), {})
        for reader_name, flags in [("own", ["--models", "churn"]), ("unlimited", [])]:
            seen = seen_with(token_for(reader_name, *flags))
            for value, name in names.items():
                for place in ("get silences", f"describe silence {name}", "events -o json", "/ui/resources/silence"):
                    with self.subTest(reader_name, place=place):
                        self.assertIn(value, seen[place])

    def test_a_bug_hurts_one_segment_and_the_alert_names_it_and_starts_retraining(self):
        self.addCleanup(apply, model())
        self.assert_applied(
            ("Contact", "ml", webhook("ml")),
            ("Alert", "ranking", {"when": {"signal": "auc", "below": 0.8, "clear": {"for": "0s"}}, "notify": ["ml"]}),
            # The estimate is below the limit, but its interval is not.
            ("Alert", "close", {"when": {"signal": "accuracy", "below": self.just_above_accuracy(), "per": "version"}}),
            ("Alert", "coverage", {"when": {"signal": "labelCoverage", "below": "95%", "per": "version"}}),
            ("Alert", "error", {"when": {"signal": "mae", "above": 1}}),
            ("Automation", "retrain", {"when": {"alert": "ranking"}, "do": webhook("train")}),
        )
        self.assertEqual(wait_for_state("ranking", "firing")["reason"], "segment churn v1 country=FR")
        [(_, message)] = eventually("the contact is notified", lambda: receiver.of("/ml"), LIMIT_SECONDS)
        self.assertEqual([alert["about"] for alert in message["alerts"]], ["segment churn v1 country=FR"])
        self.assertRegex(message["text"], r"auc is 0\.\d+ \(0\.\d+ to 0\.\d+\), of \d+ labeled rows over 7d")
        [(_, call)] = eventually("retraining starts", lambda: receiver.of("/train"), LIMIT_SECONDS)
        self.assertIn("country=FR", json.dumps(call))
        # The value of a segment comes from requests, so a token for other models sees it nowhere.
        token = leader.run("token", "create", "other", "--role", "deployer", "--models", "search").strip()
        for command in ("get alerts", "describe alert ranking", "describe automation retrain", "events"):
            self.assertIn("country=FR", attempt(*command.split()).stdout, command)
            seen = attempt(*command.split(), token=token)
            self.assertEqual(seen.returncode, 0, seen.stderr)
            self.assertNotIn("country=FR", seen.stdout, command)
        self.assertEqual(wait_for_state("coverage", "firing")["reason"], "version churn v1")
        wait_for_state("close", "ok")
        leader.run("alert", "silence", "ranking", "--only", "segment churn v1 country=FR", "--for", "1h")
        wait_for_state("error", "noData", "does not have this metric")

        # While the labels are unreachable, the alerts say so, and the segment does not count as repaired.
        self.assert_applied(model(labels=labels(**{"from": str(lake / "moved.csv")})))
        wait_for_state("close", "noData", "moved.csv")
        findings = attempt("status").stdout
        self.assertRegex(findings, r"qualityFailing +model churn +starling quality churn\n.*moved\.csv")
        self.assertEqual(alert_status("ranking")["reason"], "segment churn v1 country=FR")

    @staticmethod
    def just_above_accuracy():
        labeled = customers[:1200]
        return float(((labeled["risk"] >= 0.5) == labeled["churned"]).mean()) + 0.01


if __name__ == "__main__":
    unittest.main()
