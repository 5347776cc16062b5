"""Many drawn pipelines and column types answer as their libraries do, under pandas 2 and pandas 3."""

import os
import subprocess
import sys
import unittest

import pandas as pd
import random_pipelines
from native_cases import NativeTest

SEEDS = range(int(os.environ.get("FIRST_SEED", "0")), int(os.environ.get("END_SEED", "60")))


class Drawn(NativeTest):
    libraries = ("sklearn", "xgboost", "lightgbm")

    def test_all_seeds(self):
        compiled = 0
        for seed in SEEDS:
            model, table = random_pipelines.fitted(seed)
            with self.subTest(seed=seed, pandas=pd.__version__, types=dict(table.dtypes)):
                compiled += self.assert_equals_library(model, table, must_compile=False)
        self.assertGreater(compiled, 0.8 * len(SEEDS))

    def test_without_their_estimators(self):
        compiled = 0
        for seed in SEEDS:
            model, table = random_pipelines.fitted(seed)
            # A table would be one output for each column.
            preprocessor = model[:-1].set_output(transform="default")
            with self.subTest(seed=seed, pandas=pd.__version__, types=dict(table.dtypes)):
                compiled += self.assert_equals_library(preprocessor, table, must_compile=False, compares_python=False)
        self.assertGreater(compiled, 0.6 * len(SEEDS))


class OtherPandas(unittest.TestCase):
    def test_the_same_under_pandas_3(self):
        self.assertTrue(pd.__version__.startswith("2."), pd.__version__)
        folders = [os.environ["PANDAS_3"], os.environ["PYTHONPATH"], os.path.dirname(__file__)]
        variables = os.environ | {"PYTHONPATH": os.pathsep.join(folders)}
        script = "import pandas, unittest; assert pandas.__version__[0] == '3'; unittest.main(None)"
        command = [sys.executable, "-c", script, "test_training_types", "test_random_pipelines.Drawn", "test_client"]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)


if __name__ == "__main__":
    unittest.main()
