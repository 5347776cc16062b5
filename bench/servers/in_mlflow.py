"""The loader module of the MLflow model. The model has no signature, whose enforcement would cost time."""

from pathlib import Path
from types import SimpleNamespace

import scoring


def _load_pyfunc(_path: str) -> SimpleNamespace:
    return SimpleNamespace(predict=scoring.load(Path.cwd()))
