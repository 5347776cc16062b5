"""A push says what it packs, and `.starlingignore` leaves out what Git would with the same rules."""

import os
import random
import re
import subprocess
import tarfile
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from node import Node

MODEL = "independent_rows = True\nsample = {'x': [1.0, 2.0]}\n\ndef predict(inputs):\n    return inputs['x']\n"
FILES = ["a.csv", "b.txt", "#c", "d e", "data/a.csv", "data/raw/b.txt", "data/raw/data", "lib/data/a.csv", "lib/b.txt"]
RULES = [
    *["*.csv", "!a.csv", "/a.csv", "data", "data/", "/data/", "data/*", "!data/raw", "!data/raw/", "data/**", "**/raw"],
    *["lib/**/a.csv", "[ab].*", "[^am].txt", "?.txt", "!b.txt", "\\#c", "#c", "d e  ", "d\\ e", "b**t", "*/a.csv", ""],
]


def setUpModule():
    global node
    with mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"):
        node = Node()
    unittest.addModuleCleanup(node.stop)


class Packing(unittest.TestCase):
    def setUp(self):
        self.outside = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-packing-")))
        self.folder = self.outside / "model"
        self.write("model.py", MODEL)

    def write(self, name, text=""):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def push(self, model):
        done = node.attempt("model", "push", model, self.folder, "--no-wait")
        self.assertEqual(done.returncode, 0, done.stderr)
        return done

    def test_secrets_are_named_and_can_be_left_out(self):
        digest = lambda done: re.search(r"sha256 (\w+)", done.stdout)[1]
        self.write("helper.py")
        plain = self.push("plain")
        self.assertRegex(plain.stderr, r"^packed 2 files \(\d+ B\)\n")
        self.assertNotIn("warning", plain.stderr)
        self.write(".env", "PASSWORD=1")
        self.write("venv/pyvenv.cfg")
        self.assertRegex(
            self.push("careless").stderr, r"warning: \.env may hold secrets.*\nwarning: venv/ is a virtual"
        )
        self.write(".starlingignore", ".env\r\nvenv/\r\n")
        careful = self.push("careful")
        self.assertEqual((careful.stderr, digest(careful)), (plain.stderr, digest(plain)))

    def test_a_rule_that_cannot_be_followed_is_refused(self):
        for rules, reason in [("*.py", "the model needs model.py"), ("\na\\", "line 2"), ("a[", "line 1")]:
            self.write(".starlingignore", rules)
            done = node.attempt("model", "push", "refused", self.folder)
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(reason, done.stderr)

    def test_the_rules_mean_what_they_mean_to_git(self):
        for name in FILES:
            self.write(name)
        git = ["git", "--git-dir", self.outside / "git", "--work-tree", self.folder]
        subprocess.run([*git, "init", "--quiet"], check=True)
        draw = random.Random(1)
        for number in range(25):
            rules = draw.sample(RULES, 4)
            self.write(".starlingignore", "\n".join(rules))
            listing = [*git, "ls-files", "-z", "--others", "--exclude-from", self.folder / ".starlingignore"]
            listed = subprocess.run(listing, check=True, capture_output=True, text=True).stdout.split("\0")
            self.push(f"m{number}")
            pulled = self.outside / f"{number}.tar"
            node.run("model", "pull", f"m{number}", "--version", "v1", "--to", pulled)
            node.run("model", "delete", f"m{number}")
            with tarfile.open(pulled) as bundle:
                self.assertEqual(set(bundle.getnames()) & set(FILES), set(listed) & set(FILES), rules)


if __name__ == "__main__":
    unittest.main()
