"""Two teams share a cluster with TLS and single sign-on, as docs/guides/operate/teams.md describes."""

import json
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import unittest
import urllib.parse
from pathlib import Path
from unittest import mock

import everything_readable
import grpc
import joblib
import numpy as np
import pandas as pd
import pytest
from identity_provider import IdentityProvider
from receivers import StandIn
from sklearn.linear_model import LogisticRegression
from sum_model import sum_of

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS, ROOT, Node, eventually

GUIDE = ROOT / "docs/guides/operate/teams.md"
DENIED, NOT_FOUND = 5, 4
CANARY = {"canary": {"steps": [{"weight": "10%", "pause": "untilApproved"}, {"weight": "100%"}]}}
PAYMENTS = pd.DataFrame({"amount": np.linspace(1, 500, 40), "age": np.arange(40) % 7 + 18.0})


def setUpModule():
    global node, second, folder, lake, provider, pager, fraud
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-teams-")))
    lake = folder / "lake"
    (lake / "fraud/payments").mkdir(parents=True)
    PAYMENTS.assign(payment_id=range(40)).to_csv(lake / "fraud/payments/today.csv", index=False)
    joblib.dump(LogisticRegression().fit(PAYMENTS, PAYMENTS["amount"] > 200), folder / "model.joblib")
    subprocess.run([BINARY, "secret", "new", folder / "secret"], check=True, capture_output=True)

    provider, pager = IdentityProvider(), StandIn()
    unittest.addModuleCleanup(provider.stop)
    unittest.addModuleCleanup(pager.shutdown)
    variables = {
        "XDG_CONFIG_HOME": str(folder),
        "STARLING_SECRET_FILE": str(folder / "secret"),
        "STARLING_PYTHON": sys.executable,
        "STARLING_PYTHON_ENV": "PYTHONPATH",
        "FRAUD_WEBHOOK": f"http://127.0.0.1:{pager.server_port}/fraud",
        "ORT_DYLIB_PATH": os.environ.get("ORT_DYLIB_PATH", str(FETCHED_RUNTIME)),
    }
    unittest.enterModuleContext(mock.patch.dict(os.environ, variables))
    flags = ["--trust-loopback=false", "--job-places", lake, "--record-interval", "1s", *provider.flags]
    flags += ["--jwt-roles", "ops=admin,staff=viewer,movers=deployer"]
    node = Node(*flags)
    unittest.addModuleCleanup(node.stop)
    second = Node(*flags, "--join", node.peer)
    unittest.addModuleCleanup(second.stop)
    node.server, second.server = f"https://{node.grpc}", f"https://{second.grpc}"

    follow_the_guide()
    os.environ["STARLING_CA"] = str(folder / "cluster.pem")
    fraud = (folder / "fraud.token").read_text().strip()
    node.serve("search-rank", "v1", sum_of("a"))


def follow_the_guide():
    text = GUIDE.read_text().replace("/lake/", f"{lake}/")
    for name, manifest in re.findall(r"`(\w+\.yaml)`:\n\n```yaml\n(.*?)```", text, re.DOTALL):
        (folder / name).write_text(manifest)
    variables = os.environ | {"PATH": f"{BINARY.parent}:{os.environ['PATH']}", "STARLING_SERVER": node.server}
    for script in re.findall(r"```sh\n(.*?)```", text, re.DOTALL):
        options = {"cwd": folder, "env": variables, "timeout": 3 * HANG_SECONDS}
        done = subprocess.run(["sh", "-ex"], input=script, capture_output=True, text=True, check=False, **options)
        assert done.returncode == 0, done.stderr


