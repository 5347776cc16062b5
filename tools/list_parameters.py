"""Adds the parameters of the installed libraries to the list of those that the exporter knows, and prints the new ones.

A model with an unknown parameter stays in Python. Before you commit the list, check for each printed name that it only
affects the training, or that the exporter follows it. If neither holds, add it to `NOT_FOLLOWED`.
"""

import importlib
import inspect
import json
import pkgutil
import sys
from pathlib import Path

from sklearn.base import BaseEstimator

LIST = Path(__file__).resolve().parents[1] / "libs/engine/python/starling_runner/compiler/known_parameters.json"
PACKAGES = ("sklearn", "category_encoders", "feature_engine")
TREES = ("DecisionTree", "ExtraTree", "RandomForest", "ExtraTrees", "GradientBoosting")
NOT_FOLLOWED = {
    f"sklearn.{name}{task}": {"categorical_features"} for name in TREES for task in ("Classifier", "Regressor")
}


def estimators_of(package: str) -> dict[str, type]:
    """The public classes of a package and of its public modules."""
    modules = [importlib.import_module(package)]
    for found in pkgutil.walk_packages(modules[0].__path__, f"{package}."):
        if not any(word in found.name for word in ("._", "test", "externals")):
            modules.append(importlib.import_module(found.name))
    members = (member for module in modules for member in vars(module).values() if isinstance(member, type))
    return {
        f"{package}.{kind.__name__}": kind
        for kind in members
        if issubclass(kind, BaseEstimator)
        and kind.__name__[0] != "_"
        and kind.__module__.startswith(package)
        and not inspect.isabstract(kind)
    }


def main() -> None:
    known = {name: set(listed.split()) for name, listed in json.loads(LIST.read_text()).items()}
    for package in sys.argv[1:] or PACKAGES:
        for name, kind in estimators_of(package).items():
            parameters = set(inspect.signature(kind).parameters) - NOT_FOLLOWED.get(name, set())
            if added := parameters - known.setdefault(name, set()):
                print(name, *sorted(added))
                known[name] |= added
    LIST.write_text(json.dumps({name: " ".join(sorted(known[name])) for name in sorted(known)}, indent=0) + "\n")


if __name__ == "__main__":
    main()
