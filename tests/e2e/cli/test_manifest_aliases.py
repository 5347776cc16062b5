"""Former names in manifests, Model manifests without versions, and the forms of commands that kubectl users type."""

import json
import subprocess
import unittest

from node import BINARY, HANG_SECONDS, MODELS, Node


def manifest(kind, name, spec):
    return json.dumps({"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})


class Manifests(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.node = Node("--max-artifact-bytes", "1GiB")
        cls.addClassCleanup(cls.node.stop)

    def starling(self, *arguments, text=None):
        """Returns the exit code and all output."""
        command = [BINARY, "--server", self.node.server, *arguments]
        done = subprocess.run(command, check=False, input=text, capture_output=True, text=True, timeout=HANG_SECONDS)
        return done.returncode, done.stdout + done.stderr

    def apply(self, *documents, flags=(), code=0):
        found, said = self.starling("apply", "-f", "-", *flags, text="\n---\n".join(documents))
        self.assertEqual(found, code, said)
        return said

    def get(self, kind, name):
        return json.loads(self.node.run("get", kind, name, "-o", "json"))

    def two_versions(self, name):
        file = str(MODELS / "digits-v2.onnx")
        versions = {"v1": {"artifact": file}, "v2": {"artifact": file}}
        spec = {"versions": versions, "route": {"v1": 90, "v2": 10}, "placement": {"replicas": 1}}
        return manifest("Model", name, spec)

    def test_capture_is_switched_on_without_touching_versions_route_or_placement(self):
        def deployed():
            (model,) = self.get("models", "logged")
            labels = [version["label"] for version in model["versions"]]
            return (labels, model["route"]["weights"], model["route"]["epoch"], model["replicas"])

        self.apply(self.two_versions("logged"))
        before = deployed()
        logging = manifest("Model", "logged", {"capture": {"retention": "30d"}})
        said = self.apply(logging, flags=["--dry-run"])
        self.assertIn("model logged: versions and traffic split would not change", said)
        self.assertEqual(self.starling("get", "capture", "logged")[0], 4)
        self.assertIn("capture logged: created", self.apply(logging))
        self.assertEqual(deployed(), before)
        # A capture is stored with `keep`.
        self.assertEqual(self.get("capture", "logged")["spec"], {"keep": "30d"})
        for spec in ({"keep": "30d"}, {"retention": "30d"}):
            self.assertIn("capture logged: unchanged", self.apply(manifest("Capture", "logged", spec)))

    def test_a_diff_without_versions_has_only_what_the_manifest_names(self):
        self.apply(self.two_versions("split"))
        said = self.apply(manifest("Model", "split", {"route": {"v1": 50, "v2": 50}}), flags=["--dry-run"])
        changed = [line for line in said.splitlines() if line.startswith(("+", "-"))][2:]
        self.assertEqual(changed, ["-  v1: 90%", "-  v2: 10%", "+  v1: 50%", "+  v2: 50%"])

    def test_a_model_that_does_not_exist_needs_versions(self):
        logging = manifest("Model", "later", {"capture": {}})
        for flags in ([], ["--dry-run"]):
            said = self.apply(logging, flags=flags, code=2)
            self.assertIn("model 'later' does not exist, so its manifest needs `spec.versions`", said)
        self.assertEqual(self.starling("get", "capture", "later")[0], 4)
        self.assertIn("capture later: created", self.apply(logging, self.two_versions("later")))

    def test_enrollment_is_the_same_as_enrolment_and_both_together_are_refused(self):
        def experiment(**share):
            strategy = {"abTest": {"arms": {"v1": "50%", "v2": "50%"}, **share}}
            return manifest("Rollout", "trial", {"model": "tried", "from": "v1", "strategy": strategy})

        self.node.serve("tried", "v1", MODELS / "digits-v2.onnx")
        self.node.run("model", "push", "tried", MODELS / "digits-v2.onnx", "--label", "v2")
        self.assertIn("rollout trial: started", self.apply(experiment(enrollment="20%")))
        self.assertIn("rollout trial: nothing changed", self.apply(experiment(enrolment="20%")))
        said = self.apply(experiment(enrollment="20%", enrolment="20%"), code=2)
        self.assertIn("spec.strategy.abTest: has both `enrollment` and `enrolment`", said)

    def test_a_former_name_is_refused_with_its_line_and_the_new_name(self):
        self.apply(self.two_versions("renamed"))
        head = "apiVersion: starling/v1\nkind: Model\nmetadata: { name: renamed }\nspec:\n"
        for former, name, field in [
            ("artefact", "artifact", f"versions: {{ v1: {{ NAME: {MODELS / 'digits-v2.onnx'} }} }}"),
            ("keep", "passThrough", "NAME: [customer]"),
            ("factors", "explanations", "NAME: { background: SELECT * FROM renamed }"),
        ]:
            said = self.apply(f"{head}  {field.replace('NAME', former)}\n", code=2)
            self.assertRegex(said, f"line 5: spec\\S*: `{former}` is now `{name}`")
            self.apply(f"{head}  {field.replace('NAME', name)}\n")

    def test_an_alert_is_read_with_the_name_of_its_signal_that_was_stored(self):
        self.apply(manifest("Alert", "stored", {"when": {"signal": "refusedRatio", "above": "1%"}}))
        self.assertIn("turnedAwayRatio above 1%", self.node.run("get", "alert", "stored"))

    def test_the_names_that_get_prints_can_be_described_and_deleted(self):
        self.apply(self.two_versions("named"))
        self.assertEqual(
            self.node.run("get", "versions", "named", "-o", "name"), "version/named/v1\nversion/named/v2\n"
        )
        self.assertIn("v2", self.node.run("describe", "version/named/v2"))
        self.assertEqual(self.node.run("delete", "model/named", "--dry-run"), "named would be deleted\n")
        self.assertEqual(self.node.run("get", "model/named", "-o", "name"), "model/named\n")
        self.assertEqual(self.node.run("delete", "model", "named"), "named is deleted\n")
        self.assertEqual(self.starling("delete", "model/named", "--dry-run")[0], 4)

    def test_help_is_a_command(self):
        self.assertIn("Deploy models:", self.node.run("help"))
        self.assertIn("Usage: starling model push", self.node.run("help", "model", "push"))


if __name__ == "__main__":
    unittest.main()
