"""The runner matches a sample's columns with features by the node's rule for names."""

import contextlib
import importlib
import json
import unittest

from fake_node import RUNNER

errors = importlib.import_module("starling_runner.errors")
sample_names = importlib.import_module("starling_runner.loaders.sample_names")

CASES = json.loads((RUNNER.parents[2] / "tensors/src/name_cases.json").read_text("utf-8"))


class SampleNames(unittest.TestCase):
    def test_the_cases_of_the_nodes_rule(self):
        for columns, wanted, expected in CASES:
            with self.subTest(wanted):
                labels = columns
                with contextlib.suppress(errors.NotServable):
                    labels = sample_names.renamed(columns, [wanted])
                self.assertEqual(dict(zip(labels, columns, strict=True)).get(wanted), expected)

    def test_a_column_goes_to_the_feature_with_the_nearest_name(self):
        self.assertEqual(sample_names.renamed(["A B", "ab"], ["a_b", "a b"]), ["a b", "a_b"])
        self.assertEqual(sample_names.renamed(["t"], ["T", "t"]), ["t"])

    def test_only_a_column_without_a_name_is_unnamed(self):
        self.assertEqual(sample_names.renamed(["column_1", "a"], ["Unnamed: 0", "a"]), ["Unnamed: 0", "a"])
        self.assertEqual(sample_names.renamed(["id", "a"], ["Unnamed: 0", "a"]), ["id", "a"])


if __name__ == "__main__":
    unittest.main()
