"""Decides about the inputs that are optional because own code has answered its sample without them."""

from typing import Any

from .inputs import REFUSALS, Inputs
from .plan_file import Prevented, name_of


def unread_optional(runs: Any, inputs: Inputs, plan: dict[str, Any]) -> list[int]:
    """A plan cannot tell whether an input is absent, so it must not read an optional one."""
    optional = [index for index, column in enumerate(inputs.columns) if column.optional]
    for index in sorted(read_columns(inputs, plan).intersection(optional)):
        raise Prevented(f"it reads its optional {inputs.name(index)}, and can do without it")
    try:
        if optional:
            runs.predict(
                runs.form.build([None if index in optional else one for index, one in enumerate(inputs.first_row)])
            )
    except Exception as error:
        raise Prevented("it needs one of its optional inputs") from error
    return optional


def read_columns(inputs: Inputs, plan: dict[str, Any]) -> set[int]:
    """The columns that a result or a refusal depends on."""

    def column_of(block: dict[str, Any]) -> int:
        [(kind, source)] = block["source"].items()
        if kind == "table":
            return int(plan["lookups"][source["lookup"]]["column"])
        return int(source if kind == "number" else plan["vectorizers"][source["vectorizer"]]["column"])

    readers = [*plan["members"], *(one["projection"] for one in inputs.added if "projection" in one)]
    readers += [member for one in inputs.added if "prediction" in one for member in one["prediction"]["members"]]
    read = {column_of(block) for reader in readers for block in reader["features"]}
    read |= set(map(column_of, plan.get("checked", ())))
    read |= {
        one["column"] for one in plan["lookups"] if None in (one["gap"], one["unknown"]) or one["refuses_infinite"]
    }
    expressions = [one["expression"] for one in inputs.added if "expression" in one]
    for column, expression in reversed(list(zip(inputs.expression_columns.values(), expressions, strict=True))):
        is_read = column in read or name_of(expression["operation"]) == "refuse"
        blocks = [operand["block"] for operand in expression["operands"] if "block" in operand]
        read |= {column_of(block) for block in blocks if is_read or any(op in REFUSALS for op in block["ops"])}
    return read
