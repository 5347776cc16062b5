"""Deploys a stacked model, and the two models that a client would otherwise call in turn."""

from collections.abc import Sequence
from typing import Any

from sum_model import sum_of


def deploy_stack(server: Any, fields: Sequence[str]) -> None:
    """`first` adds the fields, and `second` adds `s` to the first field. `stacked` is `second` with `s` from `first`."""
    server.serve("first", "v1", sum_of(*fields))
    for name in ("second", "stacked"):
        server.serve(name, "v1", sum_of("s", fields[0]))
    server.apply("Model", "stacked", {"inputs": {"s": {"model": "first", "output": "score"}}})
