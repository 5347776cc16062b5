"""The client refuses an object that would predict differently on a node, or that would upload its training table."""

import ast
import functools
import importlib
import pickle
import re
import sys
import types
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as formulas
from starling_client import InvalidRequest, saving, stats_results
from starling_client.binary import Binary
from starling_client.project_files import ProjectFiles

from node import BINARY

PROGRAM = Binary(BINARY, None, {})
SAMPLE = pd.DataFrame({"x": [0.1, 0.9], "country": ["de", "de"]})


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A function that writes files, and returns the module `shop`."""

    def imported(files):
        for name, text in files.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text)
        importlib.invalidate_caches()
        return importlib.import_module("shop")

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield imported
    sys.modules.pop("shop", None)


@pytest.fixture
def save(tmp_path_factory):
    """A function that returns the names of the files that a push would upload."""

    def saved(model, code=None):
        folder = tmp_path_factory.mktemp("model")
        saving.save(model, SAMPLE, folder, [], code, PROGRAM)
        return {str(file.relative_to(folder)) for file in folder.rglob("*")}

    return saved


SETTINGS = """
import time
THRESHOLD, RARE_FACTOR, OVERRIDES, EPOCHS, STARTED_AT = 0.5, 1, {}, 10, time.time()
calls, rates, seen, rare_rate, rare_cache, errors = 0, None, {}, None, {}, []

def configure(threshold):
    global THRESHOLD
    THRESHOLD = threshold

def train():
    return EPOCHS

def remember(cache, key):
    cache[key] = STARTED_AT

def rare(x):
    global rare_rate
    rare_rate = rare_rate or 2
    rare_cache[str(x)] = x
    errors.append(x)
    return x * RARE_FACTOR

def predict(rows):
    global calls, rates
    calls += 1
    rates = rates or [1]
    remember(seen, str(len(rows)))
    return [rare(x) if x > 5 else float(x > OVERRIDES.get("de", THRESHOLD)) for x in rows.x]
"""


@pytest.mark.long
def test_changed_settings_are_refused_until_the_file_has_them(project, save):
    shop = project({"shop.py": SETTINGS})
    shop.configure(0.8)
    shop.RARE_FACTOR, shop.OVERRIDES["fr"] = 2, 0.7
    names = "`shop.THRESHOLD`, `shop.RARE_FACTOR`, `shop.OVERRIDES`"
    with pytest.raises(InvalidRequest, match=rf"of {names} .*shop\.py.*`importlib.reload\(shop\)`$"):
        save(shop.predict)
    project({"shop.py": SETTINGS.replace("0.5, 1, {}", "0.8, 2, {'fr': 0.7}")})
    save(importlib.reload(shop).predict)


@pytest.mark.long
@pytest.mark.filterwarnings("error::UserWarning")
def test_caches_counters_lazy_globals_and_settings_of_the_training_are_accepted(project, save):
    shop = project({"shop.py": SETTINGS})
    shop.predict(pd.DataFrame({"x": [9.0]}))
    shop.EPOCHS = 3
    save(shop.predict)


NESTED_SETTINGS = """
import dataclasses, types
import numpy as np

class Config:
    LIMIT, EPOCHS = 5, 10

@dataclasses.dataclass
class State:
    factor: float = 1
    rare_rate: float | None = None

state, options, WEIGHTS, BLOCKED = State(), types.SimpleNamespace(offset=0), np.ones(2), {"xx", "yy"}

def rare(x):
    state.rare_rate = state.rare_rate or 2
    return x * state.factor * WEIGHTS[0] + options.offset + len(BLOCKED)

def predict(rows):
    return [rare(x) if x > Config.LIMIT else x for x in rows.x]
