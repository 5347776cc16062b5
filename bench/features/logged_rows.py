"""`explain --where` and the table `ground_truth` on a long inference log. REST has no `explain`."""

import json
from functools import partial
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
from cases import CLI, CLIENT, GRPC, REST, Call, Case, Feature, Setup, expect
from interfaces import LIMIT_SECONDS, Server
from tables.churn_log import ID_STEP, REPEATS, deploy, fill

MODEL = "churn"
TOTALS = f"SELECT count(*) AS labeled, sum(value) AS positives FROM {MODEL} JOIN ground_truth USING (decision, row)"
# DuckDB joins the labels directly, and needs no second join by prediction id.
DUCKDB_JOIN = """
CREATE VIEW joined AS SELECT * FROM read_parquet('{table}/*.parquet')
LEFT JOIN read_parquet('{labels}') AS labels ON kept.customer_id = labels.customer_id
"""
DUCKDB_TOTALS = "SELECT count(churned), sum(churned) FROM joined WHERE outcome = 'OK'"


def in_duckdb(view: str, sql: str) -> Any:
    """Uses a new connection, which has cached nothing. Starting Python and importing DuckDB are not timed."""
    with duckdb.connect() as connection:
        connection.execute(view)
        return connection.sql(sql).to_arrow_table().to_pylist()


def explain_cases(server: Server, view: str, customer: int) -> list[Case]:
    condition = f"kept.customer_id = {customer}"
    sql = f"SELECT * FROM joined WHERE {condition} ORDER BY time DESC LIMIT 20"
    rival = Call(partial(in_duckdb, view, sql), lambda rows: expect(len(rows), REPEATS))

    def check(predictions: Any) -> None:
        expect(len(predictions), REPEATS)

    by_command = partial(server.command, "explain", "--model", MODEL, "--where", condition, "-o", "json")
    by_grpc = server.prepare_admin_call("ExplainPredictions", model=MODEL, condition=condition, labels=True)
    by_client = partial(server.client.explain, model=MODEL, where=condition)
    calls = {
        CLI: Call(by_command, lambda output: check(json.loads(output)["predictions"]), server),
        GRPC: Call(by_grpc, lambda response: check(response.predictions), server),
        CLIENT: Call(by_client, lambda record: check(record["predictions"]), server),
    }
    return [Case("`explain --where`", interface, call, rival) for interface, call in calls.items()]


def ground_truth_cases(server: Server, view: str) -> list[Case]:
    rival = Call(partial(in_duckdb, view, DUCKDB_TOTALS))
    expected = list(rival.run()[0].values())

    def check(rows: Any) -> None:
        expect([rows[0]["labeled"], rows[0]["positives"]], expected)

    def check_json(text: str | bytes) -> None:
        check(json.loads(text))

    by_command = partial(server.command, "query", TOTALS, "--timeout", f"{LIMIT_SECONDS}s", "-o", "json")
    body = json.dumps({"sql": TOTALS, "format": "json", "timeout_seconds": LIMIT_SECONDS}).encode()
    by_grpc = server.prepare_admin_call("Query", sql=TOTALS, format="ANSWER_FORMAT_JSON")
    calls = {
        CLI: Call(by_command, check_json, server),
        REST: Call(partial(server.rest, "/v1/query", body), check_json, server),
        GRPC: Call(by_grpc, lambda parts: check_json(b"".join(part.chunk for part in parts)), server),
        CLIENT: Call(partial(server.client.query, TOTALS), lambda frame: check(frame.to_dict("records")), server),
    }
    return [Case("`ground_truth`", interface, call, rival) for interface, call in calls.items()]


def prepare(setup: Setup) -> list[Case]:
    server = setup.start_server("--record-interval", "24h", "--job-places", setup.folder)
    # `explain` needs real prediction ids. No generated row has this customer, but every file's range includes it.
    customer = setup.size // REPEATS // 2 * ID_STEP + 1
    table = deploy(server.node, setup.folder, MODEL, setup.width, [customer] * REPEATS)
    labels = setup.folder / f"{MODEL}.parquet"
    fill(table, labels, setup.size, has_requests=True, seed=setup.seed)
    label = pa.table({"customer_id": [customer], "churned": [1]})
    pq.write_table(pa.concat_tables([pq.read_table(labels), label]), labels)

    view = DUCKDB_JOIN.format(table=table, labels=labels)
    return explain_cases(server, view, customer) + ground_truth_cases(server, view)


LOG = Feature("log", "rows", (1_000_000,), 5_000, "DuckDB on the same files", prepare)
