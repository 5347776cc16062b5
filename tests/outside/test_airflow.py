"""The DAG of the guide to batch jobs works with Airflow's own HTTP operator and sensor, without a scheduler."""

import json
import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import pandas as pd
from sum_model import sum_of

from node import ROOT, Node, eventually

# Airflow has its own packages, whose versions conflict with those of the other tests.
PACKAGES = os.environ.get("AIRFLOW_PACKAGES", str(ROOT / ".cache/airflow"))
GUIDE = ROOT / "docs/guides/deploy/batch-jobs.md"
ROWS = 100
# Follows the guide's code, and does what a worker does with each task of one DAG run.
WORKER = """
import sys

context = {"ds": sys.argv[1], "run_id": f"scheduled__{sys.argv[1]}T00:00:00+00:00"}
wait.poke_interval = 0.2
for task in dag.topological_sort():
    task.render_template_fields(context)
    task.execute(context)
"""


def block(language, word):
    """The guide's only code block in this language that has this word."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```$", GUIDE.read_text(), re.MULTILINE | re.DOTALL)
    (found,) = (text for text in blocks if word in text)
    return found


class Airflow(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-airflow-")))
        (cls.folder / "churn_dag.py").write_text(block("python", "HttpOperator") + WORKER)
        cls.node = Node("--job-places", str(cls.folder))
        cls.addClassCleanup(cls.node.stop)
        eventually("the newest features are on", lambda: cls.node.attempt("get", "rankings").returncode == 0)
        cls.node.serve("churn", "v1", sum_of("a", "b"))
        # A job that replaces its output would hide a second run.
        job = block("yaml", "daily-churn").replace("write: replace", "write: append")
        (cls.folder / "daily.yaml").write_text(job.replace("/tmp/lake", str(cls.folder)))
        cls.node.run("apply", "-f", cls.folder / "daily.yaml")

    def write(self, day):
        (self.folder / "days" / day).mkdir(parents=True)
        rows = pd.DataFrame({"customer_id": range(ROWS), "a": 0.5, "b": 1.5})
        rows.to_csv(self.folder / "days" / day / "customers.csv", index=False)

    def run_dag(self, day):
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": PACKAGES,
            "AIRFLOW_HOME": str(self.folder / "airflow"),
            "AIRFLOW_CONN_STARLING": json.dumps({"conn_type": "http", "host": f"http://{self.node.rest}"}),
            "AIRFLOW__METRICS__OTEL_ON": "False",
            "AIRFLOW__METRICS__STATSD_ON": "False",
            "AIRFLOW__TRACES__OTEL_ON": "False",
            "OTEL_SDK_DISABLED": "true",
            "SCARF_ANALYTICS": "false",
        }
        command = [sys.executable, self.folder / "churn_dag.py", day]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=180, check=False)

    def assert_scores_each_row_once(self, day):
        done = self.run_dag(day)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        self.assertEqual(sorted(pd.read_parquet(self.folder / "daily" / day).customer_id), list(range(ROWS)))

    def test_tasks_that_are_executed_twice_leave_each_row_once(self):
        self.write("2026-12-26")
        for _ in range(2):
            self.assert_scores_each_row_once("2026-12-26")
        runs = json.loads(self.node.ask("GET", "/v1/jobs/daily-churn/runs")[2])["runs"]
        self.assertEqual([run["state"] for run in runs if run["for"] == "2026-12-26T00:00:00Z"], ["done"])

    def test_a_failed_run_raises_its_error_and_is_tried_again_with_the_tasks(self):
        failed = self.run_dag("2026-12-27")
        self.assertEqual(failed.returncode, 1, failed.stdout + failed.stderr)
        self.assertRegex(failed.stderr, r"AirflowFailException: .*days/2026-12-27")
        self.write("2026-12-27")
        self.assert_scores_each_row_once("2026-12-27")


if __name__ == "__main__":
    unittest.main()
