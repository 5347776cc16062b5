"""What the commands of `starling` answer, and how they refuse, on a real node."""

import json
import os
import socket
import subprocess
import tempfile
import threading
import unittest
from pathlib import Path

import onnx_file
from node import BINARY, HANG_SECONDS, ROOT, Node

IDENTITY = onnx_file.identity([("x", "y", "FP32", [-1, 2])])


def setUpModule():
    global node, folder
    temporary = tempfile.TemporaryDirectory(prefix="starling-interop-")
    unittest.addModuleCleanup(temporary.cleanup)
    folder = Path(temporary.name)
    (folder / "identity.onnx").write_bytes(IDENTITY)
    (folder / "two.json").write_text("[[1, 2]]")
    node = Node()
    unittest.addModuleCleanup(node.stop)


def refused(*arguments, server=None, **streams):
    """Exit code and stderr."""
    command = [BINARY, "--server", server or node.grpc, *map(str, arguments)]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **streams}
    done = subprocess.run(command, text=True, timeout=HANG_SECONDS, **streams)
    return done.returncode, done.stderr


def without_reader():
    """The end of a pipe into which a command writes whose reader has gone, as `| head` does."""
    reader, writer = os.pipe()
    os.close(reader)
    return os.fdopen(writer, "wb")


class CommandLine(unittest.TestCase):
    def test_predict_names_the_classes(self):
        node.serve("named", "v1", ROOT / "tests/models/testdata/classifier_text.onnx")
        answer = json.loads(node.run("predict", "named", "--input", folder / "two.json"))
        [(output, parameters)] = answer["output_parameters"].items()
        self.assertEqual((output, json.loads(parameters["classes"])), ("output_probability", ["ham", "junk", "spam"]))

    def test_decisions_of_a_model_that_never_was_are_refused_and_those_of_a_deleted_one_shown(self):
        node.serve("gone", "v1", IDENTITY)
        self.assertEqual(json.loads(node.run("get", "decisions", "gone", "-o", "json")), [])
        node.run("predict", "gone", "--input", folder / "two.json")
        node.run("model", "delete", "gone")
        [decision] = json.loads(node.run("get", "decisions", "gone", "-o", "json"))
        self.assertEqual(decision["model"], "gone")
        self.assertEqual(refused("get", "decisions", "gonne"), refused("get", "versions", "gonne"))
        self.assertEqual(refused("get", "decisions", "gonne")[0], 4)

    def test_a_model_is_described_with_why_its_requests_fail(self):
        node.serve("failing", "v1", IDENTITY)
        self.assertNotIn("why requests fail", node.run("describe", "model", "failing"))
        for columns in (3, 4):
            tensor = {"name": "x", "datatype": "FP32", "shape": [1, columns], "data": [1.0] * columns}
            status, answer = node.infer("failing", {"inputs": [tensor]})
            self.assertEqual(status, 400, answer)
        described = node.run("describe", "model", "failing")
        self.assertRegex(described, r"why requests fail\n  VERSION  REQUESTS  NEWEST\n  v1 +2 +20")
        self.assertIn(answer["error"], described)

    def test_lines_of_all_nodes_begin_with_the_id_of_theirs(self):
        [member] = json.loads(node.run("get", "nodes", "-o", "json"))
        lines = node.run("logs", "--all-nodes", "--lines", "2").splitlines()
        self.assertEqual([line.split()[0] for line in lines], [str(member["node_id"])] * 2)

    def test_waits_have_units(self):
        for timeout in ("30s", "30"):
            node.run("model", "push", "waits", folder / "identity.onnx", "--label", "v1", "--timeout", timeout)

    def test_a_command_whose_reader_has_gone_ends_quietly(self):
        for command in (["completions", "bash"], ["get", "nodes"], ["events", "-o", "json"], ["cluster", "status"]):
            with self.subTest(command), without_reader() as closed:
                # 128 and the number of SIGPIPE.
                self.assertEqual(refused(*command, stdout=closed), (141, ""))
        with without_reader() as closed:
            self.assertEqual(refused("get", "versions", "nobody", stdout=closed, stderr=closed)[0], 4)

    def test_what_changes_the_cluster_is_finished_without_a_reader(self):
        with without_reader() as closed:
            command = ["model", "push", "unread", folder / "identity.onnx"]
            self.assertEqual(refused(*command, stdout=closed), (0, ""))
        [version] = json.loads(node.run("get", "versions", "unread", "-o", "json"))
        self.assertEqual(version["phase"], "ready")

    def test_a_node_that_hangs_up_is_no_refusal(self):
        def hang_up():
            connection, _ = listener.accept()
            connection.recv(1)
            connection.close()

        with socket.create_server(("127.0.0.1", 0)) as listener:
            thread = threading.Thread(target=hang_up)
            thread.start()
            server = f"http://127.0.0.1:{listener.getsockname()[1]}/"
            code, said = refused("model", "push", "lost", folder / "identity.onnx", server=server)
            thread.join()
        self.assertEqual(code, 3, said)
        self.assertIn("the connection to the node was lost before it responded", said)

    def test_the_newest_events_about_a_model_are_told_in_words(self):
        node.serve("told", "v1", IDENTITY)
        node.run("model", "push", "told", folder / "identity.onnx", "--label", "v2")
        node.wait_until_ready("told", "v2")
        node.run("route", "set", "told", "v2=100")
        newest = ["events", "--newest", "2", "--about", "model/told"]
        lines = node.run(*newest).splitlines()
        self.assertEqual([line.split("  ")[-1].strip() for line in lines], ["told: v2 gets 100%, before v1", "told: v2 is ready"])
        index = lines[-1].split()[0]
        self.assertIn("told: v2 was pushed", node.run(*newest, "--before", index).splitlines()[0])

    def test_a_second_version_is_told_who_has_the_traffic(self):
        push = ["model", "push", "second"]
        self.assertEqual(node.run(*push, folder / "identity.onnx").splitlines()[1:], ["second v1 is ready"])
        (folder / "next.onnx").write_bytes(onnx_file.identity([("x", "z", "FP32", [-1, 2])]))
        said = node.run(*push, folder / "next.onnx").splitlines()
        self.assertEqual(said[1], "second v2 is ready")
        self.assertIn("the traffic of second goes to v1=100%; `starling route set second v2=100`", said[2])

        code, said = refused(*push, folder / "identity.onnx")
        self.assertEqual(code, 0, said)
        self.assertNotIn("warning", said)
        self.assertIn("second v1 (ordinal 1) already holds these bytes", node.run(*push, folder / "identity.onnx", "--label", "v1"))
        versions = json.loads(node.run("get", "versions", "second", "-o", "json"))
        self.assertEqual([version["label"] for version in versions], ["v1", "v2", "v3"])

    def test_a_version_that_failed_leaves_its_label_to_the_corrected_one(self):
        push = ["model", "push", "corrected", folder / "identity.onnx", "--label", "v1"]
        code, said = refused(*push, "--device", "gpu")
        self.assertEqual(code, 1, said)
        self.assertIn("the version wants a GPU", said)
        self.assertIn("corrected v1 is ready\n", node.run(*push))
        [version] = json.loads(node.run("get", "versions", "corrected", "-o", "json"))
        self.assertEqual((version["ordinal"], version["phase"]), (2, "ready"))

    def test_a_manifest_that_wants_more_nodes_than_there_are_is_told(self):
        (folder / "many.yaml").write_text(
            "apiVersion: starling/v1\nkind: Model\nmetadata: { name: many }\nspec:\n"
            "  versions: { v1: { artifact: identity.onnx } }\n  placement: { replicas: 9 }\n"
        )
        said = node.run("apply", "-f", folder / "many.yaml")
        self.assertIn("model many: wanted on 9 nodes; the cluster has 1\n", said)


if __name__ == "__main__":
    unittest.main()
