"""The commands of the quickstart, the tutorial and the examples work as written; see manual.py.

So does the first example of each guide; see guides.py.

The examples that download a model are in tests/outside/networks/test_manual_embeddings.py.
"""

import os
import subprocess
import unittest
from unittest import mock

import pandas
import pytest
import requests
import warm_python
from guides import (
    GUIDES,
    OUTSIDE_RECIPE_CHECKS,
    RECIPE_CHECKS,
    Example,
    GuideTest,
    blocks_of,
    first_example,
    read_recipes,
    run_recipe,
)
from manual import PageTest, first_missing_line
from moved_services import SERVICES, MovedServiceTest, post
from original_handlers import HANDLERS
from sampling import not_in_sample
from scoring_service import ScoringService
from stores import Kafka

from node import BINARY, HANG_SECONDS, ROOT, Node, eventually


class ReadmeTest(unittest.TestCase):
    """`make test-readme` runs the README's commands."""

    def test_the_first_screen_installs_tests_and_predicts(self):
        first_screen = (ROOT / "README.md").read_text().splitlines()[:30]
        for start in ("make demo", "make test", "$ curl"):
            self.assertTrue(any(line.startswith(start) for line in first_screen), start)
        self.assertIn("output_probability", first_screen[-2])

    def test_the_help_and_the_packages_describe_starling_in_its_words(self):
        line = (ROOT / "README.md").read_text().splitlines()[2].removesuffix(".")
        self.assertIn(line, " ".join(subprocess.check_output([BINARY, "--help"], text=True).split()))
        for file in ("pyproject.toml", "deploy/helm/starling/Chart.yaml"):
            self.assertIn(line, (ROOT / file).read_text(), file)


class QuickstartTest(PageTest):
    def test_it_serves_a_model_and_scores_every_customer(self):
        self.follow("docs/getting-started/quickstart.md")
        customers, scores = (pandas.read_csv(self.folder / name) for name in ("customers.csv", "scores.csv"))
        self.assertEqual(list(scores["customer_id"]), list(customers["customer_id"]))
        self.assertGreater((scores["label"] == customers["churned"]).mean(), 0.8)
        self.assertEqual(self.shell("python traffic.py --requests 5 --feedback"), "answered by v1: 5\n")


@pytest.mark.long
class PlainJsonGuideTest(PageTest):
    def test_the_requests_get_the_answers_that_it_shows(self):
        self.follow("docs/guides/deploy/plain-json.md")


@pytest.mark.long
class ExistingServiceGuideTest(GuideTest):
    def start_from_the_tutorial(self):
        super().start_from_the_tutorial()
        service = ScoringService(lambda row: {"churn": row["support_calls"] > 3, "score": row["tenure"] / 100})
        self.addCleanup(service.stop)
        self.ports["8080"] = service.url.rpartition(":")[2]

    def test_the_canary_starts(self):
        self.run_first_example("release/existing-service", Example())
        self.assertIn("legacy -> v1, running", self.shell("starling rollout status retention-v1"))


@pytest.mark.long
class OtherServersGuideTest(MovedServiceTest):
    def test_callers_keep_their_urls_and_bodies(self):
        urls = {}
        for heading, handler in HANDLERS.items():
            with self.subTest(heading):
                urls[heading] = self.assert_moves(heading, handler(self.folder).respond)[0]

        url = urls["Flask"]
        [body] = SERVICES["Flask"].bodies(self.rows[:1])
        with self.subTest("the query string arrives"):
            self.assertRegex(post(f"{url}?timeout=soon", body).json()["error"], "timeout")
        with self.subTest("the caller's credentials are removed"):
            token = self.shell("starling token create reader --role viewer 2>/dev/null").strip()
            headers = {"Authorization": f"Bearer {token}"}
            direct = self.with_real_addresses("http://localhost:8000/v1/models/churn-flask:predict")
            responses = [requests.post(it, json=body, headers=headers, timeout=HANG_SECONDS) for it in (direct, url)]
            self.assertEqual([response.status_code for response in responses], [403, 200])
        with self.subTest("a further key needs the complete body as the row"):
            body["threshold"] = 0.0
            self.assertEqual(post(url, body).status_code, 400)
            (self.folder / "flask/model.py").write_text(WITH_THRESHOLD)
            self.shell("starling model push with-threshold flask/")
            self.assertEqual(post(self.keep_url("/predict", "with-threshold"), body).json(), {"prediction": True})


WITH_THRESHOLD = """
import joblib, pandas

pipeline = joblib.load("churn.joblib")
sample = {"features": {"tenure": 3.0, "monthly_charges": 95.0, "support_calls": 4.0}, "threshold": 0.5}

def predict_row(body):
    return {"prediction": bool(pipeline.predict_proba(pandas.DataFrame([body["features"]]))[0, 1] > body["threshold"])}
"""


