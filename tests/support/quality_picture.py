"""Takes the screenshot in the guide to model quality: a second version, and then a bug that hurts one country.

    make picture-quality

It also prints the report that the guide quotes. `test_page_quality.py` uses the same model and traffic.
"""

import json
import tempfile
import time
from pathlib import Path

import looks
import numpy as np
import pandas as pd
from skl2onnx import convert_sklearn
from skl2onnx.common.data_types import FloatTensorType
from sklearn.compose import make_column_transformer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

from node import ROOT, Node

FEATURES = ["tenure", "monthly_charges", "support_calls"]
SECONDS = 96


class Churn:
    """A model with two versions, whose labels are in a Parquet file."""

    def __init__(self, node, folder, countries=("DE", "FR", "US", "BR")):
        self.node, self.folder, self.countries = node, Path(folder), countries
        self.random, self.sent = np.random.default_rng(1), []
        self.train = self.customers(5000)
        self.train.to_parquet(self.folder / "train.parquet")
        for label, used in (("v1", FEATURES[:2]), ("v2", FEATURES)):
            pipeline = make_pipeline(make_column_transformer(("passthrough", used)), LogisticRegression(max_iter=500))
            pipeline.fit(self.train[FEATURES], self.train["churned"])
            inputs = [(feature, FloatTensorType([None, 1])) for feature in FEATURES]
            model = convert_sklearn(pipeline, initial_types=inputs, options={"zipmap": False})
            (self.folder / f"{label}.onnx").write_bytes(model.SerializeToString())
        labels = {"from": str(self.folder / "labels.parquet"), "column": "churned", "by": "customer_id"}
        spec = {
            "versions": {label: {"artifact": f"{label}.onnx"} for label in ("v1", "v2")},
            "route": {"v1": "100%"},
            "capture": {},
            "passThrough": ["customer_id", "country"],
            "quality": {"labels": labels, "score": "probabilities", "segments": ["country"]},
        }
        manifest = {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": "churn"}, "spec": spec}
        (self.folder / "churn.json").write_text(json.dumps(manifest))
        node.run("apply", "-f", self.folder / "churn.json", "--wait")

    def customers(self, rows):
        tenure, calls = self.random.integers(1, 73, rows), self.random.poisson(2, rows)
        charges = self.random.normal(70, 20, rows).round(2)
        log_odds = -3.2 - 0.06 * tenure + 0.04 * charges + 0.8 * calls
        churned = (self.random.random(rows) < 1 / (1 + np.exp(-log_odds))).astype(int)
        customers = pd.DataFrame(dict(zip(FEATURES, (tenure, charges, calls), strict=True)))
        return customers.assign(country=self.random.choice(self.countries, rows), churned=churned)

    def send(self, rows, has_bug=False):
        """With the bug, the last country sends its tenure in years."""
        customers = self.customers(rows).assign(customer_id=[f"c{len(self.sent)}-{row}" for row in range(rows)])
        self.sent.append(customers)
        if has_bug:
            customers.loc[customers["country"] == self.countries[-1], "tenure"] //= 12
        body = customers.drop(columns="churned").to_json(orient="records")
        status, _, answer = self.node.ask("POST", "/v1/models/churn:predict", body)
        assert status == 200, answer

    def write_labels(self):
        labels = pd.concat(self.sent)[["customer_id", "churned"]]
        labels.sample(frac=0.8, random_state=1).to_parquet(self.folder / "labels.parquet", index=False)


def main():
    with tempfile.TemporaryDirectory() as folder, looks.chromium() as browser:
        node = Node("--job-places", folder)
        try:
            churn = Churn(node, folder, countries=("DE", "US", "BR", "FR"))
            for second in range(SECONDS):
                if second == SECONDS // 3:
                    node.run("route", "set", "churn", "v2=100")
                churn.send(400, has_bug=second >= SECONDS * 2 // 3)
                time.sleep(1)
            churn.write_labels()
            page = browser.new_page(viewport={"width": 1100, "height": 1010})
            page.goto(f"http://{node.rest}/ui/models/churn/quality?last=105s&every=5s")
            page.get_by_role("heading", name="Worst segments").wait_for(timeout=120_000)
            page.screenshot(path=ROOT / "docs/pictures/quality.png")
            print(node.run("quality", "churn"))
        finally:
            node.stop()


if __name__ == "__main__":
    main()
