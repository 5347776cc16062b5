"""Passes request parameters to the `predict` of a model.py."""

import copy
import inspect
import json
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ..errors import WrongInput
from ..loaded import Loaded

KINDS = {
    bool: "true or false",
    int: "an integer",
    float: "a number",
    str: "a string",
    list: "a list",
    dict: "an object",
}


def with_parameters(loaded: Loaded, declared: Any) -> Loaded:
    """`declared` is the global `params`, which has the names, types and defaults. It counts only if `predict` has an
    argument of that name. Without it, all parameters pass through as they are."""
    argument = params_argument(loaded.predict)
    if argument is None or not isinstance(declared, dict | None):
        return loaded
    is_required = argument.default is argument.empty
    if not is_required and not isinstance(argument.default, dict | None):
        return loaded
    defaults = (argument.default if isinstance(argument.default, dict) else {}) | (declared or {})
    names = [name for name, default in (declared or {}).items() if isinstance(name, str) and can_be_sent(default)]

    def predict(rows: Any, given: dict[str, Any] | None = None) -> Any:
        if not given and declared is None and not is_required:
            return loaded.predict(rows)
        # The model may change the values that it gets.
        params = {name: copy.deepcopy(value) if name in names else value for name, value in defaults.items()}
        for name, value in (given or {}).items():
            params[name] = value if declared is None else converted(name, value, declared[name])
        return loaded.predict(rows, params=params)

    texts = [name for name, default in defaults.items() if isinstance(name, str) and isinstance(default, str)]
    return replace(
        loaded, predict=predict, parameters=names, text_parameters=texts, takes_any_parameter=declared is None
    )


def params_argument(predict: Callable[..., Any]) -> inspect.Parameter | None:
    try:
        _, *others = inspect.signature(predict).parameters.values()
    except (TypeError, ValueError):
        return None
    by_name = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    return next((one for one in others if one.name == "params" and one.kind in by_name), None)


def kind_of(default: Any) -> type | None:
    return next((kind for kind in KINDS if isinstance(default, kind)), list if isinstance(default, tuple) else None)


def can_be_sent(default: Any) -> bool:
    return default is None or kind_of(default) is not None


def converted(name: str, value: Any, default: Any) -> Any:
    """Accepts a conversion that loses nothing and has one meaning. A list or an object comes as JSON text."""
    kind = kind_of(default)
    if kind is None:
        return value
    if kind is str and not isinstance(value, float):
        return value if isinstance(value, str) else json.dumps(value)
    try:
        read = json.loads(value) if isinstance(value, str) else value
        is_number = kind in (bool, int, float) and isinstance(read, int | float)
        if is_number and (kind is float or kind(read) == read) or kind in (list, dict) and isinstance(read, kind):
            return kind(read)
    except (ValueError, OverflowError, RecursionError):
        pass
    advice = "; put it in quotes" if kind is str else ""
    raise WrongInput(f"parameter '{name}' must be {KINDS[kind]}, like its default in model.py{advice}")
