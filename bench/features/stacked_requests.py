"""A request to a stacked model. The rival's second request is prepared, as if the caller needed no time to build it."""

from collections.abc import Callable
from functools import partial
from typing import Any

from cases import CLI, CLIENT, GRPC, REST, Call, Case, Feature, Setup, expect_scores
from interfaces import COMMAND_ROWS_MAX, command_scores, rest_scores
from lookups.stacked_models import deploy_stack


def prepare(setup: Setup) -> list[Case]:
    server, table = setup.start_server(), setup.draw_table(setup.size)
    deploy_stack(server.node, list(table))
    second_table = table.iloc[:, :1].assign(s=table.sum(axis=1))
    expected = second_table.sum(axis=1).to_numpy()

    def by_command(model: str, rows: Any) -> Callable[[], str]:
        file = setup.folder / f"{model}.json"
        rows.to_json(file, orient="records")
        return partial(server.command, "predict", model, "--input", file)

    def by_client(model: str, rows: Any) -> Callable[[], Any]:
        return partial(server.client.predict, model, rows)

    def case(interface: str, request: Callable[[str, Any], Callable[[], Any]], scores: Callable[[Any], Any]) -> Case:
        first, second = request("first", table), request("second", second_table)

        def two_calls() -> Any:
            first()
            return second()

        def check(response: Any) -> None:
            expect_scores(scores(response), expected)

        return Case(
            "prediction", interface, Call(request("stacked", table), check, server), Call(two_calls, check, server)
        )

    cases = [
        case(REST, server.prepare_rest_prediction, rest_scores),
        case(GRPC, server.prepare_grpc_prediction, lambda result: result.as_numpy("score")),
        case(CLIENT, by_client, lambda frame: frame["score"].to_numpy()),
    ]
    if setup.size <= COMMAND_ROWS_MAX:
        cases.append(case(CLI, by_command, command_scores))
    return cases


# The size of 100 shows the growth of the command line, which takes at most 1,000 rows.
STACKED = Feature("stacked", "rows", (1, 100, 1_000), 100, "two calls", prepare)
