"""The hashes of the inference log have a secret key, and rows from before that key are still found."""

import base64
import hmac
import json
import re
import shutil
import tempfile
import unittest
from pathlib import Path

import pytest
from sum_model import sum_of

from node import Node, eventually


class HashKey(unittest.TestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-hash-key-")))
        (self.folder / "log").mkdir()

    def start(self, *flags, data=None):
        node = Node("--record-place", self.folder / "log", "--job-places", self.folder, *flags, data=data)
        self.addCleanup(node.stop)
        return node

    def serve(self, node):
        node.serve("sum", "v1", sum_of("x"))
        node.apply("Model", "sum", {"passThrough": ["customer"], "capture": {"hash": ["customer"]}})

    def hashes_after(self, node, *customers):
        for customer in customers:
            self.assertEqual(node.post("/v1/models/sum:predict", {"x": 1, "customer": customer})[0], 200)
        return [row["hash"] for row in node.query("SELECT kept.customer AS hash FROM sum ORDER BY time")]

    def test_only_a_backup_has_the_key(self):
        node = self.start("--log-level", "debug")
        self.serve(node)
        [logged] = self.hashes_after(node, "ada")
        self.assertRegex(logged, r"^k[0-9a-f]{6}\.")

        node.run("cluster", "backup", self.folder / "backup.tar")
        backup = (self.folder / "backup.tar").read_bytes()
        digest = base64.urlsafe_b64decode(logged[8:] + "==")
        windows = {backup[start : start + 32] for start in range(len(backup))}
        [key] = [window for window in windows if hmac.digest(window, b"ada", "sha256")[:16] == digest]

        texts = [node.run("events"), node.run("events", "-o", "json"), node.run("cluster", "status", "-o", "json")]
        texts += [json.dumps(node.query("SELECT * FROM events")), node.whole_log()]
        self.assertIn("HashKeySet", texts[1])
        forms = [key.hex(), base64.b64encode(key[:30]).decode(), base64.urlsafe_b64encode(key[:30]).decode()]
        forms.append(",".join(map(str, key)))
        self.assertEqual([form for form in forms for text in texts if form in re.sub(r"\s", "", text)], [])

    @pytest.mark.long
    def test_rows_of_both_keys_are_joined_and_erased_and_a_lost_key_is_named(self):
        node = self.start("--announce-feature-level", "20")
        self.serve(node)
        customers = [f"c{number}" for number in range(30)]
        self.assertEqual({len(one) for one in self.hashes_after(node, *customers)}, {22})
        node.run("cluster", "backup", self.folder / "before.tar")
        node.end()

        node = self.start(data=node.data)
        node.wait_until_ready("sum", "v1")
        eventually("the key is created", lambda: "HashKeySet" in node.run("events"))
        self.assertEqual([len(one) for one in self.hashes_after(node, *customers)], [22] * 30 + [30] * 30)

        (self.folder / "labels.csv").write_text("customer,y\n" + "".join(f"{one},{one[1:]}.5\n" for one in customers))
        labels = {"from": str(self.folder / "labels.csv"), "column": "y", "by": "customer"}
        node.apply("Quality", "sum", {"labels": labels})
        self.assertRegex(node.run("quality", "sum"), r"labeled +60\n")
        self.assertIn(": 2 ", node.run("forget", "sum", "--where", "kept.customer = 'c1'"))
        node.end()

        shutil.rmtree(node.data)
        node = self.start("--restore", self.folder / "before.tar")
        refused = node.attempt("forget", "sum", "--where", "kept.customer = 'c2'")
        self.assertEqual(refused.returncode, 3, refused.stderr)
        self.assertIn("1 rows are gone, but up to 29 cannot be searched", refused.stderr)
        node.run("forget", "sum", "--where", re.search(r'--where "(.*)"', refused.stderr)[1])
        node.run("forget", "sum", "--where", "kept.customer = 'c2'")
        self.assertEqual([len(one) for one in self.hashes_after(node)], [22] * 28)


if __name__ == "__main__":
    unittest.main()
