"""Data directories that released builds wrote open whole: three nodes go on with them, and nothing in them has changed."""

import json
import os
import tarfile
import tempfile
import unittest
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

from node import ROOT, Node, eventually, listed

# One archive for each state that was released, named by its commit: the folders of three nodes, and what the command
# line said then.
ARCHIVES = sorted((ROOT / "tests/released").glob("*.tar.xz"))
# What only the present knows: who has loaded a version, with which packages, and what was counted since the start.
OF_THE_MOMENT = {"usage", "loaded_on", "packages", "traffic", "reported_by", "shadow_traffic"}
# Fields that the command line no longer prints.
REMOVED = {"named_classes"}
# Documents, where a release had them already.
KINDS = ("contacts", "alerts", "silences", "jobs", "tokens", "captures", "templates", "automations")
KINDS += ("lookups", "driftreferences", "remotes", "versionretentions", "qualities", "teams")


def setUpModule():
    # The stored Python model needs numpy.
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))


def unpack(archive, folder):
    with tarfile.open(archive) as packed:
        # A node's folder has links to the machine's locale, which the filter `data` refuses.
        packed.extractall(folder, filter="tar")


def lasting(answer):
    """The answer without what is of the moment, and without fields that did not exist then."""
    if isinstance(answer, list):
        return [lasting(item) for item in answer]
    if isinstance(answer, dict):
        return {name: lasting(value) for name, value in answer.items() if name not in OF_THE_MOMENT | REMOVED}
    return answer


def without_new_fields(answer, expected):
    if isinstance(expected, dict):
        return {name: without_new_fields(answer.get(name), value) for name, value in expected.items()}
    if isinstance(expected, list) and len(answer) == len(expected):
        return [without_new_fields(*pair) for pair in zip(answer, expected)]
    return answer


