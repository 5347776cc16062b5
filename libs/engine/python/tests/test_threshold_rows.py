"""The test rows for histogram boosting behind a logarithm. scikit-learn's own predictions show which are needed."""

import itertools
import types
import unittest
from unittest import mock

import fake_node  # noqa: F401 - it extends the path
import numpy as np
import pandas as pd
from sklearn.ensemble import HistGradientBoostingRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from starling_runner.compiler import export, threshold_rows
from starling_runner.compiler.inputs import Inputs
from starling_runner.compiler.own_code import OwnCode
from starling_runner.compiler.rows import Rows
from starling_runner.loaded import Call
from starling_runner.serving.columns import Table
from test_tracer import TracerTest


class Thresholds(TracerTest):
    def test_the_rows_have_each_price_whose_logarithm_crosses_a_threshold(self):
        """The engine's `math` is simulated, because numpy agrees with the real one on many processors."""
        amounts = ["X.amount", "X.amount.fillna(0).clip(lower=0)", "X.amount / 100 + 2", "900 - X.amount"]
        for seed, (amount, name) in enumerate(itertools.product(amounts, ["log1p", "log10"])):
            random = np.random.default_rng(seed)
            rows = pd.DataFrame({"plan": "pro", "amount": np.ceil(random.lognormal(4, 0.6, 9000)).clip(1, 800) - 0.01})
            module = self.with_body(f"return model.predict(np.column_stack([np.{name}({amount})]))")
            operand = eval(amount, {"X": rows}).to_numpy()[:, None]
            exact = getattr(np, name)
            module.model = make_pipeline(
                *[StandardScaler()] * (seed // 2 % 2), HistGradientBoostingRegressor(max_iter=5, early_stopping=False)
            ).fit(exact(operand), rows.amount.rank())

            def rounded_up(number, exact=exact, chosen=operand[:12]):
                return np.where(np.isin(number, chosen), np.nextafter(exact(number), np.inf), exact(number))

            differs = module.model.predict(rounded_up(operand)) != module.features(rows)
            form = Table.of(rows[:3])
            runs = types.SimpleNamespace(form=form, sample=form.parts(rows[:3]), nested=(), unregistered=set())
            runs.outputs = [{"name": "output", "datatype": "FP64", "shape": [-1]}]
            inputs = Inputs(runs, Call(module.features), OwnCode(runs, export.export_estimator))
            # The test runner may have threads or signal handlers.
            inputs.own_code.obstacle = None
            inputs.tracer().function(module.features, Rows.of(inputs))
            with mock.patch.object(threshold_rows, "math", types.SimpleNamespace(**{name: rounded_up})):
                tensors = threshold_rows.threshold_rows(inputs, runs.sample)
            with self.subTest(amount, name=name):
                self.assertTrue(differs.any())
                self.assertEqual(set(tensors[0]), {b"pro"})
                self.assertEqual(set(tensors[1]), set(rows.amount[differs]))
                self.assertTrue(inputs.has_ties)


if __name__ == "__main__":
    unittest.main()
