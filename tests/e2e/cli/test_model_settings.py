"""The commands call a model's settings by their names in the manifest, and print them as manifests of the model."""

import json
import unittest

from sum_model import sum_of

from node import Node

# The fields that read the inference log come before `capture`, because they are deleted in this order.
SETTINGS = {
    "explanations": {"background": "SELECT * FROM shop"},
    "quality": {"labels": "feedback"},
    "capture": {"retention": "30d"},
    "rank": {"items": "item", "by": "score", "top": 3},
    "passThrough": ["item"],
    "inputs": {},
    "envelope": {"response": "result"},
    "env": {"LEVEL": "1.10"},
    "mlserver": {},
    "keepVersions": 5,
}
STORED_NAMES = "(?i)factors|ranking|versionretention|captures|qualities|envelopes|envs|mlservers|(?-i:passthrough)"


class ModelSettings(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.node = Node()
        cls.addClassCleanup(cls.node.stop)

    def starling(self, *arguments, text=None, code=0):
        done = self.node.attempt(*arguments, text=text)
        self.assertEqual(done.returncode, code, done.stderr)
        self.assertNotRegex(done.stdout + done.stderr, STORED_NAMES)
        return done.stdout + done.stderr

    def test_each_setting_has_the_name_of_its_field_in_every_command(self):
        self.node.serve("shop", "v1", sum_of("x"))
        manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "shop"}, "spec": SETTINGS}
        planned = self.starling("apply", "-f", "-", "--dry-run", text=json.dumps(manifest))
        self.assertEqual(planned.count("+kind: Model\n"), len(SETTINGS), planned)
        applied = self.starling("apply", "-f", "-", text=json.dumps(manifest))
        self.assertIn("retention: 30d", self.starling("get", "capture", "shop", "-o", "yaml"))

        for field in SETTINGS:
            with self.subTest(field):
                self.assertIn(f"{field} shop: created", applied)
                self.assertIn("shop", self.starling("get", field))
                self.assertEqual(self.starling("get", field, "-o", "name"), f"{field}/shop\n")
                for printed in (self.starling("get", field, "-o", "yaml"), self.starling("describe", f"{field}/shop")):
                    self.assertIn("kind: Model\n", printed)
                    self.assertIn(f"{field} shop: unchanged", self.starling("apply", "-f", "-", text=printed))
                self.assertIn("ResourcePut", self.node.run("events", "--about", f"{field}/shop"))

        for field in SETTINGS:
            with self.subTest(field):
                self.assertIn(f"{field} shop: deleted", self.starling("delete", field, "shop"))
                missing = f"{field} 'shop' is not found; `starling get {field}`"
                self.assertIn(missing, self.starling("describe", field, "shop", code=4))

    def test_a_setting_that_a_manifest_of_the_model_cannot_express_is_printed_as_it_is_stored(self):
        self.node.apply("VersionRetention", "listed", {"keep": 2, "listed": ["v1"]})
        self.addCleanup(self.node.run, "delete", "keepVersions", "listed")
        printed = self.node.run("get", "keepVersions", "listed", "-o", "yaml")
        self.assertIn("kind: VersionRetention\n", printed)
        self.assertIn("keepVersions listed: unchanged", self.starling("apply", "-f", "-", text=printed))

    def test_json_has_the_stored_kind_and_keys(self):
        self.node.apply("Capture", "stored", {"retention": "1d"})
        self.addCleanup(self.node.run, "delete", "capture", "stored")
        stored = json.loads(self.node.run("get", "captures", "stored", "-o", "json"))
        self.assertEqual((stored["kind"], stored["spec"]), ("Capture", {"keep": "1d"}))
