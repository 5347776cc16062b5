"""Trains small models with the installed release of a library, and records what that release predicts.

    python record.py xgboost|lightgbm

It writes a folder such as xgboost-3.4.1. Old releases need Python 3.8 with packages of their time, such as numpy 1.19,
pandas 1.2 and scikit-learn 0.24.
"""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pandas

RANDOM = numpy.random.RandomState(0)
CITIES = ["Bern", "Genf", "Zug", "Zürich"]
CODES = RANDOM.randint(0, 4, 300)
NUMBERS = pandas.DataFrame({"age": RANDOM.normal(size=300).round(2), "income": RANDOM.normal(size=300).round(2)})
SIGNAL = (NUMBERS.age + NUMBERS.income + 2 * (CODES % 2)).to_numpy()
NUMBERS.loc[::5, "income"] = numpy.nan
CLASSES = numpy.digitize(SIGNAL, [0, 2])
ROWS = 12


def with_cities(names: list[str]) -> Any:
    return NUMBERS.assign(city=pandas.Categorical.from_codes(CODES, names))


def xgboost_cases(xgboost: Any, release: tuple[int, ...]) -> Iterator[tuple[str, Any, Any, dict[str, Any]]]:
    """Yields the name of a file, its model, its rows and the expected outputs."""
    small = {"max_depth": 1, "n_jobs": 1, "tree_method": "hist"}
    ending = "ubj" if release >= (1, 6) else "json"

    # A forest of two trees for each class and iteration. Its validation labels are wrong, so that it stops at once.
    labels = numpy.array(["low", "medium", "top"])[CLASSES] if release < (1, 6) else CLASSES
    settings: dict[str, Any] = {}
    fitting: dict[str, Any] = {"eval_set": [(NUMBERS, labels[::-1])], "verbose": False}
    (settings if release >= (1, 6) else fitting)["early_stopping_rounds"] = 1
    model = xgboost.XGBClassifier(num_parallel_tree=2, subsample=0.7, learning_rate=1, **small, **settings)
    model.fit(NUMBERS, labels, **fitting)
    expected = {"output": model.predict_proba(NUMBERS), "label": model.predict(NUMBERS)}
    yield "classifier.json", model, NUMBERS, expected

    if release >= (1, 6):
        # Releases before 3.4 cannot store the name Zürich.
        table = with_cities(CITIES if release >= (3, 4) else [*CITIES[:3], "Zurich"])
        model = xgboost.XGBRegressor(n_estimators=2, enable_categorical=True, max_cat_to_onehot=1, **small)
        model.set_params(max_depth=2).fit(table, SIGNAL)
        yield f"categories.{ending}", model, table, {"output": model.predict(table)}

    if release >= (3, 2):
        # These quantiles are so close that they cross.
        model = xgboost.XGBRegressor(n_estimators=2, objective="reg:quantileerror", learning_rate=1, **small)
        model.set_params(quantile_alpha=numpy.array([0.4, 0.5, 0.6])).fit(NUMBERS, SIGNAL)
        yield "quantiles.json", model, NUMBERS, {"output": model.predict(NUMBERS)}


def lightgbm_cases(lightgbm: Any, release: tuple[int, ...]) -> Iterator[tuple[str, Any, Any, dict[str, Any]]]:
    table = with_cities(CITIES)
    settings = {"objective": "binary", "num_leaves": 4, "verbose": -1, "num_threads": 1, "min_data_per_group": 5}
    booster = lightgbm.train(settings, lightgbm.Dataset(table, SIGNAL > 1), 3)
    yield "categories.txt", booster, table, {"output": booster.predict(table)}

    if release < (2, 3):
        # The leaves of early forests hold probabilities, and those of later ones log-odds.
        settings.update(boosting="rf", bagging_freq=1, bagging_fraction=0.7, feature_fraction=0.7)
        booster = lightgbm.train(settings, lightgbm.Dataset(NUMBERS, SIGNAL > 1), 2)
        yield "forest.txt", booster, NUMBERS, {"output": booster.predict(NUMBERS)}


def main(name: str) -> None:
    library = importlib.import_module(name)
    folder = Path(__file__).parent / f"{name}-{library.__version__}"
    folder.mkdir(exist_ok=True)
    cases = {"xgboost": xgboost_cases, "lightgbm": lightgbm_cases}[name]
    recorded = {}
    release = tuple(int(part) for part in library.__version__.split(".")[:3])
    for file, model, table, expected in cases(library, release):
        model.save_model(str(folder / file))
        categories = {label: list(table[label].cat.categories) for label in table.select_dtypes("category")}
        recorded[file] = {
            "rows": json.loads(table[:ROWS].to_json(orient="records")),
            "categories": categories,
            **{output: values[:ROWS].tolist() for output, values in expected.items()},
        }
    (folder / "predictions.json").write_text(json.dumps(recorded, ensure_ascii=False) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1])
