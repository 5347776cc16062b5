"""A request in CSV. Neither gRPC nor the Python client sends CSV."""

from functools import partial

from cases import CLI, REST, Call, Case, Feature, Setup, expect_scores
from interfaces import COMMAND_ROWS_MAX, command_scores, rest_scores
from sum_model import sum_of


def prepare(setup: Setup) -> list[Case]:
    server, table = setup.start_server(), setup.draw_table(setup.size)
    server.node.serve("sum", "v1", sum_of(*table))
    expected = table.sum(axis=1).to_numpy()
    csv_file, json_file = setup.folder / "rows.csv", setup.folder / "rows.json"
    table.to_csv(csv_file, index=False)
    table.to_json(json_file, orient="records")

    def check_csv(response: bytes) -> None:
        expect_scores([float(line) for line in response.splitlines()[1:]], expected)

    def check_json(response: bytes) -> None:
        expect_scores(rest_scores(response), expected)

    def check_command(output: str) -> None:
        expect_scores(command_scores(output), expected)

    as_csv = Call(partial(server.rest, "/v1/models/sum:predict", csv_file.read_bytes(), "text/csv"), check_csv, server)
    cases = [Case("`:predict`", REST, as_csv, Call(server.prepare_rest_prediction("sum", table), check_json, server))]
    if setup.size <= COMMAND_ROWS_MAX:
        ours, rival = (
            Call(partial(server.command, "predict", "sum", "--input", file), check_command, server)
            for file in (csv_file, json_file)
        )
        cases.append(Case("`predict`", CLI, ours, rival))
    return cases


# The size of 100 shows the growth of the command line, which takes at most 1,000 rows.
CSV = Feature("csv", "rows", (1, 100, 1_000), 100, "the same rows as JSON", prepare)
