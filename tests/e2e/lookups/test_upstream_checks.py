"""`apply`, releases, deletions and teams keep the bindings to upstream models working, and say what to do."""

import onnx_file
import pandas as pd
import pytest
from stacked import StackedTest, bound, manifest

from node import eventually

pytestmark = pytest.mark.long


class Apply(StackedTest):
    def test_a_binding_that_cannot_work_is_refused_with_its_remedy(self):
        self.serve_sum("up", "x", "z")
        self.serve_sum("down", "s", "x")
        self.node.serve("words", "v1", onnx_file.identity([("x", "word", "BYTES", [-1]), ("n", "score", "FP32", [-1])]))
        self.node.serve("wide", "v1", onnx_file.identity([("w", "score", "FP32", [-1, 3])]))
        rows = pd.DataFrame({"p": [0.0, 1.0]})
        self.node.serve("classes", "v1", self.train("classes", rows, ["ok", "fraud"])[1])
        for inputs, expected in [
            ({"s": bound("nobody")}, "there is no model 'nobody'"),
            ({"s": bound("up", version="v9")}, "has no version 'v9'"),
            ({"s": bound("up", "risk")}, "v1 has no output 'risk'; it has score"),
            ({"s": bound("wide")}, "has 3 values for each row in v1, and the input takes 1"),
            ({"s": bound("wide", "score[4]")}, "has no column 4"),
            ({"s": bound("words", "word")}, "is BYTES in v1, and the input is FP32"),
            ({"s": bound("words")}, "the field 'x' is FP32 [-1] in model 'down', and BYTES [-1] in model 'words'"),
            ({"s": bound("classes", "probabilities[1]")}, 'write `output: "probabilities[fraud]"`'),
            ({"s": bound("classes", "probabilities[spam]")}, "has no class 'spam'"),
            ({"s": bound("up", field="x")}, "write `output`"),
            ({"s": bound("up", maxAge="1m")}, "is only for a lookup"),
            ({"s": {"lookup": "store", "deadline": "1s"}}, "is only for a model"),
            ({"s": bound("up", lookup="store")}, "but not both"),
            ({"s": bound("up", sends=["x"])}, "needs the field 'z'; add it to `sends`"),
            ({"s": bound("up"), "x": bound("wide", "score[1]")}, "bind it in the `inputs` of 'up' too"),
            ({"s": bound("down")}, "cycle"),
        ]:
            with self.subTest(expected):
                self.assertIn(expected, self.refusal("down", **inputs))
        self.node.apply("Model", "down", {"inputs": {"s": bound("classes", "probabilities[fraud]")}})
        self.assertLess(self.score("down", x=0, p=0), 0.5)

    def test_a_cycle_and_five_models_in_a_line_are_refused(self):
        for number in range(5):
            self.serve_sum(f"m{number}", f"in{number}")
        for number in range(1, 4):
            self.node.apply("Model", f"m{number}", {"inputs": {f"in{number}": bound(f"m{number + 1}")}})
        self.assertIn("more than 4 models: m0 -> m1 -> m2 -> m3 -> m4", self.refusal("m0", in0=bound("m1")))
        self.assertIn("m2 -> m3 -> m4 -> m2", self.refusal("m4", in4=bound("m2")))
        self.assertEqual(self.score("m1", in4=3), 3)

    def test_a_dropped_field_that_the_upstream_log_would_store_is_refused(self):
        self.serve_sum("logged", "income", capture={})
        self.serve_sum("private", "s", "income", capture={"hash": ["income"]})
        self.assertIn("add `drop: [income]` to the `capture` of 'logged'", self.refusal("private", s=bound("logged")))
        self.node.apply("Model", "logged", {"capture": {"drop": ["income"]}})
        self.node.apply("Model", "private", {"inputs": {"s": bound("logged")}})

    def test_callers_move_to_a_binding_and_back_without_a_refused_request(self):
        self.serve_sum("new-source", "x")
        self.serve_sum("busy", "s")
        self.assertEqual(self.score("busy", s=1), 1)
        self.assertIn("set `override: true`", self.refusal("busy", s=bound("new-source")))
        self.node.apply("Model", "busy", {"inputs": {"s": bound("new-source", override=True)}})
        self.assertEqual((self.score("busy", s=1), self.score("busy", x=2)), (1, 2))
        self.assertIn("add it to `passThrough` first", self.node.attempt("delete", "inputs", "busy").stderr)
        self.node.apply("Model", "busy", {"passThrough": ["x"]})
        self.node.run("delete", "inputs", "busy")
        self.assertEqual(self.score("busy", s=1, x=2), 1)


