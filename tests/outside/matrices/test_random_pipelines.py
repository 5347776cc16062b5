"""Many drawn pipelines and column types answer as their libraries do, under pandas 2 and pandas 3."""

import os
import subprocess
import sys
import unittest

import pandas as pd
import random_pipelines
import random_steps
from native_cases import NativeTest
from runner_package import RUNNER

SEEDS = range(int(os.environ.get("FIRST_SEED", "0")), int(os.environ.get("END_SEED", "60")))


class Drawn(NativeTest):
    libraries = ("sklearn", "xgboost", "lightgbm", "category_encoders", "feature_engine.selection")

    def test_all_seeds(self):
        compiled = 0
        for seed in SEEDS:
            model, table = random_pipelines.fitted(seed)
            with self.subTest(seed=seed, pandas=pd.__version__, types=dict(table.dtypes)):
                compiled += self.assert_equals_library(model, table, must_compile=False)
        self.assertGreater(compiled, 0.8 * len(SEEDS))

    def test_steps_of_other_packages_bins_and_products(self):
        """The rows are the training table, so they show any category that a plan lacks."""
        compiled = 0
        for seed in SEEDS:
            model, table = random_steps.fitted(seed)
            with self.subTest(seed=seed, pandas=pd.__version__):
                compiled += self.assert_equals_library(model, table, must_compile=False, compares_python=False)
        self.assertGreater(compiled, 0.8 * len(SEEDS))

    def test_without_their_estimators(self):
        compiled = 0
        for seed in SEEDS:
            model, table = random_pipelines.fitted(seed)
            # A table would be one output for each column.
            preprocessor = model[:-1].set_output(transform="default")
            # Under pandas 3, a table between two steps turns None into NaN, so arrays need a new fit.
            preprocessor.fit(table, random_pipelines.target(seed))
            with self.subTest(seed=seed, pandas=pd.__version__, types=dict(table.dtypes)):
                compiled += self.assert_equals_library(preprocessor, table, must_compile=False, compares_python=False)
        self.assertGreater(compiled, 0.8 * len(SEEDS))


class OtherPandas(unittest.TestCase):
    def test_the_same_under_pandas_3(self):
        self.assertTrue(pd.__version__.startswith("2."), pd.__version__)
        folders = [
            os.environ["PANDAS_3"],
            os.environ["PYTHONPATH"],
            os.path.dirname(__file__),
            str(RUNNER.parent / "tests"),
        ]
        variables = os.environ | {"PYTHONPATH": os.pathsep.join(folders)}
        script = "import pandas, unittest; assert pandas.__version__[0] == '3'; unittest.main(None)"
        suites = ["test_training_types", "test_random_pipelines.Drawn", "test_own_steps", "test_client"]
        command = [sys.executable, "-c", script, *suites]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)


if __name__ == "__main__":
    unittest.main()
