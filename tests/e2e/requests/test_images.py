"""Image files reach a model's bytes input unchanged: from the command line, over REST, and from a folder."""

import csv
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, MODELS, Node

MODEL = """
import hashlib
sample = {"photo": [b"\\x89PNG"]}
independent_rows = True
def predict(inputs):
    if not all(file.startswith(b"\\x89PNG") for file in inputs["photo"]):
        raise ValueError("not a PNG file")
    return {"digest": [hashlib.sha256(file).hexdigest() for file in inputs["photo"]]}
"""
# They are not UTF-8, end in zeros, and one is larger than a small request.
IMAGES = {"a.png": b"\x89PNG\xff\0\0", "cats/_DSC1.PNG": b"\x89PNG" + bytes(200_000)}
DIGESTS = [hashlib.sha256(image).hexdigest() for image in IMAGES.values()]


class ImagesTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-images-")))
        python = {"STARLING_PYTHON": sys.executable, "STARLING_PYTHON_ENV": "PYTHONPATH"}
        cls.enterClassContext(mock.patch.dict(os.environ, python))
        files = {f"photos/{name}": image for name, image in IMAGES.items()}
        files |= {"photos/broken.jpg": b"\xff" * 10_000, "photos/notes.txt": b"a", "model/model.py": MODEL.encode()}
        for name, content in files.items():
            (cls.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (cls.folder / name).write_bytes(content)
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)
        cls.node.run("model", "push", "photos", cls.folder / "model")

    def post(self, model, image):
        status, _, body = self.node.ask("POST", f"/v2/models/{model}/infer", image, {"Content-Type": "image/png"})
        return status, json.loads(body)

    def test_predict_sends_each_image_as_a_row(self):
        flags = [word for name in IMAGES for word in ("--image", self.folder / "photos" / name)]
        self.assertEqual(json.loads(self.node.run("predict", "photos", *flags))["outputs"], {"digest": DIGESTS})

    def test_an_image_is_a_request_body(self):
        for image, digest in zip(IMAGES.values(), DIGESTS, strict=True):
            status, response = self.post("photos", image)
            self.assertEqual(status, 200, response)
            self.assertEqual(response["outputs"][0]["data"], [digest])

    def test_a_model_without_a_bytes_input_says_so(self):
        self.node.run("model", "push", "digits", MODELS / "digits-v1.onnx")
        status, response = self.post("digits", IMAGES["a.png"])
        self.assertEqual(status, 400)
        self.assertIn("input 'pixels' is FP32 [-1, 64], and an image file needs a BYTES input", response["error"])

    def test_a_folder_becomes_rows_with_paths_and_a_broken_file_costs_only_its_row(self):
        command = [BINARY, "run", "model", "--from", "photos/", "--to", "scores.csv", "--max-errors", "1"]
        environment = {"ORT_DYLIB_PATH": str(FETCHED_RUNTIME), **os.environ}
        done = subprocess.run(
            command, cwd=self.folder, env=environment, capture_output=True, text=True, timeout=HANG_SECONDS, check=False
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("files that are not images are skipped: 1, such as photos/notes.txt", done.stderr)
        rows = list(csv.reader((self.folder / "scores.csv").read_text().splitlines()))
        expected = [[f"photos/{name}", digest] for name, digest in zip(IMAGES, DIGESTS, strict=True)]
        self.assertEqual(rows, [["path", "digest"], *expected])
        bad_row = json.loads((self.folder / "scores.csv.bad-rows.ndjson").read_text())
        self.assertEqual(bad_row["values"], {"path": "photos/broken.jpg"})
        self.assertIn("not a PNG file", bad_row["reason"])


if __name__ == "__main__":
    unittest.main()
