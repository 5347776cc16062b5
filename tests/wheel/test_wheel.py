"""The package as a user has it: installed into an empty environment, far from the checkout, and
started by its full path with nothing in the environment that could help it."""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.request

CHECKOUT = pathlib.Path(__file__).resolve().parents[2]
READY_WITHIN_SECONDS = 60
LABELS = [["id", "output_label"], ["7", "ham"], ["8", "ham"]]


class Wheel(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        wheel = max((CHECKOUT / ".cache/wheels").glob("starling_serve-*.whl"), key=os.path.getmtime)
        temporary = tempfile.TemporaryDirectory()
        cls.addClassCleanup(temporary.cleanup)
        cls.folder = pathlib.Path(temporary.name)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", cls.folder / "env"], check=True)
        pip = [sys.executable, "-m", "pip", "--python", cls.folder / "env/bin/python"]
        subprocess.run([*pip, "install", "--quiet", wheel], check=True)
        cls.starling = cls.folder / "env/bin/starling"

    def test_it_scores_a_table_with_what_pip_has_installed(self):
        model = CHECKOUT / "tests/models/testdata/classifier_text.onnx"
        (self.folder / "customers.csv").write_text("id,a,b\n7,0.5,1\n8,-3,2\n")
        command = [self.starling, "run", model, "--from", "customers.csv", "--to", "scores.csv", "--keep", "id"]
        subprocess.run([*command, "--map", "a,b=X"], env={}, cwd=self.folder, check=True)
        lines = (self.folder / "scores.csv").read_text().splitlines()
        self.assertEqual([line.split(",")[:2] for line in lines], LABELS)

    def test_python_models_run_in_the_environment_that_it_is_installed_in(self):
        model = self.folder / "model"
        model.mkdir()
        (model / "model.py").write_text(
            "import sys\nsample = {'x': ['a']}\ndef predict(rows):\n    return {'python': [sys.prefix for _ in rows['x']]}\n"
        )
        (self.folder / "rows.csv").write_text("x\nb\n")
        command = [self.starling, "run", "./model/", "--from", "rows.csv", "--to", "answers.csv"]
        subprocess.run(command, env={}, cwd=self.folder, check=True)
        self.assertEqual((self.folder / "answers.csv").read_text(), f"x,python\nb,{self.folder / 'env'}\n")

    def test_it_serves_with_what_pip_has_installed(self):
        ready_file = self.folder / "ready.json"
        ports = [f"--{port}-port=0" for port in ("rest", "grpc", "metrics", "peer")]
        arguments = ["serve", f"--data-dir={self.folder / 'data'}", f"--ready-file={ready_file}", *ports]
        node = subprocess.Popen([self.starling, *arguments], env={}, cwd=self.folder)
        try:
            ready = self.wait_until_ready(node, ready_file)
            model = CHECKOUT / "tests/models/testdata/matmul.onnx"
            push = [self.starling, "--server", ready["grpc"], "model", "push", "m", model]
            subprocess.run(push, env={}, check=True)
            body = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 64], "data": [1.0] * 64}]}
            request = urllib.request.Request(f"http://{ready['rest']}/v2/models/m/infer", json.dumps(body).encode())
            with urllib.request.urlopen(request, timeout=10) as answer:
                self.assertEqual(json.load(answer)["model_name"], "m")
        finally:
            node.send_signal(signal.SIGINT)
            self.assertEqual(node.wait(timeout=60), 0)

    def test_it_reaches_secured_brokers_with_its_own_openssl(self):
        self.assertNotRegex(subprocess.check_output(["ldd", self.starling], text=True), "libssl|libcrypto")
        variables = {**os.environ, "STARLING_BIN": str(self.starling), "PYTHONPATH": f"{CHECKOUT}/.cache/interop:{CHECKOUT}/tests/support"}
        command = [sys.executable, "-m", "unittest", "test_streams", "-k", "test_brokers_"]
        done = subprocess.run(command, env=variables, cwd=CHECKOUT / "tests/e2e/streams", capture_output=True, text=True)
        self.assertRegex(done.stderr, r"Ran 2 tests in \S+\n\nOK\n")

    def wait_until_ready(self, node, ready_file):
        give_up_at = time.monotonic() + READY_WITHIN_SECONDS
        while time.monotonic() < give_up_at:
            self.assertIsNone(node.poll(), "the node has ended")
            if ready_file.exists() and (ready := json.loads(ready_file.read_text()))["ready"]:
                return ready
            time.sleep(0.05)
        self.fail("the node is not ready")


if __name__ == "__main__":
    unittest.main()
