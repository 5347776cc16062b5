"""Follows docs/guides/deploy/other-servers.md, and calls its models at their old URLs through nginx."""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import joblib
import pandas
import requests
from guides import BLOCK, GUIDES, GuideTest, blocks_of
from manual import SHOWN_FILE, steps_of
from proxy import start_nginx

from node import HANG_SECONDS

GUIDE = "deploy/other-servers"
FEATURES = ["tenure", "monthly_charges", "support_calls"]
SAGEMAKER_PATH = "/endpoints/churn/invocations"
PREDICT_URL = re.compile(r"localhost:8000/v1/models/([\w-]+):predict")

Rows = list[list[float]]


@dataclass
class Service:
    old_path: str
    # The bodies in which callers send these rows. Text is CSV, and everything else JSON.
    bodies: Callable[[Rows], list[Any]]


def csv_of(rows: Rows) -> str:
    return "".join(",".join(map(str, row)) + "\n" for row in rows)


# By the heading of their section.
SERVICES = {
    "SageMaker": Service(SAGEMAKER_PATH, lambda rows: [csv_of(rows), csv_of(rows[:1]).strip()]),
    "Azure ML": Service("/score", lambda rows: [{"data": rows}, {"data": rows[:1]}]),
    "BentoML": Service("/predict", lambda rows: [{"input_data": rows}, {"input_data": rows[:1]}]),
    "LitServe": Service("/predict", lambda rows: [{"input": row} for row in rows]),
    "Flask": Service("/predict", lambda rows: [{"features": dict(zip(FEATURES, row, strict=True))} for row in rows]),
    "KServe": Service("/v1/models/churn:predict", lambda rows: [{"instances": rows}, {"instances": rows[:1]}]),
}


def rounded(value: Any) -> Any:
    """Makes JSON values comparable up to rounding. 1, 1.0 and true stay different."""
    if isinstance(value, dict):
        return {key: rounded(part) for key, part in value.items()}
    if isinstance(value, list):
        return [rounded(part) for part in value]
    return (type(value).__name__, round(value, 9) if isinstance(value, float) else value)


def parsed(text: str) -> Any:
    """Each line of a response, which is JSON or a single cell of CSV."""
    return rounded([json.loads(line) for line in text.splitlines()])


def post(url: str, body: Any) -> requests.Response:
    if isinstance(body, str):
        return requests.post(url, body, headers={"Content-Type": "text/csv"}, timeout=HANG_SECONDS)
    return requests.post(url, json=body, timeout=HANG_SECONDS)


class MovedServiceTest(GuideTest):
    def setUp(self) -> None:
        self.start_from_the_tutorial()
        introduction = (GUIDES / f"{GUIDE}.md").read_text().partition("\n## ")[0]
        for step in steps_of(introduction):
            self.run_command(step.command)
        self.pipeline = joblib.load(self.folder / "churn.joblib")
        customers = pandas.read_csv(self.folder / "customers.csv", nrows=20)[FEATURES]
        self.assertEqual(set(self.pipeline.predict(customers)), {0, 1})
        # Integers stay integers, as callers write them.
        self.rows: Rows = customers.astype(object).to_numpy().tolist()

    def move(self, heading: str) -> list[str]:
        """Runs a section as it is printed, and repeats its requests through nginx. Returns each model's old URL."""
        section = (GUIDES / f"{GUIDE}.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
        files = SHOWN_FILE.findall(section)
        self.assertEqual(len(files), sum(block[2] != "console" for block in BLOCK.finditer(section)))
        for name, text in files:
            (self.folder / name).write_text(text)

        urls = []
        for step in steps_of(section):
            output = self.run_command(step.command)
            if request := PREDICT_URL.search(step.command):
                self.assertEqual(parsed(output), parsed(step.shown), step.command)
                urls.append(self.keep_url(SERVICES[heading].old_path, request[1]))
                self.assertEqual(self.shell(step.command.replace(request[0], urls[-1])), output)
        self.assertTrue(urls, f"{heading} shows no request")
        return urls

    def keep_url(self, old_path: str, model: str) -> str:
        """Starts nginx with the guide's `location`, for this path and model."""
        [location] = blocks_of(GUIDE, "Keep the old URL")
        location = location.replace(SAGEMAKER_PATH, old_path).replace("churn-sagemaker", model)
        location = self.with_real_addresses(location).replace("localhost", "127.0.0.1")
        return f"http://127.0.0.1:{start_nginx(self, location)}{old_path}"

    def assert_moves(self, heading: str, original: Callable[[Any], str]) -> list[str]:
        """`original` returns the old service's response to a body. Returns the old URLs, like `move`."""
        urls = self.move(heading)
        for body in SERVICES[heading].bodies(self.rows):
            expected = parsed(original(body))
            for url in urls:
                response = post(url, body)
                self.assertEqual(response.status_code, 200, response.text)
                self.assertEqual(parsed(response.text), expected, body)
        return urls