class QualityGuideTest(GuideTest):
    def test_the_first_manifest_fits_the_model_of_the_tutorial(self):
        self.start_from_the_tutorial()
        self.run_command(f"starling serve --job-places {self.folder}")
        (self.folder / "outcomes").mkdir()
        (self.folder / "outcomes/all.csv").write_text("customer_id,churned,happened_at\nC0001,1,2026-01-01T00:00:00Z\n")
        manifest, shown = blocks_of("monitor/quality", "Tell Starling where the labels are")
        (self.folder / "guide.yaml").write_text(manifest.replace("s3://lake", str(self.folder)))
        self.assertIn(shown, self.shell("starling apply -f guide.yaml"))


@pytest.mark.long
class AbTestGuideTest(GuideTest):
    def test_the_version_with_more_purchases_is_recommended_and_promoted(self):
        self.start_from_the_tutorial()
        for block in first_example("release/ab-tests"):
            if block.file_name:
                (self.folder / block.file_name).write_text(self.with_real_addresses(block.text))
            for step in block.steps():
                if step.command.startswith("starling rollout status"):
                    # On a busy machine, the result may take longer than the page sleeps.
                    eventually(
                        "v2 is recommended", lambda: "recommended: v2" in self.shell("starling rollout status churn-ab")
                    )
                output = self.run_command(step.command)
                # The bars of the table and the units of its latencies depend on the run.
                shown = step.shown.partition("\nVERSION ")[0]
                self.assertIsNone(first_missing_line(shown, output), output)
        self.assertEqual(self.shell("python traffic.py --requests 5"), "answered by v2: 5\n")


NO_CHURN = "starling model delete churn"
LOGGING = "monitor/inference-logging"
GUIDES_RUN = {
    "deploy/batch-inference": Example(),
    "deploy/batch-jobs": Example(replace={"/tmp/lake": '"$PWD"/lake'}),
    "deploy/calling-a-model": Example(),
    "deploy/fastapi": Example(),
    "deploy/named-columns": Example(models={"churn.onnx": ("x",)}, given=(NO_CHURN,)),
    "deploy/onnx": Example(),
    "deploy/pass-through": Example(),
    "deploy/python": Example(),
    "deploy/stacked-models": Example(),
    "deploy/trees": Example(models={"model.ubj": ("x",), "forest.onnx": ("x",)}, given=(NO_CHURN,)),
    "monitor/alerts": Example(),
    "monitor/bad-data": Example(manifests_of=("monitor/alerts",)),
    "monitor/drift": Example(manifests_of=(LOGGING,)),
    # The background data is drawn about a minute later.
    "monitor/explanations": Example(stop_at="starling get "),
    "monitor/ground-truth": Example(manifests_of=(LOGGING,)),
    "monitor/inference-logging": Example(),
    "monitor/telemetry": Example(),
    "monitor/web-ui": Example(replace={"starling ui": "starling ui --no-browser"}),
    "operate/autoscaling": Example(repeat="curl"),
    "operate/cluster": Example(),
    "operate/data-protection": Example(manifests_of=("deploy/pass-through", LOGGING)),
    "operate/disk": Example(),
    "operate/placement": Example(given=("cp churn-v1.onnx churn.onnx",)),
    "operate/security": Example(),
    "operate/troubleshooting": Example(),
    "operate/tuning": Example(replace={"--duration 5s": "--duration 2s"}),
    "operate/upgrade-and-backup": Example(),
    "release/bandits": Example(),
    # These three start their rollout, whose stages then last for a set time and need traffic meanwhile.
    "release/blue-green": Example(stop_at="python traffic.py"),
    "release/canary": Example(stop_at="python traffic.py"),
    "release/shadow": Example(stop_at="python traffic.py"),
    # A busy machine must pass too.
    "release/ci": Example(replace={"--max-latency 50ms": "--max-latency 60s"}),
    "release/new-inputs": Example(
        models={"old.onnx": ("age", "income"), "churn-v2.onnx": ("age", "income", "tenure")},
        given=(NO_CHURN, "starling model push churn old.onnx --label v1"),
    ),
    # The second command needs MLflow.
    "release/release": Example(stop_at="starling release churn mlflow:"),
    "release/traffic-splitting": Example(),
}
# These wait or measure for long, so only `make test-outside` runs them.
SLOW_GUIDES = ("operate/tuning", "release/bandits")
GUIDES_NOT_RUN = {
    "deploy/dependencies": "needs a package index",
    "deploy/feature-lookups": "needs Redis and redis-cli",
    "deploy/hugging-face": "needs the Hugging Face Hub",
    "deploy/images": "shows a model.py without commands, which needs Pillow and a photo",
    "deploy/kafka": "needs Kafka and its command-line tools",
    "deploy/mlflow": "needs an MLflow server",
    "deploy/networks": "needs PyTorch; tests/outside/networks/test_networks.py runs its examples",
    "deploy/other-servers": "OtherServersGuideTest runs every section",
    "deploy/pgvector": "needs PostgreSQL and the Hugging Face Hub; tests/outside/services/test_pgvector.py follows it",
    "deploy/plain-json": "PlainJsonGuideTest follows the whole page",
    "deploy/python-client": "shows Python without commands; test_client.py makes its calls",
    "deploy/recipes": "RecipesTest and tests/outside/networks/test_networks.py run every block",
    "monitor/notifications": "needs Slack",
    "monitor/quality": "QualityGuideTest applies its first manifest, with a folder instead of S3",
    "operate/containers-and-systemd": "needs Docker",
    "operate/teams": "test_teams.py follows the whole page",
    "operate/fault-testing": "runs for minutes, and its checks fail on a busy machine",
    "operate/ingress": "needs Kubernetes; test_secured_guides.py tries its TLS settings with nginx",
    "operate/kubernetes": "needs Kubernetes",
    "release/ab-tests": "AbTestGuideTest follows its example",
    "release/automation": "needs an MLflow server",
    "release/existing-service": "ExistingServiceGuideTest runs it, with a service",
    "release/ranking": "trains rankers and waits for clicks; tests/outside/scenarios/test_recommender.py follows it",
}


