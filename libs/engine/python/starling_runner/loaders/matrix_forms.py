"""The functions that Starling puts between separately saved steps, where a matrix may be sparse or dense."""

from typing import Any

from ..errors import NotServable


def dense(matrix: Any) -> Any:
    return matrix.toarray() if hasattr(matrix, "toarray") else matrix


def sparse(matrix: Any) -> Any:
    if not hasattr(matrix, "toarray"):
        raise NotServable("the step before `sparse` gives no sparse matrix; leave `sparse` out")
    return matrix


def undeclared(matrix: Any) -> Any:
    """Runs before XGBoost, whose model does not tell in which form it was trained."""
    if hasattr(matrix, "toarray"):
        raise NotServable(
            "XGBoost takes the zeros of a sparse matrix for missing values, so its predictions depend on how it was "
            "trained; put the step `dense` before it if the matrix was converted, as by `.toarray()`, or else `sparse`"
        )
    return matrix


BY_NAME = {"dense": dense, "sparse": sparse}


def is_form(function: object) -> bool:
    return any(function is form for form in (dense, sparse, undeclared))
