"""The default gates of a release: the time to start it, and that of requests while its canary runs."""

import itertools
import json
from collections.abc import Callable
from functools import partial
from typing import Any

import onnx_file
from cases import CLI, CLIENT, GRPC, REST, Call, Case, Feature, Setup, expect

from node import eventually

# The first step outlasts the benchmark.
CANARY = {"canary": {"steps": [{"weight": "50%", "pause": "24h"}, {"weight": "100%"}]}}
# The requests take turns, because the gates would hold a version with constant predictions.
DISTINCT_ROWS = 200
DOC_STRING_FIELD = 6


class Releases:
    """A node on which the model `canary` is in a rollout, and the model `next` gets new releases."""

    def __init__(self, setup: Setup, template: dict[str, Any]) -> None:
        self.server = setup.start_server()
        self._model = onnx_file.copies("x", [f"output_{number}" for number in range(setup.size)], [-1])
        self._file = setup.folder / f"{self.server.node.process_id()}.onnx"
        self._numbers = itertools.count()
        self._rows = [setup.draw_table(1).iloc[:, :1].set_axis(["x"], axis=1) for _ in range(DISTINCT_ROWS)]

        self.server.node.apply("Template", "steps", {"strategy": CANARY, "interval": "1s"} | template)
        for name in ("canary", "next"):
            self.server.node.serve(name, "v1", self._model)
        self._write_new_file()
        self._rollout = self._release("canary")
        eventually("the canary has traffic", lambda: "50%" in self.server.command("get", "routes"))

    def _write_new_file(self) -> None:
        """The predictions stay the same. A release of an equal file would change nothing."""
        self._file.write_bytes(self._model + onnx_file.text(DOC_STRING_FIELD, str(next(self._numbers))))

    def _release(self, model: str) -> str:
        output = self.server.command("release", model, self._file, "--template", "steps", "-o", "json")
        return str(json.loads(output)["rollout"])

    def _abort(self, rollout: str) -> None:
        self.server.command("rollout", "abort", rollout)
        eventually("the rollout has ended", lambda: ", running," not in self._status(rollout))
        self._write_new_file()

    def _status(self, rollout: str) -> str:
        return str(self.server.node.attempt("rollout", "status", rollout).stdout)

    def check_canary(self) -> None:
        expect(", running," in self._status(self._rollout), True)

    def release_by_command(self) -> Call:
        return Call(partial(self._release, "next"), self._abort, self.server)

    def release_by_client(self) -> Call:
        return Call(
            lambda: self.server.client.release("next", self._file, template="steps").rollout, self._abort, self.server
        )

    def status(self) -> Call:
        return Call(partial(self.server.command, "rollout", "status", self._rollout), server=self.server)

    def rest_predictions(self) -> Call:
        return self._predictions(self.server.prepare_rest_prediction)

    def grpc_predictions(self) -> Call:
        return self._predictions(self.server.prepare_grpc_prediction)

    def client_predictions(self) -> Call:
        return self._predictions(lambda model, row: partial(self.server.client.predict, model, row))

    def _predictions(self, request: Callable[[str, Any], Callable[[], Any]]) -> Call:
        requests = itertools.cycle([request("canary", row) for row in self._rows])
        return Call(lambda: next(requests)(), server=self.server)


def prepare(setup: Setup) -> list[Case]:
    checked, unchecked = Releases(setup, {}), Releases(setup, {"gates": []})
    return [
        Case(title, interface, call(checked), call(unchecked), checked.check_canary)
        for title, interface, call in [
            ("request to a canary", REST, Releases.rest_predictions),
            ("request to a canary", GRPC, Releases.grpc_predictions),
            ("request to a canary", CLIENT, Releases.client_predictions),
            ("`rollout status`", CLI, Releases.status),
            ("`release`", CLI, Releases.release_by_command),
            ("`release`", CLIENT, Releases.release_by_client),
        ]
    ]


RELEASE = Feature("release", "outputs", (20,), 2, "`gates: []`", prepare)
