"""Each key of a DictVectorizer is an input, whichever keys the sample has."""

import json
import random
import unittest

import numpy as np
import pandas as pd
import pytest
from fake_node import RunnerTest
from sklearn.feature_extraction import DictVectorizer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline

CURRENT = {"lowest_level": 21}
SAMPLE = [{"k1": 1.5, "plan": "pro"}, {"k2": 2.5, "plan": "free"}]
ROWS = [{"k1": 2.0, "k40": 3.0, "zone": "north"}, {"k7": 1.0, "plan": "pro"}, {"zone": "south"}]


def fitted(key_count):
    draw = random.Random(key_count)
    records = [{f"k{key}": draw.random() for key in range(start, key_count - 2, 40)} for start in range(40)]
    records += [{"plan": "free", "zone": "north"}, {"plan": "pro", "zone": "south"}]
    return make_pipeline(DictVectorizer(), Ridge()).fit(records, [draw.random() for _ in records])


def input_names(process):
    return [spec["name"] for spec in process.description["inputs"]]


class RecordKeys(RunnerTest):
    libraries = ("pandas", "sklearn.pipeline", "sklearn.linear_model")

    def pushed(self, model, sample=None, version=CURRENT, **order):
        files = {"model.pkl": model}
        if sample:
            files["sample.json"] = json.dumps(sample)
            files["sample-predictions.csv"] = pd.DataFrame({"prediction": model.predict(sample)})
        return self.load(files, file="model.pkl", version=version, **order)

    def assert_all_keys(self, process, model, key_count):
        self.assertEqual([spec["optional"] for spec in process.description["inputs"]], [True] * key_count)
        # The node puts these values where a row leaves a key out.
        values = {"zero": 0.0, "missing_text": None}
        absent_as = process.description["input_rules"]["absent_as"]
        columns = {key: [row.get(key, values[substitute]) for row in ROWS] for key, substitute in absent_as.items()}
        np.testing.assert_allclose(process.predict(columns)["output"], model.predict(ROWS))
        self.assertEqual((process.faults, process.details), ("", ""))

    def test_keys_that_the_sample_lacks_are_inputs(self):
        model = fitted(50)
        process = self.pushed(model, SAMPLE, compile=True)
        self.assert_all_keys(process, model, 50)
        self.assertNotIn("prevented", process.description["plan"])
        self.assertEqual(process.description["trained_rows"], 2)
        self.assert_all_keys(self.pushed(model, SAMPLE, CURRENT | {"registered": process.signature()}), model, 50)

    def test_a_version_from_before_an_upgrade_keeps_its_inputs(self):
        model = fitted(50)
        earlier = self.pushed(model, SAMPLE, {"lowest_level": 20})
        stored = self.pushed(model, SAMPLE, CURRENT | {"registered": earlier.signature()})
        self.assertCountEqual(input_names(stored), ["k1", "k2", "plan"])
        self.assertIn("47 keys", stored.details)

    @pytest.mark.long
    def test_thousands_of_keys_are_inputs(self):
        model = fitted(5000)
        for sample in (None, SAMPLE):
            self.assert_all_keys(self.pushed(model, sample), model, 5000)

    def test_beyond_the_limit_the_sample_chooses_the_keys(self):
        model = fitted(20_001)
        refusal = self.refusal({"model.pkl": model}, file="model.pkl", version=CURRENT)
        self.assertRegex(refusal, "20,001 keys.* 20,000 inputs.*--sample")
        process = self.pushed(model, SAMPLE)
        self.assertCountEqual(input_names(process), ["k1", "k2", "plan"])
        self.assertEqual(process.faults, "")
        self.assertIn("19,998 keys", process.details)


if __name__ == "__main__":
    unittest.main()
