"""`status` and the pages of a node on which every model has a caller that sends bad data."""

import json
import math
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from cases import CLI, GRPC, REST, Call, Case, Feature, Setup, expect
from interfaces import LIMIT_SECONDS, Server
from sum_model import sum_of

from node import eventually

# For each model. Fewer refusals are no finding.
GOOD_REQUESTS, BAD_REQUESTS = 10, 30
# A finding covers the requests of five minutes.
RENEWAL_SECONDS = 120
# A node reports only this many, the largest first.
FINDINGS_MAX = 64
REASON = "requests were refused"


def start_with_models(setup: Setup, models: list[str], fields: list[str]) -> Server:
    (setup.folder / "sum.onnx").write_bytes(sum_of(*fields))
    spec = {"versions": {"v1": {"artifact": "sum.onnx"}}}
    manifests = (
        {"apiVersion": "starling/v1", "kind": "Model", "metadata": {"name": name}, "spec": spec} for name in models
    )
    (setup.folder / "models.yaml").write_text("\n---\n".join(map(json.dumps, manifests)))

    server = setup.start_server()
    server.command("apply", "-f", setup.folder / "models.yaml", "--wait", "--timeout", f"{LIMIT_SECONDS}s")
    return server


def prepare(setup: Setup) -> list[Case]:
    models, row = [f"model-{number}" for number in range(setup.size)], setup.draw_table(1).iloc[0].to_dict()
    quiet, busy = (start_with_models(setup, models, list(row)) for _ in range(2))
    good, bad = (json.dumps(body).encode() for body in (row, row | {next(iter(row)): "unknown"}))
    overview = busy.prepare_admin_call("Overview")
    model_page = f"/ui/models/{models[-1]}"
    renewed_at = -math.inf

    def count_findings() -> int:
        return sum(finding.signal == "badData" for finding in overview().findings)

    def keep_findings() -> None:
        nonlocal renewed_at
        if time.monotonic() < renewed_at + RENEWAL_SECONDS:
            return

        renewed_at = time.monotonic()
        # The last model gets twice the requests, so that its page has a finding.
        for model in [*models, models[-1]]:
            for body, status in [(good, 200)] * GOOD_REQUESTS + [(bad, 400)] * BAD_REQUESTS:
                busy.rest(f"/v1/models/{model}:predict", body, status=status)
        eventually("the node reports the findings", lambda: count_findings() == min(len(models), FINDINGS_MAX))
        pages = ("/ui/", model_page)
        eventually("the pages have the findings", lambda: all(REASON.encode() in busy.rest(page) for page in pages))

    def case(title: str, interface: str, request: Callable[[Server], Callable[[], Any]]) -> Case:
        ours = Call(request(busy), lambda response: expect(REASON in str(response), True), busy)
        return Case(
            title,
            interface,
            ours,
            Call(request(quiet), lambda response: expect(REASON in str(response), False), quiet),
            keep_findings,
        )

    return [
        case("`status`", CLI, lambda server: partial(server.command, "status")),
        case("`Overview`", GRPC, lambda server: server.prepare_admin_call("Overview")),
        case("the overview page", REST, lambda server: partial(server.rest, "/ui/")),
        case("a model's page", REST, lambda server: partial(server.rest, model_page)),
    ]


FINDINGS = Feature("findings", "models", (100,), 7, "the same models without traffic", prepare)
