"""The client's three lines work outside the checkout: from the wheel, and from a Git URL with the binary on the PATH."""

import json
import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
READY_WITHIN_SECONDS = 60
LINES = """
import pandas, starling_client as starling
from sklearn.linear_model import LogisticRegression

X_train = pandas.DataFrame({"tenure": [float(months) for months in range(60)]})
pipeline = LogisticRegression().fit(X_train, X_train.tenure < 12)

cluster = starling.connect()
cluster.push("churn", pipeline, sample=X_train, monitor=True)
print(cluster.predict("churn", X_train[::30]).label.tolist())
"""


class Client(unittest.TestCase):
    def environment(self, name, package):
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", self.folder / name], check=True)
        pip = [sys.executable, "-m", "pip", "--python", self.folder / name / "bin/python"]
        subprocess.run([*pip, "install", "--quiet", package, "pandas", "scikit-learn"], check=True)
        return self.folder / name / "bin"

    def serve(self, programs):
        ready = self.folder / "ready.json"
        ports = [flag for name in ("rest", "grpc", "metrics", "peer") for flag in (f"--{name}-port", "0")]
        command = [programs / "starling", "serve", "--ready-file", ready, "--shutdown-delay", "0s", *ports]
        node = self.enterContext(subprocess.Popen(command, cwd=self.folder, env={}, stderr=subprocess.DEVNULL))
        self.addCleanup(node.terminate)
        deadline = time.monotonic() + READY_WITHIN_SECONDS
        while not (ready.exists() and json.loads(ready.read_text())["ready"]):
            self.assertTrue(node.poll() is None and time.monotonic() < deadline, "the node is not ready")
            time.sleep(0.05)
        return json.loads(ready.read_text())["grpc"]

    def test_from_the_wheel_and_from_git(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        wheel = max((CHECKOUT / ".cache/wheels").glob("starling_serve-*.whl"), key=os.path.getmtime)
        of_wheel = self.environment("wheel", wheel)
        of_git = self.environment("git", f"git+{CHECKOUT.as_uri()}#subdirectory=clients/python")
        variables = {"STARLING_SERVER": self.serve(of_wheel)}
        for programs, path in [(of_wheel, ""), (of_git, str(of_wheel))]:
            command = [programs / "python", "-c", LINES]
            printed = subprocess.check_output(command, cwd=self.folder, env=variables | {"PATH": path}, text=True)
            self.assertEqual(printed, "[True, False]\n")


if __name__ == "__main__":
    unittest.main()
