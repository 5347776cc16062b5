"""The functions that Starling puts between separately saved steps, where a matrix may be sparse or dense."""

from typing import Any

from ..errors import Misfit
from ..loaded import Version


def dense(matrix: Any) -> Any:
    return matrix.toarray() if hasattr(matrix, "toarray") else matrix


def sparse(matrix: Any) -> Any:
    if not hasattr(matrix, "toarray"):
        raise Misfit("the step before `sparse` gives no sparse matrix; leave `sparse` out")
    return matrix


def undeclared(matrix: Any) -> Any:
    """Runs before XGBoost, whose model does not tell in which form it was trained."""
    if hasattr(matrix, "toarray"):
        raise Misfit(
            "XGBoost takes the zeros of a sparse matrix for missing values, so its predictions depend on how it was "
            "trained; put the step `dense` before it if the matrix was converted, as by `.toarray()`, or else `sparse`"
        )
    return matrix


def with_categories(matrix: Any, name: str, places: list[int], version: Version) -> Any:
    """Runs before a booster, which would take plain numbers for the codes of its categories."""
    types = getattr(matrix, "dtypes", None)
    if types is None or any(types.iloc[place].name != "category" for place in places):
        fault = (
            f"the step '{name}' was trained with categories of pandas, and would take the plain values that it gets "
            "for their codes"
        )
        cure = "convert those columns in a model.py"
        version.refuse_or_warn(f"{fault}; {cure}", f"The model's predictions may be wrong, because {fault}; {cure}.")
    return matrix


BY_NAME = {"dense": dense, "sparse": sparse}


def is_form(function: object) -> bool:
    return any(function is form for form in (dense, sparse, undeclared, with_categories))