def apply_as(token, kind, name, spec, *flags):
    manifest = {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    return node.attempt("apply", "-f", "-", *flags, token=token, text=json.dumps(manifest, default=str))


def create_token(name, *flags):
    return node.run("token", "create", name, *flags).strip()


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


def models_of(token):
    done = node.attempt("get", "models", "-o", "name", token=token)
    return {line.removeprefix("model/") for line in done.stdout.split()}


def jwt(*groups, **claims):
    token = provider.token(*groups, **claims)
    eventually("the node has the keys", lambda: b"no keys" not in node.ask("GET", "/v2", headers=bearer(token))[2])
    return token


class Guide(unittest.TestCase):
    def test_a_member_has_logged_scored_and_notified_without_an_admin(self):
        row = {"amount": 400, "age": 20, "payment_id": "p-1"}
        self.assertEqual(node.post("/v1/models/fraud-card:predict", row, bearer(fraud))[0], 200)
        logged = node.attempt("query", 'SELECT kept.payment_id FROM "fraud-card"', token=fraud)
        self.assertIn("p-1", logged.stdout, logged.stderr)
        scores = pd.read_parquet(lake / "fraud/scores").sort_values("payment_id")
        self.assertEqual(list(scores["label"]), list(joblib.load(folder / "model.joblib").predict(PAYMENTS)))
        self.assertTrue(pager.of("/fraud"))

        search = bearer((folder / "search.token").read_text().strip())
        self.assertEqual(node.post("/v1/models/fraud-card:predict", row, search)[0], 404)
        self.assertEqual(node.post("/v1/models/search-rank:predict", {"a": 1}, search)[0], 200)


class Writes(unittest.TestCase):
    def assert_refused(self, done, field, code=DENIED):
        self.assertEqual((done.returncode, field in done.stderr), (code, True), done.stderr)

    def test_what_is_outside_the_team_is_refused_by_field(self):
        job = {"model": "fraud-card", "from": f"{lake}/fraud/payments/", "to": f"{lake}/fraud/other/"}
        when = {"signal": "errorRatio", "only": "fraud-card", "above": "1%"}
        labels = {"column": "label", "by": "payment_id"}
        outside = [f"{lake}/{rest}/" for rest in ("search", "fraud-2", "fraud/.*/search", "fraud/%2e%2e/search")]
        for kind, name, spec, field in [
            ("Capture", "search-rank", {}, "metadata.name"),
            ("Job", "nightly", job, "metadata.name"),
            ("Job", "fraud-x", job | {"model": "search-rank"}, "spec.model"),
            ("Job", "fraud-x", job | {"to": f"{lake}/{{date}}/"}, "spec.to"),
            *[("Job", "fraud-x", job | {"from": [job["from"], address]}, "spec.from") for address in outside],
            ("Quality", "fraud-card", {"labels": labels | {"from": outside[0]}}, "spec.labels.from"),
            ("Alert", "fraud-x", {"when": when | {"only": "fraud*"}}, "spec.when.only"),
            ("Alert", "fraud-x", {"when": when | {"only": None}}, "spec.when.only"),
            ("Alert", "fraud-x", {"when": when | {"per": "node"}}, "spec.when.per"),
            ("Alert", "fraud-x", {"when": when, "notify": ["fraud-oncall", "ops"]}, "spec.notify[1]"),
            ("Env", "fraud-card", {"REGION": "eu"}, "right to push code"),
            ("Contact", "fraud-x", {"webhook": {"url": {"env": "FRAUD_WEBHOOK"}}}, "the role admin"),
            ("Team", "fraud", {"models": ["f*"]}, "the role admin"),
        ]:
            with self.subTest(kind, spec=spec):
                self.assert_refused(apply_as(fraud, kind, name, spec), field)

        plain = create_token("plain", "--role", "deployer", "--models", "fraud-*")
        self.assert_refused(apply_as(plain, "Job", "fraud-x", job), "the role admin")
        self.assert_refused(node.attempt("contact", "test", "fraud-oncall", token=plain), "the role admin")

    def test_a_query_cannot_open_other_files_with_sqlite(self):
        node.apply("Team", "tables", {"models": ["tables-*"], "places": ["db://tables"]})
        member = create_token("tables", "--role", "deployer", "--team", "tables")
        node.apply("Capture", "tables-a", {})
        job = {"model": "tables-a", "from": "db://tables", "to": "db://tables/scores"}
        labels = {"from": "db://tables", "column": "label", "by": "id"}
        for query in (f"/* copy */ vacuum INTO '{lake}/search/a'", f"SELECT * FROM o.t; ATTACH '{lake}/search/a' AS o"):
            self.assert_refused(apply_as(member, "Job", "tables-a", job | {"query": query}), "spec.query")
            quality = {"labels": labels | {"query": query}}
            self.assert_refused(apply_as(member, "Quality", "tables-a", quality), "spec.labels.query")

        query = "select attachments FROM orders WHERE product = 'vacuum';\n"
        done = apply_as(member, "Job", "tables-a", job | {"query": query}, "--dry-run")
        self.assertEqual(done.returncode, 0, done.stderr)

    @pytest.mark.long
    def test_a_member_writes_and_deletes_each_kind_of_the_team(self):
        node.serve("fraud-kinds", "v1", sum_of("a"))
        (labels := lake / "fraud/labels.csv").write_text("a,label\n1,1\n")
        for kind, spec in [
            ("Capture", {}),
            ("Quality", {"labels": {"from": labels, "column": "label", "by": "a"}, "task": "regression"}),
            ("Factors", {"background": 'SELECT * FROM "fraud-kinds"'}),
            ("Ranking", {"items": "item", "top": 3}),
            ("Envelope", {"request": "data"}),
            ("MlServer", {}),
            ("VersionRetention", {"keep": 2}),
            ("Alert", {"when": {"signal": "jobFailed", "only": "fraud-*"}}),
            ("Alert", {"when": {"signal": "rolloutHeld", "only": "fraud-*"}}),
        ]:
            done = apply_as(fraud, kind, "fraud-kinds", spec)
            self.assertEqual(done.returncode, 0, done.stderr)
        for kind in ("alert", "versionretention", "envelope", "ranking", "factors", "quality", "capture"):
            done = node.attempt("delete", kind, "fraud-kinds", token=fraud)
            self.assertEqual(done.returncode, 0, done.stderr)

    @pytest.mark.long
    def test_the_rights_of_two_teams_do_not_mix_and_stored_documents_are_not_quoted(self):
        node.apply("Team", "streams", {"models": ["streams-*"], "places": ["kafka://b:1/in", "kafka://b:1/out"]})
        member = create_token("streams", "--role", "deployer", "--team", "streams")
        stream = {"model": "streams-a", "from": "kafka://b:1/in", "to": "kafka://b:1/out"}
        self.assert_refused(apply_as(member, "Job", "streams-a", stream, "--dry-run"), "spec.deadLetters")

        both = jwt("fraud-people", "search-people")
        job = {"model": "search-rank", "from": f"{lake}/fraud/payments/", "to": f"{lake}/search/out/"}
        self.assert_refused(apply_as(both, "Job", "search-x", job), "spec.from")

        node.apply("Alert", "fraud-of-admin", {"when": {"signal": "errorRatio", "only": "search-rank", "above": "1%"}})
        deleted = node.attempt("delete", "alert", "fraud-of-admin", token=fraud)
        self.assert_refused(deleted, "metadata.name")
        self.assertNotIn("search", deleted.stderr)

    @pytest.mark.long
    def test_warnings_do_not_reveal_whether_a_hidden_name_exists(self):
        def outputs(model, alert):
            when = {"signal": "errorRatio", "only": model, "above": "1%"}
            manifest = {"apiVersion": "starling/v1", "kind": "Alert", "metadata": {"name": "a"}, "spec": {"when": when}}
            tested = node.attempt("alert", "test", "-f", "-", token=fraud, text=json.dumps(manifest))
            silence = {"alert": alert, "only": "fraud-card", "until": "2100-01-01T00:00:00Z"}
            silenced = apply_as(fraud, "Silence", "fraud-quiet", silence)
            self.assertEqual((tested.returncode, silenced.returncode), (0, 0), tested.stderr + silenced.stderr)
            return tested.stdout.replace(model, ""), silenced.stderr.replace(alert, "")

        node.apply("Alert", "search-errors", {"when": {"signal": "errorRatio", "only": "search-rank", "above": "1%"}})
        self.assertEqual(outputs("search-rank", "search-errors"), outputs("search-other", "search-idle"))

    @pytest.mark.long
    def test_a_rollout_needs_an_owned_name_and_the_contacts_of_its_team(self):
        for model in ("fraud-roll", "search-roll"):
            node.serve(model, "v1", sum_of("a", "b"))
            node.serve(model, "v2", sum_of("b", "a"))
        node.apply("Rollout", "canary", {"model": "search-roll", "to": "v1", "strategy": CANARY})
        plan = {"model": "fraud-roll", "to": "v1", "strategy": CANARY}

        taken = apply_as(fraud, "Rollout", "canary", plan)
        self.assertIn("is taken", taken.stderr)
        self.assertNotIn("search-roll", taken.stderr)
        self.assert_refused(apply_as(fraud, "Rollout", "newer", plan), "metadata.name")
        webhook = plan | {"notify": [{"webhook": os.environ["FRAUD_WEBHOOK"]}]}
        self.assert_refused(apply_as(fraud, "Rollout", "fraud-roll", webhook), "spec.notify[0]")
        done = apply_as(fraud, "Rollout", "fraud-roll", plan | {"notify": ["fraud-oncall"]})
        self.assertEqual(done.returncode, 0, done.stderr)

    @pytest.mark.long
    def test_an_admin_cannot_give_a_team_the_name_of_a_job_or_rollout_of_another_model(self):
        def assert_invalid(done, *texts):
            self.assertNotEqual(done.returncode, 0)
            for text in texts:
                self.assertIn(text, " ".join(done.stderr.split()))

        node.serve("search-named", "v1", sum_of("a", "b"))
        node.serve("search-named", "v2", sum_of("b", "a"))
        job = {"model": "search-named", "from": f"{lake}/search/in/", "to": f"{lake}/search/named/"}
        plan = {"model": "search-named", "to": "v1", "strategy": CANARY}
        for kind, spec in [("Job", job), ("Rollout", plan)]:
            assert_invalid(apply_as(None, kind, "fraud-report", spec), "team 'fraud'", "rename it")

            prefix = f"audit-{kind.lower()}-"
            node.apply(kind, f"{prefix}report", spec)
            team = apply_as(None, "Team", "audit", {"models": [f"{prefix}*"]})
            assert_invalid(team, f"would own the {kind.lower()} '{prefix}report'")

    @pytest.mark.long
    def test_a_member_cannot_take_the_generated_name_of_a_silence_of_another_team(self):
        node.apply("Team", "eu", {"models": ["eu-fraud-*"]})
        neighbour = create_token("eu", "--role", "deployer", "--team", "eu")
        node.apply("Alert", "slow", {"when": {"signal": "latencyP99", "above": "1s"}})

        def silence(token, alert, only):
            return node.attempt("alert", "silence", alert, "--for", "1h", "--only", only, token=token)

        own = {"alert": "slow", "only": "fraud-card", "until": "2100-01-01T00:00:00Z"}
        for name in ("slow", "slow-eu-fraud-card"):
            self.assert_refused(apply_as(fraud, "Silence", name, own), "metadata.name")
        self.assert_refused(silence(fraud, "slow-eu", "fraud-card"), "metadata.name")
        for token, only in [(neighbour, "eu-fraud-card"), (fraud, "fraud-card"), (fraud, "fraud-*")]:
            done = silence(token, "slow", only)
            self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(node.attempt("delete", "silence", "slow-fraud-all", token=fraud).returncode, 0)

    @pytest.mark.long
    def test_a_job_that_races_with_a_team_is_reported_and_stays_out_of_its_alerts(self):
        token = create_token("racer", "--role", "admin")
        eventually("both nodes know the token", lambda: second.ask("GET", "/v2", headers=bearer(token))[0] == 200)
        channels = {one: self.enterContext(grpc.insecure_channel(one.grpc)) for one in (node, second)}
        method = everything_readable.find_method(channels[node], token, "Resources.PutResource")

        def put(one, kind, name, spec):
            manifest = {"apiVersion": "starling/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
            return everything_readable.call_method(channels[one], token, method, {"document": json.dumps(manifest)})

        def error_of(responses):
            try:
                list(responses)
            except grpc.RpcError as error:
                return error.details()
            return ""

        job = {"model": "search-rank", "from": f"{lake}/search/missing.csv", "to": f"{lake}/search/raced/"}
        both_stored = []
        for number in range(20):
            name = f"race{number}"
            writes = [put(second, "Team", name, {"models": [f"{name}-*"]}), put(node, "Job", f"{name}-a", job)]
            errors = [error for error in map(error_of, writes) if error]
            self.assertTrue(errors, name)
            if all("same moment" in error for error in errors):
                both_stored.append(name)

        for name in both_stored[:1]:
            node.attempt("job", "run", f"{name}-a", "--wait")
            for alert, only in [("of-all", "race*"), (f"{name}-failed", f"{name}-*")]:
                node.apply("Alert", alert, {"when": {"signal": "jobFailed", "only": only}})
            self.assertIn("missing.csv", node.run("alert", "test", "of-all"))
            self.assertNotIn("missing.csv", node.run("alert", "test", f"{name}-failed"))

    @pytest.mark.long
    def test_places_that_overlap_those_of_another_team_get_a_warning(self):
        node.apply("Team", "outer", {"models": ["outer-*"], "places": ["s3://lake/risk", "db://risk", "kafka://c:1"]})
        for place in ("s3://lake/risk/eu", "s3a://lake", "db://risk", "kafka://c:1/payments"):
            applied = node.apply("Team", "inner", {"models": ["inner-*"], "places": [place]})
            self.assertRegex(applied.stderr, rf"warning: team inner: {place} overlaps \S+ of team 'outer'")
        separate = {"models": ["inner-*"], "places": ["s3://lake/risk-eu", "db://risk2", "kafka://c:10"]}
        self.assertNotIn("warning", node.apply("Team", "inner", separate).stderr)

    @pytest.mark.long
    def test_a_new_team_does_not_see_the_runs_of_a_deleted_job_that_had_its_prefix(self):
        job = {"model": "search-rank", "from": f"{lake}/search/private.csv", "to": f"{lake}/search/earlier/"}
        node.apply("Job", "late-report", job)
        node.attempt("job", "run", "late-report", "--wait")
        node.run("delete", "job", "late-report")
        eventually("the job is gone", lambda: "late-report" not in node.run("get", "jobs"))
        node.apply("Team", "late", {"models": ["late-*"]})
        member = create_token("late", "--role", "viewer", "--team", "late")

        self.assertRegex(node.run("events"), r"ResourceDetailsSet.*private\.csv")
        found = everything_readable.grpc_responses(node, member, [{"kind": "Job"}])
        self.assertIn("late-report", " ".join(found.values()))
        self.assertEqual(everything_readable.places_with(r"private\.csv|badRows", found), {})

    @pytest.mark.long
    def test_a_team_that_takes_over_a_job_does_not_see_the_runs_of_its_earlier_model(self):
        (private := lake / "search/confidential").mkdir(parents=True)
        (private / "rows.csv").write_text("a\n1\n")
        job = {"model": "search-rank", "from": private / "rows.csv", "to": f"{private}/out/"}
        node.apply("Job", "heir-report", job)
        node.run("job", "run", "heir-report", "--run-id", "confidential-1", "--wait")
        node.apply("Job", "heir-report", job | {"from": private / "missing.csv"})
        self.assertNotEqual(node.attempt("job", "run", "heir-report", "--wait").returncode, 0)

        node.serve("heir-model", "v1", sum_of("a"))
        (lake / "heir").mkdir()
        (lake / "heir/rows.csv").write_text("a\n1\n")
        node.apply(
            "Job", "heir-report", {"model": "heir-model", "from": lake / "heir/rows.csv", "to": f"{lake}/heir/out/"}
        )
        node.apply("Team", "heir", {"models": ["heir-*"], "places": [lake / "heir"]})
        member = create_token("heir", "--role", "deployer", "--team", "heir")

        def readable():
            found = everything_readable.grpc_responses(
                node, member, [{"kind": "Job"}, {"kind": "Job", "name": "heir-report"}]
            )
            found |= everything_readable.http_responses(node, member, ["/ui/", "/ui/jobs/heir-report"])
            for command in ["status", "events", "describe job heir-report"]:
                found[command] = node.attempt(*command.split(), token=member).stdout
            return found

        self.assertIn("confidential-1", node.run("describe", "job", "heir-report"))
        self.assertEqual(everything_readable.places_with("confidential", readable()), {})
        done = node.attempt("job", "run", "heir-report", "--run-id", "inherited-1", "--wait", token=member)
        self.assertEqual(done.returncode, 0, done.stderr)
        found = readable()
        self.assertIn("inherited-1", found["describe job heir-report"])
        self.assertEqual(everything_readable.places_with("confidential", found), {})

    @pytest.mark.long
    def test_explain_does_not_reveal_the_models_of_another_team(self):
        search = bearer((folder / "search.token").read_text().strip())
        decision = node.post("/v1/models/search-rank:predict", {"a": 1}, search)[1]["x-starling-decision"]
        for flags in ([], ["--factors"]):
            done = node.attempt("explain", decision, *flags, token=fraud)
            self.assertEqual((done.returncode, "search-rank" in done.stderr), (NOT_FOUND, False), done.stderr)

        def error_for(model):
            return node.attempt("explain", "--model", model, "--key", "a", token=fraud).stderr.replace(model, "")

        self.assertEqual(error_for("search-rank"), error_for("search-absent"))

    @pytest.mark.long
    def test_only_a_deployer_of_the_model_gets_the_record_of_a_prediction(self):
        row = {"amount": 431, "age": 20, "payment_id": "p-audited"}
        decision = node.post("/v1/models/fraud-card:predict", row, bearer(fraud))[1]["x-starling-decision"]
        search = ["explain", "--model", "fraud-card", "--where", "kept.payment_id = 'p-audited'"]
        self.assertIn("amount 431", node.attempt(*search, token=fraud).stdout)

        viewer = create_token("auditor", "--role", "viewer")
        done = node.attempt("explain", decision, token=viewer)
        self.assertTrue(done.stdout.startswith("model fraud-card: version"), done)
        self.assertRegex(done.stderr, r"\Anote: .*deployer.*\n\Z")
        document = json.loads(node.attempt("explain", decision, "-o", "json", token=viewer).stdout)
        self.assertEqual((document["model"], document["predictions"]), ("fraud-card", []))
        self.assertEqual(node.attempt(*search, token=viewer).returncode, DENIED)

        other = create_token("searcher", "--role", "deployer", "--team", "search")
        for command in (search, ["explain", decision]):
            done = node.attempt(*command, token=other)
            self.assertEqual((done.returncode, done.stdout), (NOT_FOUND, ""), done.stderr)

    @pytest.mark.long
    def test_an_admin_without_the_right_to_push_code_cannot_grant_it_or_set_env(self):
        token = create_token("no-code", "--role", "admin")
        stored = json.loads(node.run("get", "token", "no-code", "-o", "json"))
        node.apply("Token", "no-code", stored["spec"] | {"code": False})
        self.assert_refused(apply_as(token, "Team", "coders", {"models": ["coders-*"], "code": True}), "spec.code")
        self.assert_refused(apply_as(token, "Env", "search-rank", {"A": "b"}), "right to push code")

    @pytest.mark.long
    def test_a_team_may_not_overlap_another_and_a_token_needs_its_team(self):
        for pattern in ("fraud-eu-*", "fr*"):
            self.assertIn("spec.models[0]", apply_as(None, "Team", "third", {"models": [pattern]}).stderr)
        manifests = [
            {"apiVersion": "starling/v1", "kind": "Team", "metadata": {"name": name}, "spec": {"models": ["twin-*"]}}
            for name in ("one", "two")
        ]
        together = node.attempt("apply", "-f", "-", text="\n---\n".join(map(json.dumps, manifests)))
        self.assertIn("overlaps the models of team", together.stderr)

        unknown = node.attempt("token", "create", "lost", "--role", "viewer", "--team", "nobody")
        self.assert_refused(unknown, "nobody", NOT_FOUND)
        node.apply("Team", "brief", {"models": ["brief-*"]})
        brief = bearer(create_token("brief", "--role", "viewer", "--team", "brief"))
        eventually("it is accepted", lambda: node.ask("GET", "/v2", headers=brief)[0] == 200)
        node.run("delete", "team", "brief")
        eventually("it is refused", lambda: node.ask("GET", "/v2", headers=brief)[0] == 401)


@pytest.mark.long
class Groups(unittest.TestCase):
    def test_the_highest_role_counts_with_its_own_models(self):
        viewer_and_deployer = jwt("analysts", "fraud-people", "staff")
        self.assertEqual({name.split("-")[0] for name in models_of(viewer_and_deployer)}, {"fraud"})
        deleted = node.attempt("model", "delete", "search-rank", token=viewer_and_deployer)
        self.assertEqual(deleted.returncode, NOT_FOUND)
        self.assertLessEqual({"fraud-card", "search-rank"}, models_of(jwt("fraud-people", "ops")))

        status, _, page = node.ask("GET", "/ui/models", headers=bearer(jwt("sales")))
        self.assertEqual((status, b"none of its groups has a role" in page), (401, True))

    def test_a_single_group_with_a_space_is_not_split_into_the_groups_of_other_teams(self):
        def with_claim(text):
            return provider.token(groups=text)

        node.serve("abroad-a", "v1", sum_of("a"))
        node.apply("Team", "abroad", {"models": ["abroad-*"], "groups": {"fraud-people abroad": "deployer"}})
        jwt("staff")
        eventually("the team is known", lambda: "abroad-a" in models_of(with_claim("fraud-people abroad")))
        self.assertEqual(models_of(with_claim("fraud-people abroad")), {"abroad-a"})
        self.assertEqual(node.ask("GET", "/v2", headers=bearer(with_claim("fraud-people alumni")))[0], 401)
        self.assertIn("fraud-card", models_of(with_claim("fraud-people")))
        self.assertIn("search-rank", models_of(with_claim("sales staff")))

    def test_a_session_and_a_jwt_follow_the_changes_of_their_team(self):
        for model in ("old-a", "new-a"):
            node.serve(model, "v1", sum_of("a"))
        token = jwt("movers")
        self.assertIn("search-rank", models_of(token))
        applied = node.apply("Team", "movers", {"models": ["old-*"], "groups": {"movers": "viewer"}})
        self.assertIn("`jwt_roles` also names movers", applied.stderr)
        eventually("the team overrides jwt_roles", lambda: models_of(token) == {"old-a"})

        form = {"Content-Type": "application/x-www-form-urlencoded", "Sec-Fetch-Site": "same-origin"}
        headers = node.ask("POST", "/ui/sign-in", urllib.parse.urlencode({"token": token}), form)[1]
        session = {"Cookie": headers["Set-Cookie"].partition(";")[0]}

        def statuses():
            return [second.ask("GET", f"/ui/models/{model}", headers=session)[0] for model in ("old-a", "new-a")]

        eventually("the session has the team's models", lambda: statuses() == [200, 404])
        node.apply("Team", "movers", {"models": ["new-*"], "groups": {"movers": "viewer"}})
        eventually("the session has the new models", lambda: statuses() == [404, 200])
        self.assertEqual(models_of(token), {"new-a"})
        self.assertIn("`jwt_roles` also names movers", node.attempt("delete", "team", "movers").stderr)


@pytest.mark.long
class Streams(unittest.TestCase):
    # The issue's promise, not a limit for hangs.
    ENDS_WITHIN_SECONDS = 5

    @classmethod
    def setUpClass(cls):
        node.serve("follow-a", "v1", sum_of("a", "b"))
        node.serve("follow-a", "v2", sum_of("b", "a"))
        node.apply("Rollout", "follow-a", {"model": "follow-a", "to": "v1", "strategy": CANARY})
        node.apply("Capture", "follow-a", {})

    def setUp(self):
        self.team = {"models": ["follow-*"], "groups": {"followers": "deployer"}}
        node.apply("Team", "follow", self.team)

    def follow(self, token):
        """Opens each stream. Returns a function that waits for their ends, and gives their codes and last end."""
        channel = self.enterContext(grpc.insecure_channel(node.grpc))
        ends, threads = [], []
        for method, fields in [
            ("Admin.Events", {"follow": True}),
            ("Admin.Logs", {"follow": True}),
            ("Admin.Logs", {"follow": True, "all_nodes": True}),
            ("Resources.WatchResources", {}),
            ("Rollouts.WatchRollout", {"name": "follow-a"}),
        ]:
            responses = everything_readable.open_stream(channel, token, method, fields)
            next(responses)
            threads.append(threading.Thread(target=self.drain, args=(responses, ends)))
            threads[-1].start()

        def wait():
            for thread in threads:
                thread.join()
            return {code for code, _ in ends}, max(at for _, at in ends)

        return wait

    def drain(self, responses, ends):
        try:
            list(responses)
            ends.append((grpc.StatusCode.OK, time.time()))
        except grpc.RpcError as error:
            ends.append((error.code(), time.time()))

    def assert_ended(self, wait, since):
        codes, last = wait()
        self.assertEqual(codes, {grpc.StatusCode.UNAUTHENTICATED})
        self.assertLess(last - since, self.ENDS_WITHIN_SECONDS)

    def test_they_end_with_a_deleted_token(self):
        wait = self.follow(create_token("leaver", "--role", "deployer", "--models", "follow-*"))
        second.run("delete", "token", "leaver")
        self.assert_ended(wait, time.time())

    def test_they_end_when_a_team_is_narrowed(self):
        waits = [self.follow(create_token("narrowed", "--role", "deployer", "--team", "follow"))]
        waits.append(self.follow(jwt("followers")))
        node.apply("Team", "follow", self.team | {"models": ["follow-b*"]})
        changed = time.time()
        for wait in waits:
            self.assert_ended(wait, changed)

    def test_they_end_when_a_token_or_a_jwt_expires(self):
        jwt("followers")
        waits = [self.follow(create_token("brief-job", "--role", "deployer", "--expires", "8s"))]
        waits.append(self.follow(provider.token("followers", seconds=8)))
        expired = time.time() + 8
        for wait in waits:
            self.assert_ended(wait, expired)


@pytest.mark.long
class Visibility(unittest.TestCase):
    """Everything of the team `zq` has `zq` in its name or text."""

    MARK = "(?i)zq[-_]"

    @classmethod
    def setUpClass(cls):
        places = lake / "zq-lake"
        places.mkdir()
        (places / "train.csv").write_text("zq_input\n" + "".join(f"{number}\n" for number in range(300)))
        team = {"models": ["zq-*"], "groups": {"zq-people": "deployer"}, "contacts": ["zq-pager"], "places": [places]}
        node.apply("Team", "zq-team", team)
        node.apply("Contact", "zq-pager", {"webhook": {"url": {"env": "FRAUD_WEBHOOK"}}})
        cls.own = create_token("zq-token", "--role", "deployer", "--team", "zq-team", "--code", "--expires", "1d")
        for label, model in [("v1", sum_of("zq_input")), ("v2", sum_of("zq_input", zq_extra=0))]:
            (file := folder / f"{label}.onnx").write_bytes(model)
            pushed = node.attempt("model", "push", "zq-model", file, "--monitor", places / "train.csv", token=cls.own)
            assert pushed.returncode == 0, pushed.stderr
        rows = {"zq_input": list(range(1000, 1300))}
        assert node.post("/v1/models/zq-model:predict", rows, bearer(cls.own))[0] == 200
        node.run("drift", "zq-model")

        busy = {"signal": "requestRate", "above": "1/h", "over": "5m"}
        job = {"model": "zq-model", "from": places / "train.csv", "to": f"{places}/out/"}
        for kind, name, spec in [
            ("Alert", "zq-busy", {"when": busy | {"only": "zq-*"}, "notify": ["zq-pager"]}),
            ("Alert", "zq-deleted", {"when": busy | {"only": "zq-*"}}),
            ("Silence", "zq-quiet", {"alert": "zq-deleted", "only": "zq-*", "until": "2100-01-01T00:00:00Z"}),
            ("Job", "zq-job", job),
            ("Job", "zq-deleted", job | {"to": f"{places}/other/"}),
            ("Env", "zq-model", {"REGION": "zq-region"}),
            ("Quality", "zq-model", {"labels": "feedback", "task": "regression"}),
            ("Rollout", "zq-rollout", {"model": "zq-model", "to": "v2", "strategy": CANARY, "gates": []}),
        ]:
            done = apply_as(cls.own, kind, name, spec)
            assert done.returncode == 0, done.stderr
        node.run("job", "run", "zq-job", "--wait")
        node.apply("Alert", "all-drift", {"when": {"signal": "drift", "above": "20%"}})
        node.apply("Alert", "all-busy", {"when": busy})
        node.apply("Silence", "of-admin", {"alert": "zq-deleted", "until": "2100-01-01T00:00:00Z"})
        node.apply("Lookup", "zq-store", {"redis": {"url": {"env": "ZQ_STORE"}, "key": "zq-{id}"}})
        push = {"model": "zq-model", "from": f"https://127.0.0.1:{pager.server_port}/zq-model.onnx"}
        node.apply("Automation", "zq-push", {"when": {"webhook": {}}, "do": {"push": push}})
        eventually("drift fires", lambda: "zq_input" in node.run("alert", "history", "all-drift"), 3 * HANG_SECONDS)
        eventually("the team is notified", lambda: "zq-busy" in str(pager.of("/fraud")))
        for kind in ("alert", "job"):
            node.run("delete", kind, "zq-deleted")

    def readable(self, token):
        kinds = re.search(r"expected one of (.*)", node.attempt("schema", "-").stderr)[1].split(", ")
        values = [{"kind": kind.split(";")[0]} for kind in kinds]
        values += [{"kind": "Alert", "name": name} for name in ("all-drift", "all-busy")]
        found = everything_readable.grpc_responses(node, token, values)
        for one in (node, second):
            found |= {f"{one.rest} {path}": text for path, text in self.pages(one, token).items()}
        for command in ["status", "events", "logs --all-nodes", "alert history", "get rollouts", "get tokens"]:
            done = node.attempt(*command.split(), token=token)
            found[command] = done.stdout + done.stderr
        for sql in ["SHOW TABLES", "SELECT * FROM events", "SELECT * FROM nothing", "SELECT * FROM labels"]:
            done = node.attempt("query", sql, token=token)
            found[sql] = done.stdout + done.stderr
        return found

    def pages(self, one, token):
        return everything_readable.http_responses(one, token, ["/ui/", "/v2/models", "/v2/models/stats"])

    def test_another_team_finds_no_marked_name(self):
        seen_by_owner = " ".join(self.readable(self.own).values())
        for name in ("zq-busy", "zq-deleted", "zq-quiet", "zq-job", "zq-pager", "zq-token", "zq-region", "zq_input"):
            self.assertIn(name, seen_by_owner)
        self.assertEqual(everything_readable.places_with(self.MARK, self.readable(fraud)), {})

    def test_asking_for_a_hidden_name_reveals_nothing_more(self):
        for command in [
            "get job zq-job",
            "job run zq-job",
            "rollout status zq-rollout",
            "rollout pause zq-rollout",
            "rollout examples zq-rollout",
            "get contact zq-pager",
            "automation run zq-push",
        ]:
            done = node.attempt(*command.split(), token=fraud)
            self.assertEqual((done.returncode, "zq-model" in done.stderr), (NOT_FOUND, False), done.stderr)

    def test_a_token_for_other_models_sees_names_but_no_drift(self):
        found = self.readable(create_token("numbers", "--role", "viewer", "--models", "fraud-*"))
        self.assertIn("zq-job", " ".join(found.values()))
        drift = r'zq_input|drift is \d|(signal|alert)="(all-)?drift".*zq-model|zq-model.*(signal|alert)="(all-)?drift"'
        self.assertEqual(everything_readable.places_with(drift, found), {})

    def test_a_member_sees_that_the_contact_was_notified(self):
        def history():
            return node.attempt("alert", "history", "zq-busy", token=self.own).stdout

        eventually("the delivery is shown", lambda: re.search(r"firing +zq-pager +- ", history()))


if __name__ == "__main__":
    unittest.main()
