"""The files of `make dist`, as a user downloads them."""

import subprocess
import tempfile
import unittest
import zipfile
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
DIST = CHECKOUT / "dist"


class Dist(unittest.TestCase):
    def test_every_file_has_a_checksum_that_matches(self):
        checked = subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd=DIST, capture_output=True, check=True)
        expected = {f"{path.name}: OK" for path in DIST.iterdir() if path.name != "SHA256SUMS"}
        self.assertEqual(set(checked.stdout.decode().splitlines()), expected)

    def test_the_wheel_has_the_licences_of_crates_and_of_the_c_libraries_in_them(self):
        with zipfile.ZipFile(next(DIST.glob("*.whl"))) as wheel:
            (name,) = [name for name in wheel.namelist() if name.endswith("NOTICE-THIRD-PARTY.txt")]
            notices = wheel.read(name).decode()
        for expected in ("openraft", "Mozilla Public License", "openssl/LICENSE.txt", "librdkafka/LICENSE"):
            self.assertIn(expected, notices)

    def test_the_tarball_scores_a_table_without_anything_installed(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        unpack = ["tar", "--extract", "--strip-components", "1", "--file", next(DIST.glob("*.tar.gz"))]
        subprocess.run(unpack, cwd=folder, check=True)
        (folder / "customers.csv").write_text("id,a,b\n7,0.5,1\n")
        model = CHECKOUT / "tests/models/testdata/classifier_text.onnx"
        run = [folder / "starling", "run", model, "--from", "customers.csv", "--to", "scores.csv", "--keep", "id"]
        subprocess.run([*run, "--map", "a,b=X"], env={}, cwd=folder, check=True)
        self.assertTrue((folder / "scores.csv").read_text().splitlines()[1].startswith("7,ham,"))
        self.assertIn("Microsoft", (folder / "NOTICE-ONNXRUNTIME.txt").read_text())
