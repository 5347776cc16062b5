"""Makes one pipeline of estimators that were saved separately, in the order that the user has stated."""

import contextlib
import functools
import itertools
import re
import shlex
from collections.abc import Callable, Sequence
from typing import Any

from ..errors import NotServable
from ..loaded import STEPS_SINCE, Version
from . import encoders, estimators, matrix_forms
from .features import LISTED_MAX, listed, same_name
from .independence import package_of

# The libraries make up such names for the columns of a matrix.
MADE_UP_NAME = re.compile(r"(x|f|Column_)?\d+")
OF_LABELS = ("LabelEncoder", "LabelBinarizer", "MultiLabelBinarizer")
ONLY_DENSE = (
    "GaussianNB",
    "HistGradientBoostingClassifier",
    "HistGradientBoostingRegressor",
    "LinearDiscriminantAnalysis",
)
USE_CODE = "combine them in a model.py"


def assembled(steps: Sequence[dict[str, Any]], version: Version) -> Any:
    """Each step has a `file`, and a `key` that may be None. One without a file is `dense` or `sparse`."""
    version.require_level(STEPS_SINCE, "a model with `steps`")
    read = functools.cache(estimators.read_object)
    named = [estimator_in(read(step["file"]), step["file"], step["key"]) for step in steps if step["file"]]
    if not (steps[0]["file"] and steps[-1]["file"]) or any(
        not (a["file"] or b["file"]) for a, b in itertools.pairwise(steps)
    ):
        raise NotServable("`dense` and `sparse` must each stand between two saved steps")
    forms = [None, *(None if a["file"] else a["key"] for a, b in itertools.pairwise(steps) if b["file"])]
    for name, step in named:
        if type(step).__name__ in OF_LABELS:
            raise NotServable(
                f"the step '{name}' is a {type(step).__name__}, which converts labels or a single column, and not rows; "
                f"leave it out, or {USE_CODE}"
            )
    if len(named) == 1:
        return named[0][1]
    for name, step in named[:-1]:
        if not hasattr(step, "transform"):
            raise NotServable(
                f"the step '{name}' has no `transform`, so it can only be the last; name the steps in the order in "
                "which they run"
            )
    for name, step in named:
        if not hasattr(step, "fit"):
            raise NotServable(f"the step '{name}' is a {type(step).__name__}, which no pipeline can hold; {USE_CODE}")
    for before, after in itertools.pairwise(named):
        connect(*before, *after)
    from sklearn.pipeline import Pipeline
    from sklearn.preprocessing import FunctionTransformer

    pipeline: list[tuple[str, Any]] = []
    for (name, step), form in zip(named, forms, strict=True):
        function = matrix_forms.BY_NAME[form] if form else form_for(step, [earlier for _, earlier in pipeline])
        if function:
            pipeline.append((f"before {name}", FunctionTransformer(function)))
        pipeline.append((name, step))
    return Pipeline(pipeline)


def form_for(step: Any, earlier: list[Any]) -> Callable[[Any], Any] | None:
    """The function before a step for which the user has stated no form."""
    flags = ("sparse", "sparse_output", "sparse_output_")
    if not any(
        encoders.reads_texts(part) or any(getattr(part, flag, False) is True for flag in flags)
        for part in encoders.objects_within(earlier)
    ):
        return None
    if any(package_of(type(part)) == "xgboost" for part in encoders.objects_within(step)):
        return matrix_forms.undeclared
    first = encoders.first_step(estimators.best_of_search(step))
    # A support vector machine notes the form in which it was trained.
    takes_dense = getattr(first, "_sparse", True) is False or type(first).__name__ in ONLY_DENSE
    return matrix_forms.dense if takes_dense else None


def estimator_in(saved: Any, file: str, key: str | None) -> tuple[str, Any]:
    """Also returns the name of the step."""
    if key is None:
        refuse_collection(saved, file)
        return file, saved
    entries = entries_of(saved)
    if key not in entries:
        known = f"it has the estimators {listed(list(map(repr, candidates(saved))))}" if candidates(saved) else None
        raise NotServable(f"{file} has no entry '{key}'; {known or f'it holds a {type(saved).__name__}'}")
    if key not in candidates(saved):
        raise NotServable(f"the step '{file}#{key}' is a {type(entries[key]).__name__}, and no estimator")
    return f"{file}#{key}", entries[key]


def entries_of(saved: Any) -> dict[str, Any]:
    if isinstance(saved, dict):
        return {str(key): value for key, value in saved.items()}
    return {str(place): value for place, value in enumerate(saved)} if isinstance(saved, (list, tuple)) else {}


def is_estimator(value: Any) -> bool:
    """A table of pandas has a `transform` too."""
    return any(hasattr(value, method) for method in estimators.METHODS) and not hasattr(value, "iloc")


def candidates(saved: Any) -> list[str]:
    return [key for key, value in entries_of(saved).items() if is_estimator(value)]


def refuse_collection(saved: Any, file: str) -> None:
    """`file` is empty for the only pickle of a model."""
    if is_estimator(saved) or not (keys := candidates(saved)[:LISTED_MAX]):
        return
    option = shlex.quote(",".join(f"{file}#{key}" for key in keys))
    raise NotServable(
        f"{file or 'it'} holds a {type(saved).__name__} of estimators; name those that predict, in the order in which "
        f"they run, such as by `--steps {option}`, which only lists them as they were saved"
    )


def connect(name: str, step: Any, next_name: str, next_step: Any) -> None:
    """Refuses neighbours that do not fit each other. A step that was trained with the names of its columns gets them."""
    given, taken = names_out(step), estimators.feature_names(next_step, estimators.best_of_search(next_step))
    if encoders.reads_texts(encoders.first_step(next_step)) or not given or not taken:
        return
    if len(given) != len(taken):
        raise NotServable(
            f"the step '{name}' gives {len(given)} features, and '{next_name}' takes {len(taken)}; check their order. "
            f"If a step is for only some of the columns, {USE_CODE}"
        )
    if not all(taken) or any(all(MADE_UP_NAME.fullmatch(str(one)) for one in names) for names in (given, taken)):
        return
    for place, (ours, theirs) in enumerate(zip(given, taken, strict=True), start=1):
        # A ColumnTransformer puts the name of a branch before that of a column.
        if same_name(theirs) not in (same_name(ours), same_name(ours).partition("__")[2]):
            raise NotServable(
                f"feature {place} of the step '{name}' is '{ours}', and '{next_name}' takes '{theirs}' there; check "
                f"that they were trained together. If the columns were renamed or reordered between them, {USE_CODE}"
            )
    if given == list(taken) and not gives_sparse(step):
        with contextlib.suppress(AttributeError, ValueError):
            step.set_output(transform="pandas")


def names_out(step: Any) -> list[str]:
    """Empty if the step does not tell."""
    try:
        return [str(name) for name in step.get_feature_names_out()]
    except (AttributeError, TypeError, ValueError):
        return []


def gives_sparse(step: Any) -> bool:
    """Whether any part of it does. Such a part cannot give a table."""
    return any(getattr(part, "sparse_output", False) is True for part in encoders.objects_within(step))
