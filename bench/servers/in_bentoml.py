"""The model as a BentoML service, with one endpoint that batches requests and one that does not."""

from pathlib import Path
from typing import Any

import bentoml
import scoring


@bentoml.service(workers=2, metrics={"enabled": False}, logging={"access": {"enabled": False}})
class Service:
    def __init__(self) -> None:
        self.score = scoring.load(Path.cwd())

    @bentoml.api  # type: ignore[untyped-decorator]
    async def predict(self, rows: list[dict[str, Any]]) -> list[float]:
        return list(self.score(rows).tolist())

    @bentoml.api(batchable=True, max_batch_size=512)  # type: ignore[untyped-decorator]
    def batched(self, rows: list[dict[str, Any]]) -> list[float]:
        return list(self.score(rows).tolist())