"""


@pytest.mark.long
def test_changed_attributes_arrays_and_sets_are_refused(project, save):
    shop = project({"shop.py": NESTED_SETTINGS})
    shop.rare(9)
    shop.Config.EPOCHS = 3
    save(shop.predict)
    shop.Config.LIMIT, shop.state.factor, shop.options.offset, shop.WEIGHTS[0] = 6, 2, 1, 3
    shop.BLOCKED.add("zz")
    with pytest.raises(InvalidRequest) as raised:
        save(shop.predict)
    names = {"Config.LIMIT", "state.factor", "options.offset", "WEIGHTS", "BLOCKED"}
    assert set(re.findall(r"`shop\.([\w.]+)`", str(raised.value))) == names


def package_files(opened, others, source):
    """The files that are sent of a package with this source, whose prediction has opened one file."""
    for name in ("__init__.py", opened, *others):
        Path("shop", name).parent.mkdir(parents=True, exist_ok=True)
        Path("shop", name).write_text(source)
    needs = {"places": {}, "read": [], "opened": [Path("shop", opened).absolute()]}
    return lambda code=None: set(map(str, ProjectFiles(needs, [Path("shop").absolute()], code, PROGRAM).sent))


@pytest.mark.parametrize(
    ("opened", "other", "source"),
    [
        ("de.json", "fr.json", "open(f'{country}.json')"),
        ("default.json", "fr.json", "open('%s.json' % country if country else 'default.json')"),
        ("de.json", "fr.json", "open('de.json' if is_german else 'fr.json')"),
        ("de.json", "fr.json", "open(name_from_the_notebook)"),
        ("de/rates.json", "fr/rates.json", "open(folder / country / 'rates.json')"),
    ],
)
def test_a_file_like_an_opened_one_is_refused_until_it_is_named_or_ignored(project, opened, other, source):
    sent = package_files(opened, [other], source)
    with pytest.raises(InvalidRequest, match=f"did not open shop/{other}") as raised:
        sent()
    code, ignore_file, lines = re.search(r"(?s)code=(\[.*\]).* to (\S+):\n(.*)", str(raised.value)).groups()
    assert sent(ast.literal_eval(code)) == {"shop/__init__.py", f"shop/{opened}", f"shop/{other}"}
    Path(ignore_file).write_text(lines)
    assert sent() == {"shop/__init__.py", f"shop/{opened}"}


def test_the_advice_for_a_similar_file_names_what_else_it_would_upload(project):
    sent = package_files("de.json", ["fr.json", "customers.csv"], "open(f'{country}.json')")
    with pytest.raises(InvalidRequest, match=r"also uploads shop/customers\.csv, unless you list that in \.starling"):
        sent()


def test_a_file_that_the_code_cannot_name_is_only_left_out(project):
    sent = package_files("config.json", ["metrics.json", "tests/case.json"], "open('config.json'); response.json()")
    with pytest.warns(UserWarning, match="did not open shop/metrics.json, shop/tests/case.json"):
        assert sent() == {"shop/__init__.py", "shop/config.json"}


TRAIN = pd.DataFrame({"x": range(5000), "email": [f"p{number}@example.com" for number in range(5000)]})


@pytest.fixture
def pickled(tmp_path):
    def written(model, *tables):
        saving.write_pickle(model, tmp_path / "model.pkl", "the model", tables)
        return (tmp_path / "model.pkl").read_bytes()

    return written


@pytest.mark.parametrize(
    "train", [TRAIN, TRAIN.email, pa.table(TRAIN), {"splits": [TRAIN]}], ids=["frame", "column", "arrow", "nested"]
)
def test_a_function_that_uses_a_large_table_is_refused(pickled, train):
    for model in (lambda rows: len(train), lambda rows, train=train: rows, functools.partial(print, train=train)):
        with pytest.raises(InvalidRequest, match=r"uses `train`, .* 5000 rows.*`tables=\[\.\.\.\]`"):
            pickled(model, TRAIN.copy())


@pytest.mark.filterwarnings("error::UserWarning")
def test_both_remedies_for_a_large_table_work(pickled):
    mean = TRAIN["x"].mean()
    assert b"example.com" not in pickled(lambda rows: rows.x - mean)
    splits = {"train": TRAIN}
    for named in (TRAIN, splits):
        assert b"p4999@example.com" in pickled(lambda rows: rows.merge(splits["train"]), named)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_small_tables_arrays_mappings_and_the_tables_of_an_estimator_are_accepted(pickled):
    estimator = types.SimpleNamespace(history=TRAIN)
    for data in (TRAIN[:500], TRAIN.to_numpy(), TRAIN.groupby("email").x.mean(), estimator):
        pickled(lambda rows, data=data: rows)


@pytest.mark.parametrize("name", ["train.pkl", "train.pkl.gz", "train.pkl.bz2", "train.pkl.xz"])
def test_a_pickled_table_is_not_taken_for_a_saved_model(project, name):
    pd.to_pickle(types.SimpleNamespace(history=TRAIN), "fitted.pkl")
    needs = {"places": {}, "read": [name, "fitted.pkl"], "opened": []}
    for table in (TRAIN, TRAIN.email):
        pd.to_pickle(table, name)
        files = ProjectFiles(needs, [], None, PROGRAM)
        assert list(files.sent) == [Path("fitted.pkl")]
        assert f"reads {name}, which the push leaves out" in files.advice()
    assert Path(name) in ProjectFiles(needs, [], [name], PROGRAM).sent


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["ols", "glm", "mixedlm"])
def test_a_formula_is_uploaded_without_the_columns_that_it_does_not_name(pickled, kind):
    train = TRAIN[:200].assign(**{"y": TRAIN.x % 7, "shop": TRAIN.x % 3, "e": TRAIN.x % 2, "emails sent": TRAIN.x % 5})
    options = {"groups": "shop"} if kind == "mixedlm" else {}
    fitted = getattr(formulas, kind)("y ~ center(x) + C(e) + Q('emails sent')", train, **options).fit()
    written = pickled(fitted)
    assert b"example.com" not in written
    assert "email" in fitted.model.data.frame
    assert list(pickle.loads(written).predict(train[:5])) == pytest.approx(list(fitted.predict(train[:5])))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["ols", "glm", "logit", "mixedlm"])
def test_a_formula_is_uploaded_without_its_rows(pickled, kind):
    random = np.random.default_rng(0)
    train = pd.DataFrame(random.random((300, 2)), TRAIN.email[:300], ["income", "age"])
    train = train.assign(
        y=random.integers(0, 2, 300), plan=random.choice(["a", "b", "c"], 300), shop=np.arange(300) % 4
    )
    train.iloc[7, 0] = np.nan
    options = {"groups": "shop", "missing": "drop"} if kind == "mixedlm" else {}
    fitted = getattr(formulas, kind)("y ~ np.log(income) * plan + standardize(age) + C(shop)", train, **options).fit()
    written = pickled(fitted)
    incomes = train.income.dropna().sort_values()[1:-1]
    assert not any(value.tobytes() in written for value in np.concatenate([incomes, np.log(incomes)]))
    assert b"example.com" not in written
    loaded = pickle.loads(written)
    assert loaded.model.data.frame.age.nunique() == 2
    np.testing.assert_allclose(loaded.predict(train), fitted.predict(train))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "terms",
    [
        "bs(x, df=5) * plan",
        "0 + bs(np.log(x), 3, None, 2, True) + plan:z",
        "cr(x, df=4, constraints='center') + cc(z, df=3, constraints='center')",
        "te(cr(x, df=3), cc(z, df=3), constraints='center')",
        "I(center(x) ** 2) + scale(z, ddof=1):plan + standardize(x, center=False)",
        "bs(center(Q('x')), df=4) + C(plan, Treatment('b'))",
    ],
)
def test_a_formula_that_learns_from_columns_is_uploaded_without_their_values(pickled, terms):
    random = np.random.default_rng(0)
    train = pd.DataFrame(random.random((300, 3)), columns=["x", "z", "y"]).assign(plan=["a", "b", "c"] * 100)
    fitted = formulas.ols(f"y ~ {terms}", train).fit()
    written = pickled(fitted)
    assert not any(value.tobytes() in written for value in np.sort(train[["x", "z", "y"]], axis=0)[1:-1].flat)
    np.testing.assert_allclose(pickle.loads(written).predict(train[:9]), fitted.predict(train[:9]))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["OLS", "GLM", "Logit", "MNLogit", "ZeroInflatedPoisson"])
def test_results_of_arrays_are_uploaded_without_their_rows(pickled, kind):
    random = np.random.default_rng(0)
    rows, targets = sm.add_constant(random.random((12_000, 2))), random.integers(0, 2, 12_000)
    fitted = getattr(sm, kind)(targets, rows).fit()
    written = pickled(fitted)
    assert len(written) < len(targets)
    assert fitted.model.exog.shape == rows.shape
    np.testing.assert_array_equal(pickle.loads(written).predict(rows), fitted.predict(rows))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_results_whose_rows_cannot_be_removed_are_refused_unless_they_are_listed(pickled):
    def name(x):
        return (x // 100).astype(str)

    # The categories are computed, so the extremes of the column do not have them all.
    fitted = formulas.ols("y ~ name(x)", TRAIN.assign(y=TRAIN.x % 7)).fit()
    with pytest.raises(InvalidRequest, match="training rows.*`tables="):
        pickled(fitted)
    assert len(pickle.loads(pickled(fitted, fitted)).model.exog) == len(TRAIN)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_results_inside_of_an_object_are_refused_with_their_rows(pickled):
    fitted = sm.OLS(np.sin(np.arange(300)), np.arange(300.0)).fit()
    with pytest.raises(InvalidRequest, match="without_rows.*`tables="):
        pickled(lambda rows: fitted.predict(rows))
    reduced = stats_results.without_rows(fitted)
    assert len(pickled(lambda rows: reduced.predict(rows))) < len(pickled(lambda rows: fitted.predict(rows), fitted))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["regularized", "after remove_data"])
def test_results_that_statsmodels_cannot_reduce_are_uploaded_without_their_rows(pickled, kind):
    train = pd.DataFrame(np.random.default_rng(0).random((300, 2)), columns=["x", "y"])
    model = formulas.ols("y ~ x", train)
    fitted = model.fit_regularized(alpha=0.01) if kind == "regularized" else model.fit()
    if kind == "after remove_data":
        fitted.remove_data()
    written = pickled(fitted)
    assert not any(value.tobytes() in written for value in np.sort(train, axis=0)[1:-1].flat)
    np.testing.assert_allclose(pickle.loads(written).predict(train), fitted.predict(train))


@pytest.mark.long
def test_a_formula_that_calls_numpy_is_saved(save):
    fitted = formulas.ols("y ~ np.log(x)", pd.DataFrame({"x": [1.0, 2, 3], "y": [1.0, 3, 4]})).fit()
    assert "model.pkl" in save(fitted)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_a_time_series_keeps_its_data(pickled):
    series, rows = np.sin(np.arange(50)), np.arange(50.0)[:, None]
    fitted = sm.tsa.AutoReg(series, 1, exog=rows).fit()
    loaded = pickle.loads(pickled(fitted))
    np.testing.assert_array_equal(loaded.forecast(2, rows[:2]), fitted.forecast(2, rows[:2]))
