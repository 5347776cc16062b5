"""The command line and the variables of the image with Python start a node that requires tokens and runs Python."""

import json
import re
import sys
import unittest

from containers import Container, temporary_folder

from node import ROOT, eventually

MODEL = "sample = [[1.0]]\npredict = lambda rows: rows\n"


class PythonImageTest(unittest.TestCase):
    def test_it_requires_a_token_and_loads_a_python_model(self):
        stages = (ROOT / "deploy/Dockerfile").read_text().partition(" AS uv\n")[0]
        environment = dict(re.findall(r"(STARLING_\w+)=(\S+)", stages))
        python = temporary_folder(self)
        (python / "python").symlink_to(sys.executable)
        mounts = {"/data": temporary_folder(self), "/opt/python/bin": python}
        node = Container(self, "node", {}, mounts, environment)
        node.start(["starling", *json.loads(re.search(r"^CMD (.*)$", stages, re.MULTILINE)[1])])
        eventually("the node is ready", lambda: node.get(8002, "/readyz")[0] == 200)

        ca = node.execute("starling", "secret", "certificate")
        self.assertEqual(node.get(8000, "/v2/models", ca=ca)[0], 401)
        model = temporary_folder(self)
        (model / "model.py").write_text(MODEL)
        self.assertIn("is ready", node.execute("starling", "model", "push", "echo", str(model)))


if __name__ == "__main__":
    unittest.main()