class Releases(StackedTest):
    def test_no_release_or_deletion_breaks_a_binding_but_a_rollback_may(self):
        self.node.serve("up", "v1", onnx_file.identity([("x", "risk", "FP32", [-1])]))
        self.serve_sum("up", "x", label="v2")
        self.serve_sum("down", "s")
        code, output = self.apply(manifest("Model", "down", {"inputs": {"s": bound("up")}}))
        self.assertEqual(code, 0, output)
        self.assertIn("a rollback of model up would leave input 's' without a value", output)
        self.assertRegex(self.node.run("describe", "model", "up"), r"used by\s+down")

        (renamed := self.folder / "renamed.onnx").write_bytes(onnx_file.identity([("x", "p", "FP32", [-1])]))
        self.node.run("model", "push", "up", renamed, "--label", "v3")
        self.node.wait_until_ready("up", "v3")
        self.assertIn("keep the output with --map-output", self.node.attempt("route", "set", "up", "v3=100").stderr)
        self.node.serve("up", "v4", renamed, "--map-output", "score=p")
        self.assertEqual(self.score("down", x=2), 2)

        refused = self.node.attempt("model", "delete", "up", "--force")
        self.assertIn("input 's' of model 'down' comes from model 'up'", refused.stderr)
        back = self.node.attempt("route", "set", "up", "v1=100")
        self.assertEqual(back.returncode, 0, back.stderr)
        self.assertIn("input 's' of model 'down'", back.stderr)
        self.wait_for_finding("v1 has no output 'score'")

        self.node.apply("Model", "down", {"inputs": {"s": bound("up", version="v2")}})
        self.assertEqual(self.score("down", x=2), 2)
        self.assertIn("change that binding", self.node.attempt("model", "delete", "up", "--version", "v2").stderr)

    def test_reordered_classes_give_the_same_scores(self):
        rows = pd.DataFrame({"p": [0.0, 1.0]})
        first, file = self.train("two", rows, ["ok", "fraud"])
        self.node.serve("classes", "v1", file)
        self.serve_sum("reader", "s", inputs={"s": bound("classes", "probabilities[fraud]")})
        self.assertAlmostEqual(self.score("reader", p=1), first.predict_proba(rows)[1, 0], 6)
        second, file = self.train("other", rows, ["clean", "fraud"])
        self.node.serve("classes", "v2", file)
        self.assertAlmostEqual(self.score("reader", p=1), second.predict_proba(rows)[1, 1], 6)


class Teams(StackedTest):
    def test_a_binding_is_the_grant_and_the_other_team_gets_only_its_fields(self):
        for team in ("fraud", "review"):
            self.node.apply("Team", team, {"models": [f"{team}-*"]})
        self.serve_sum("fraud-card", "amount", capture={})
        self.serve_sum("review-rules", "age")
        self.serve_sum("review-main", "card", "rules", passThrough=["email"])
        member = self.node.run("token", "create", "review-ci", "--role", "deployer", "--team", "review").strip()
        card = bound("fraud-card", sends=["amount"])
        self.assertIn("needs the role admin", self.refusal("review-main", member, card=card))
        self.assertIn("add `sends: [amount]`", self.refusal("review-main", card=bound("fraud-card")))
        self.node.apply("Model", "review-main", {"inputs": {"card": card}})
        both = manifest("Model", "review-main", {"inputs": {"card": card, "rules": bound("review-rules")}})
        code, output = self.apply(both, token=member)
        self.assertEqual(code, 0, output)
        self.assertIn("needs the role admin", self.node.attempt("delete", "inputs", "review-main", token=member).stderr)

        self.node.apply("Model", "fraud-card", {"passThrough": ["email"]})
        headers = {"Authorization": f"Bearer {member}"}
        row = {"amount": 1, "age": 2, "email": "ann@mail.test"}
        self.assertEqual(self.node.post("/v1/models/review-main:predict", row, headers)[0], 200)
        self.assertEqual(self.node.post("/v1/models/fraud-card:predict", {"amount": 1}, headers)[0], 404)
        self.assertNotEqual(self.node.attempt("query", 'SELECT * FROM "fraud-card"', token=member).returncode, 0)
        logged = eventually("the call is logged", lambda: self.node.query('SELECT * FROM "fraud-card"'))
        self.assertNotIn("ann@", str(logged))

        owner = self.node.run("token", "create", "fraud-ci", "--role", "deployer", "--team", "fraud").strip()
        for command in (["describe", "model", "fraud-card"], ["model", "delete", "fraud-card"]):
            done = self.node.attempt(*command, token=owner)
            self.assertRegex(done.stdout + done.stderr, "1 of other teams|another team's model")
            self.assertNotIn("review-main", done.stdout + done.stderr)
