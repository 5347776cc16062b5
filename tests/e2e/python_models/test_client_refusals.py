"""The client refuses an object that would predict differently on a node, or that would upload its training table."""

import importlib
import sys
from pathlib import Path

import pandas as pd
import pytest
from starling_client import InvalidRequest, saving
from starling_client.binary import Binary

from node import BINARY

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
        saving.save(model, SAMPLE, folder, [], code, Binary(BINARY, None, {}))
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