class Released(unittest.TestCase):
    def test_what_was_stored_is_there(self):
        self.assertTrue(ARCHIVES)
        for archive in ARCHIVES:
            # The nodes write into the folder, so they stop before it is deleted.
            with self.subTest(archive.name), ExitStack() as ending:
                folder = ending.enter_context(tempfile.TemporaryDirectory(prefix="starling-released-"))
                unpack(archive, folder)
                self.go_on_with(Path(folder), ending)

    def test_a_backup_founds_a_new_cluster(self):
        for archive in ARCHIVES:
            with self.subTest(archive.name), tempfile.TemporaryDirectory(prefix="starling-released-") as folder:
                unpack(archive, folder)
                backup = Path(folder) / "backup.tar"
                if archive.name.startswith("4c4aec8"):
                    self.assertFalse(backup.exists(), "that release made none")
                    continue
                restored = Node("--restore", backup, "--restore-as", "replacement")
                self.addCleanup(restored.stop)
                self.are_declared(restored, json.loads((Path(folder) / "expected.json").read_text()))

    def are_declared(self, node, expected):
        for kind in KINDS:
            told = {document["metadata"]["name"]: document for document in expected.get(kind, [])}
            found = {
                document["metadata"]["name"]: document
                for document in (listed(json.loads(node.run("get", kind, "-o", "json"))) if told else [])
            }
            self.assertEqual(found.keys(), told.keys(), kind)
            for name, document in told.items():
                self.assertEqual(found[name]["spec"], document["spec"], f"{kind} {name}")

    def go_on_with(self, folder, ending):
        expected = json.loads((folder / "expected.json").read_text())
        nodes = []
        for data in sorted(folder.glob("n*/data")):
            join = ["--join", nodes[0].peer] if nodes else []
            nodes.append(Node(*join, data=data, starts_alone=False))
            ending.callback(nodes[-1].stop)
        self.assertEqual(len(nodes), 3)
        for node in nodes:
            eventually("every node is ready", lambda: node.ask("GET", "/readyz", port="metrics")[0] == 200)

        node = nodes[1]
        versions = lambda: listed(json.loads(node.run("get", "versions", "-o", "json")))
        eventually("every node has loaded its versions", lambda: not any(one["missing_on"] for one in versions()))
        for kind in ("models", "versions", "routes"):
            answer = lasting(listed(json.loads(node.run("get", kind, "-o", "json"))))
            then = lasting(expected[kind])
            self.assertEqual(without_new_fields(answer, then), then)
        # If the prediction was logged, its record comes first, and the routing is indented.
        routing = node.run("explain", expected["decision"]).rpartition("\nrouting  ")[2].replace("\n" + " " * 9, "\n")
        self.assertEqual(routing, expected["explain"].replace(" epoch ", " revision "))
        self.are_declared(node, expected)
        if "query" in expected:
            counts = "select version, count(*) as n from digits group by version order by version"
            self.assertEqual(json.loads(node.run("query", counts, "-o", "json")), json.loads(expected["query"]))
        node.run("cluster", "verify")
        status, answer = node.infer(
            "tiny", {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 64], "data": [0.0] * 64}]}
        )
        self.assertEqual((status, answer["model_version"], answer["outputs"][0]["shape"]), (200, "1", [1, 8]))
        if "automations" in expected:
            self.python_texts_and_factors_answer(node, expected)
        if "labelled" in expected:
            self.labels_and_their_documents_are_there(node, expected)
        if "compiled" in expected:
            self.compiled_files_answer(node, expected["compiled"])
        if "more" in expected:
            self.texts_rankers_and_named_runs_are_there(node, expected)
        if "hashed" in expected:
            self.a_hashed_field_is_found_by_its_value(node, expected["hashed"])
        if expected.get("commit", "").startswith("88d54233a"):
            findings = json.loads(node.attempt("status", "-o", "json").stdout)["findings"]
            [why] = (one["why"] for one in findings if one["signal"] == "invalidSchedule")
            self.assertRegex(why, r"such as 1-31/2.*It still runs")

    def a_hashed_field_is_found_by_its_value(self, node, hashed):
        """Stored since 88d54233a."""
        count = lambda: json.loads(node.run("query", hashed["query"], "-o", "json"))[0]["n"]
        self.assertEqual([{"n": count()}], json.loads(hashed["result"]))
        before = count()
        node.run("forget", hashed["model"], "--where", f"kept.{hashed['field']} = '{hashed['value']}'")
        self.assertEqual(count(), before - hashed["rows"])

    def texts_rankers_and_named_runs_are_there(self, node, expected):
        """Stored since ead581e."""
        for request in expected["more"]:
            status, _, text = node.post(request["path"], request["body"])
            self.assertEqual((status, json.loads(text)), (200, request["result"]))
        status, _, text = node.ask("GET", expected["runs"]["path"])
        self.assertEqual(status, 200, text)
        self.assertIn(expected["runs"]["has"], text.decode())

    def compiled_files_answer(self, node, compiled):
        """Stored since 1904d7e."""
        status, _, text = node.post(compiled["path"], compiled["rows"])
        self.assertEqual((status, json.loads(text)), (200, compiled["result"]))

    def labels_and_their_documents_are_there(self, node, expected):
        """Stored since 2d7ea6c."""
        labelled, measured = expected["labelled"], ["churn", "risk"] if "compiled" in expected else ["churn"]
        self.assertEqual(json.loads(node.run("query", labelled["query"], "-o", "json")), json.loads(labelled["result"]))
        with_ranker = ["churn", "feed", "risk"] if "more" in expected else measured
        passing = [*measured, "words-json"] if expected["commit"].startswith("88d54233a") else measured
        for kind, names in [("passthrough", passing), ("quality", with_ranker), ("inputs", ["looked-up"])]:
            documents = listed(json.loads(node.run("get", kind, "-o", "json")))
            self.assertEqual([document["metadata"]["name"] for document in documents], names)
        self.assertIn("200", node.run("quality", "churn", "--last", "3000d"))

    def python_texts_and_factors_answer(self, node, expected):
        """Stored since 4f25d02."""

        def first_output(model, datatype, data):
            """Sends the data for each input that the version was stored with."""
            [version] = (one for one in expected["versions"] if one["model"] == model)
            tensor = {"datatype": datatype, "shape": [len(data)], "data": data}
            request = {"inputs": [{"name": one["name"], **tensor} for one in version["inputs"]]}
            eventually(f"{model} is loaded", lambda: node.ask("GET", f"/v2/models/{model}/ready")[0] == 200)
            status, answer = node.infer(model, request)
            self.assertEqual(status, 200, answer)
            return answer["outputs"][0]

        self.assertEqual(first_output("double", "FP64", [1.5, 4])["data"], [3, 8])
        # The text model is a reranker in the data of two releases, and makes embeddings in that of the others.
        found = first_output("search", "BYTES", ["a", "b"])
        wanted = ("score", [2]) if expected["commit"].startswith(("179847c", "1904d7e")) else ("embedding", [2, 3])
        self.assertEqual((found["name"], found["shape"]), wanted)
        factors = listed(json.loads(node.run("get", "factors", "-o", "json")))
        self.assertEqual([(one["metadata"]["name"], one["status"]["state"]) for one in factors], [("trees", "ready")])


if __name__ == "__main__":
    unittest.main()
