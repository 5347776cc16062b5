"""Checks that neighbouring steps fit each other, and finds the form of matrix that each must get."""

import contextlib
import re
import shlex
import warnings
from collections.abc import Sequence
from typing import Any

import numpy

from ..errors import NotServable
from ..loaded import Version
from . import encoders, estimators, matrix_forms
from .features import same_name
from .independence import package_of

# The libraries make up such names for the columns of a matrix.
MADE_UP_NAME = re.compile(r"(x|f|Column_)?\d+")
USE_CODE = "combine them in a model.py"
SPARSE_FLAGS = ("sparse", "sparse_output", "sparse_output_")


def names_in(step: Any) -> list[str | None]:
    return estimators.feature_names(step, estimators.best_of_search(step))


def names_out(step: Any) -> list[str]:
    """Empty if the step does not tell."""
    try:
        return [str(name) for name in step.get_feature_names_out()]
    except (AttributeError, TypeError, ValueError):
        return []


def has_own_names(names: Sequence[str | None]) -> bool:
    return all(names) and not all(MADE_UP_NAME.fullmatch(str(name)) for name in names)


def connect(name: str, step: Any, next_name: str, next_step: Any) -> None:
    """Refuses neighbours that do not fit each other. A step that was trained with the names of its columns gets them."""
    given, taken = names_out(step), names_in(next_step)
    if encoders.reads_texts(encoders.first_step(next_step)) or not given or not taken:
        return
    if len(given) != len(taken):
        read = names_in(step)
        example = shlex.quote(f"{name}@{'+'.join(map(str, read)) if has_own_names(read) else 'A+B'}")
        raise NotServable(
            f"the step '{name}' gives {len(given)} features, and '{next_name}' takes {len(taken)}; check their order. "
            f"If a step is for only some of the columns, name them, as in `{example}`"
        )
    if not has_own_names(given) or not has_own_names(taken):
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


def gives_sparse(step: Any) -> bool:
    """Whether any part of it does. Such a part cannot give a table."""
    return any(getattr(part, "sparse_output", False) is True for part in encoders.objects_within(step))


def may_be_sparse(earlier: Sequence[Any]) -> bool:
    return any(
        encoders.reads_texts(part) or any(getattr(part, flag, False) is True for flag in SPARSE_FLAGS)
        for part in encoders.objects_within(list(earlier))
    )


def form_for(step: Any) -> tuple[Any, bool]:
    """The function before a step that may get a sparse matrix, and for which the user has stated no form. Also says
    whether the step would take that matrix, and give other values for it."""
    if any(package_of(type(part)) == "xgboost" for part in encoders.objects_within(step)):
        return matrix_forms.undeclared, False
    from scipy.sparse import csr_matrix

    random = numpy.random.default_rng(0)
    shape = (4, len(names_in(step)))
    if not shape[1]:
        return None, False
    matrix = random.random(shape) * (random.random(shape) < 0.5)
    matrix[0] = 0
    of_dense, of_sparse = (result_for(step, form) for form in (matrix, csr_matrix(matrix)))
    if isinstance(of_sparse, type) or isinstance(of_dense, type):
        # An encoder refuses the made-up values in both forms, but for different reasons.
        return (matrix_forms.dense if isinstance(of_sparse, type) and of_dense is not of_sparse else None), False
    is_numeric = of_dense.dtype.kind == "f"
    is_same = numpy.allclose(of_dense, of_sparse, 1e-4, 1e-6, True) if is_numeric else (of_dense == of_sparse).all()
    return (None if is_same else matrix_forms.dense), not is_same


def result_for(step: Any, matrix: Any) -> Any:
    """The class of the error, if the step refuses the matrix."""
    methods = ("transform", "predict_proba", "decision_function", *estimators.METHODS)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            method = next(getattr(step, name) for name in methods if hasattr(step, name))
            return numpy.asarray(matrix_forms.dense(method(matrix.copy())))
    except Exception as error:  # noqa: BLE001 - each library has its own exceptions
        return type(error)


def category_check(name: str, step: Any, version: Version) -> dict[str, Any] | None:
    """The arguments of `matrix_forms.with_categories` before a booster that has categories which are not their codes."""
    features = encoders.described_by(encoders.first_step(step))
    places = [
        place
        for place, feature in enumerate(features)
        if feature.is_categorical and list(feature.categories) != list(range(len(feature.categories)))
    ]
    return {"name": name, "places": places, "version": version} if places else None
