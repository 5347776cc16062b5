"""A model that reorders its rows gives each row its own result, shows which row a result is for, or is refused."""

import unittest

import pytest
from fake_node import RunnerTest

TABLE = "sample = pd.DataFrame({'id': [1, 2, 3], 'amount': [10.0, 20.0, 30.0]})"
ONE_ROW = "sample = pd.DataFrame({'id': [1], 'amount': [0.0]})"
ROWS = {"id": [3, 1, 2], "amount": [900.0, 6.0, 70.0]}
OWN, SORTED = [450, 3, 35], [3, 35, 450]
BY_ID = "rows.sort_values('id').eval('score = amount / 2')"


def code(result, sample=TABLE):
    head = "import itertools, random\nimport pandas as pd\ncounter = itertools.count()"
    return {"model.py": f"{head}\n{sample}\ndef predict(rows):\n    return {result}\n"}


class RowOrder(RunnerTest):
    libraries = ("pandas",)

    def scores(self, result, sample=TABLE, **options):
        return self.load(code(result, sample), **options).predict(ROWS)["score"].tolist()

    def test_a_result_with_the_index_is_put_back_and_one_without_it_is_refused(self):
        self.assertEqual(self.scores(f"{BY_ID}[['score']]"), OWN)
        refusal = self.refusal(code(f"{BY_ID}[['score']].reset_index(drop=True)"))
        self.assertRegex(refusal, r"'score' in another order.*identifies each row.*`.sort_index\(\)`$")
        self.assertEqual(self.scores(f"{BY_ID}[['score']].sort_index()"), OWN)
        self.assertEqual(self.scores(f"{BY_ID}[['id', 'score']].reset_index(drop=True)"), SORTED)

    @pytest.mark.long
    def test_a_result_with_the_index_that_identifies_its_rows_must_choose_its_order(self):
        for result in (BY_ID, f"{BY_ID}[['id', 'score']].rename(columns={{'id': 'item'}})"):
            self.assertRegex(self.refusal(code(result)), r"`.loc\[rows.index\]`.*`.reset_index\(drop=True\)`$")
            self.assertEqual(self.scores(f"{result}.loc[rows.index]"), OWN)
            self.assertEqual(self.scores(f"{result}.reset_index(drop=True)"), SORTED)

    @pytest.mark.long
    def test_a_sample_of_one_row_and_a_dict_of_series_are_put_back(self):
        self.assertEqual(self.scores(f"{BY_ID}[['score']]", ONE_ROW), OWN)
        self.assertEqual(self.scores(BY_ID, f"{ONE_ROW}\nindependent_rows = True"), OWN)
        lookup = "pd.Series([7, 8, 9])[rows.id - 1]"
        for sample in (TABLE, ONE_ROW):
            answer = self.load(code(f"{{'score': {BY_ID}.score, 'level': {lookup}}}", sample)).predict(ROWS)
            self.assertEqual([answer["score"].tolist(), answer["level"].tolist()], [OWN, [9, 7, 8]])

    def test_a_sample_of_one_row_shows_a_lost_order(self):
        refusal = self.refusal(code(f"{{'score': {BY_ID}.score.to_numpy()}}", ONE_ROW))
        self.assertRegex(refusal, r"each other's results.*`.sort_index\(\)`$")
        self.assertEqual(self.scores(f"{{'score': {BY_ID}.score.sort_index().to_numpy()}}", ONE_ROW), OWN)

    @pytest.mark.long
    def test_rows_are_derived_from_each_form_of_one_row(self):
        for sample, result in [
            ("sample = pd.DataFrame({'x': [1.0], 's': ['a']})", "rows.sort_values('x')['x'].to_numpy() * 10"),
            ("sample = {'x': [1.0], 'y': [10.0]}", "sorted(rows['x'] * 10)"),
            ("sample = [[3, 4]]\nindependent_rows = True", "sorted(rows.sum(1), reverse=True)"),
            (ONE_ROW, f"{BY_ID}[['score']].reset_index(drop=True)"),
        ]:
            with self.subTest(result):
                self.assertIn("each other's results", self.refusal(code(result, sample)))

    @pytest.mark.long
    def test_rankers_and_models_that_fail_on_derived_rows_are_accepted_with_one_row(self):
        item = "sample = pd.DataFrame({'id': ['a'], 'amount': [3.0]})"
        ranked = "rows.eval('score = amount / 2').sort_values('score', ignore_index=True)[['id', 'score']]"
        for sample, result in [
            *((sample, f"{ranked}{end}") for sample in (ONE_ROW, item) for end in ("", ".add_prefix('best_')")),
            (item, f"{ranked}.to_dict('records')"),
            (ONE_ROW, "rows.amount.to_numpy().argsort()"),
            (ONE_ROW, "[{1: 0.5}[id] for id in rows.id]"),
            (ONE_ROW, "[0.5] if len(rows) == 1 else __import__('sys').exit(1)"),
        ]:
            with self.subTest(result, sample=sample):
                self.assertEqual(self.load(code(result, sample)).faults, "")

    @pytest.mark.long
    def test_a_stored_version_and_a_model_without_probes_get_only_their_sample(self):
        stored = {"registered": {"inputs": [], "outputs": []}}
        for sample, version in [(ONE_ROW, stored), (f"{ONE_ROW}\nhealth_probes = False", {})]:
            self.assertEqual(self.scores("{'score': [next(counter)] * len(rows)}", sample, version=version), [2] * 3)

    @pytest.mark.long
    def test_each_way_to_lose_the_order_is_refused(self):
        ties = "sample = pd.DataFrame({'id': [1, 1, 2], 'amount': [10.0, 20.0, 30.0]})"
        for sample, result in [
            ("sample = [1.0, 3.0, 2.0]\nhealth_probes = False", "sorted(2 * x for x in rows)"),
            ("sample = [1, 2, 3, 4]", "[x == 2 for x in sorted(rows)]"),
            (ties, f"{BY_ID}.score.to_numpy()"),
            (ties, f"{BY_ID}[['id', 'score']].reset_index(drop=True)"),
            (TABLE, f"rows.assign(score={BY_ID}.score.to_numpy())"),
            (TABLE, f"{{'score': {BY_ID}.score, 'high': {BY_ID}.score.to_numpy() > 12}}"),
        ]:
            with self.subTest(result):
                self.assertIn("each other's results", self.refusal(code(result, sample)))

    @pytest.mark.long
    def test_results_that_depend_on_no_row_or_name_their_rows_are_accepted(self):
        dates = "pd.to_datetime(['2024-01-02', '2024-01-01'] * 2)"
        stores = f"sample = pd.DataFrame({{'store': list('aabb'), 'ds': {dates}}})"
        for sample, result in [
            (TABLE, "{'position': list(range(len(rows))), 'constant': [0] * len(rows)}"),
            (TABLE, "[next(counter) % 3 for _ in rows.id]"),
            (TABLE, "random.sample(range(100, 103), len(rows))"),
            (TABLE, "rows.amount.cumsum()"),
            ("sample = pd.DataFrame({'amount': [1.0, 2.0, 1.0]})", "rows.amount.cumsum()"),
            (stores, "rows.sort_values(['ds', 'store'], ignore_index=True).assign(yhat=lambda it: it.ds.dt.day)"),
        ]:
            with self.subTest(result):
                self.assertEqual(self.load(code(result, sample)).faults, "")

    @pytest.mark.long
    def test_a_stored_version_is_corrected_or_keeps_its_order_and_has_a_fault(self):
        for result, expected in [
            (f"{BY_ID}[['score']]", OWN),
            (BY_ID, SORTED),
            (f"{BY_ID}[['score']].reset_index(drop=True)", SORTED),
        ]:
            with self.subTest(result):
                model = self.load(code(result), version={"registered": {"inputs": [], "outputs": []}})
                self.assertEqual(model.predict(ROWS)["score"].tolist(), expected)
                self.assertEqual(bool(model.description["correction"]), expected == OWN)
                self.assertEqual("another order" in model.faults, expected == SORTED)


if __name__ == "__main__":
    unittest.main()