@pytest.mark.long
class FirstExampleTest(GuideTest):
    """Gets a test for each of GUIDES_RUN below, such as `test_release_ab_tests`."""

    def test_every_guide_is_run_or_has_a_reason(self):
        pages = [str(page.relative_to(GUIDES).with_suffix("")) for page in GUIDES.rglob("*.md")]
        self.assertCountEqual(pages, [*GUIDES_RUN, *GUIDES_NOT_RUN], "list each in GUIDES_RUN or GUIDES_NOT_RUN")


def guide_test(guide):
    def test(self):
        self.run_first_example(guide, GUIDES_RUN[guide])

    return not_in_sample(test) if guide in SLOW_GUIDES else test


for name in GUIDES_RUN:
    setattr(FirstExampleTest, "test_" + name.replace("/", "_").replace("-", "_"), guide_test(name))


@pytest.mark.long
class RecipesTest(unittest.TestCase):
    def test_every_section_has_one_block_and_a_check(self):
        found = [(heading, len(blocks)) for heading, blocks in read_recipes()]
        self.assertCountEqual(found, [(heading, 1) for heading in RECIPE_CHECKS | OUTSIDE_RECIPE_CHECKS])

    def test_they_give_the_predictions_of_their_libraries(self):
        self.enterContext(warm_python.as_default("pandas", "sklearn.pipeline", "xgboost", "lightgbm"))
        self.enterContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
        node = Node()
        self.addCleanup(node.stop)
        for heading, check in RECIPE_CHECKS.items():
            with self.subTest(heading):
                run_recipe(heading, check, node)


class TutorialTest(PageTest):
    def test_it_ends_with_the_good_version_serving_every_request(self):
        self.follow("docs/getting-started/tutorial.md", skip="If you have done the quickstart")
        self.assertEqual(self.shell("python traffic.py --requests 50"), "answered by v2: 50\n")

    @pytest.mark.long
    def test_it_works_after_the_quickstart(self):
        self.follow("docs/getting-started/quickstart.md")
        self.continue_with("docs/getting-started/tutorial.md", skip="If you start here")


@pytest.mark.long
class ChurnExampleTest(PageTest):
    def test_the_canary_is_promoted_and_feedback_is_accepted(self):
        self.follow("examples/churn/README.md", start_in="examples/churn")
        self.assertEqual(self.shell("python traffic.py --requests 5 --feedback"), "answered by v2: 5\n")


@pytest.mark.long
class KafkaExampleTest(PageTest):
    def test_each_message_gets_a_prediction(self):
        kafka = Kafka()
        self.addCleanup(kafka.stop)
        # An open client would report the stopped broker for the rest of the run.
        del kafka.admin
        self.follow("examples/kafka-stream/README.md", broker=kafka.address)


class ComparisonTest(unittest.TestCase):
    def test_counts_times_and_elided_text_may_differ(self):
        shown = "v2  207 requests in 5s\n...\nid: ..., at 2026-12-26T04:36:22Z\n"
        output = "v2 31 requests in 1m 2s\nmore\nid: AQH, at 2027-01-02T15:00:00Z\n"
        self.assertIsNone(first_missing_line(shown, output))

    def test_words_versions_traffic_splits_and_order_may_not_differ(self):
        for output in ("v2=100\nfailed\n", "v3=100\npassed\n", "v2=10\npassed\n", "passed\nv2=100\n"):
            self.assertIsNotNone(first_missing_line("v2=100\npassed\n", output), output)


if __name__ == "__main__":
    unittest.main()
