"""Callers send a matrix in one order, whatever the order of the columns in a version's file."""

import json

import numpy as np
import pytest
import tritonclient.grpc as triton
from onnx_file import identity, message, text

from node import Node, eventually

AGE, INCOME, TENURE = 1, 2, 3
NAMES = ["age", "income", "tenure"]
ECHO = identity([("x", "y", "FP32", [-1, 3])])


@pytest.fixture(scope="module")
def node():
    node = Node("--record-interval", "1h")
    yield node
    node.stop()


@pytest.fixture
def file(tmp_path):
    (tmp_path / "echo.onnx").write_bytes(ECHO)
    return tmp_path / "echo.onnx"


def push(node, model, label, file, *flags):
    node.run("model", "push", model, file, "--label", label, *flags)
    node.wait_until_ready(model, label)


def post(node, path, body):
    status, _, answer = node.ask("POST", f"/v1/models/{path}:predict", json.dumps(body).encode())
    return status, json.loads(answer)


def seen(node, path):
    """The row that the model gets for a matrix in the first order, which must be the same by REST and by gRPC."""
    status, answer = post(node, path, {"instances": [[AGE, INCOME, TENURE]]})
    assert status == 200, answer
    matrix = triton.InferInput("x", [1, 3], "FP32").set_data_from_numpy(np.float32([[AGE, INCOME, TENURE]]))
    model, _, version = path.partition("/versions/")
    with triton.InferenceServerClient(node.grpc) as client:
        assert client.infer(model, [matrix], version).as_numpy("y").tolist() == answer["predictions"]
    return answer["predictions"][0]


def test_the_order_outlasts_releases_a_rollback_a_deletion_and_a_restart(node, file):
    push(node, "kept", "v1", file, "--columns", "age,income,tenure")
    for label, columns, row in [
        ("v2", "tenure,income,age", [TENURE, INCOME, AGE]),
        ("v3", "income,age,tenure", [INCOME, AGE, TENURE]),
    ]:
        push(node, "kept", label, file, "--columns", columns)
        assert seen(node, f"kept/versions/{label}") == row
        node.run("route", "set", "kept", "v1=50", f"{label}=50")
        node.run("route", "set", "kept", f"{label}=100")
        assert seen(node, "kept") == row
    node.run("route", "set", "kept", "v2=100")
    for label in ("v1", "v3"):
        node.run("model", "delete", "kept", "--version", label)
    node.kill()
    node.start_again()
    node.wait_until_ready("kept", "v2")
    assert seen(node, "kept") == [TENURE, INCOME, AGE]
    assert post(node, "kept", {"age": AGE, "income": INCOME, "tenure": TENURE})[1] == {"y": [TENURE, INCOME, AGE]}

    assert [it["name"] for it in json.loads(node.ask("GET", "/v2/models/kept")[2])["inputs"]] == NAMES
    openapi = json.loads(node.ask("GET", "/v1/models/kept/openapi.json")[2])
    assert list(openapi["components"]["schemas"]["Row"]["properties"])[:3] == NAMES
    described = node.run("describe", "model", "kept")
    assert sorted(NAMES, key=described.index) == NAMES
    assert "or one matrix of these" in described


def test_the_log_and_a_shadow_get_the_columns_by_name(node, file):
    push(node, "logged", "v1", file, "--columns", "age,income,tenure")
    push(node, "logged", "v2", file, "--columns", "tenure,income,age")
    push(node, "logged", "v3", file, "--columns", "income,age,tenure")
    node.run("route", "set", "logged", "v2=100")
    node.apply("Model", "logged", {"shadows": [{"version": "v3"}], "capture": {}})
    assert seen(node, "logged") == [TENURE, INCOME, AGE]
    assert node.query("SELECT DISTINCT inputs FROM logged") == [
        {"inputs": {"age": AGE, "income": INCOME, "tenure": TENURE}}
    ]
    copies = ("query", "SELECT outputs FROM shadows", "-o", "json")
    printed = eventually("a copy is logged", lambda: '"y"' in (found := node.attempt(*copies).stdout) and found)
    assert json.loads(printed)[0]["outputs"] == {"y": [INCOME, AGE, TENURE]}


def test_names_in_a_file_keep_the_order_too(node, tmp_path):
    for label, names in (("v1", NAMES), ("v2", NAMES[::-1])):
        file = tmp_path / f"{label}.onnx"
        file.write_bytes(ECHO + message(14, text(1, "feature_names") + text(2, json.dumps(names))))
        push(node, "described", label, file)
    node.run("route", "set", "described", "v2=100")
    assert seen(node, "described") == [TENURE, INCOME, AGE]
    (tmp_path / "rows.csv").write_text(f"income,tenure,age\n{INCOME},{TENURE},{AGE}\n")
    answer = json.loads(node.run("predict", "described", "--input", tmp_path / "rows.csv"))
    assert np.ravel(answer.get("outputs", answer)["y"]).tolist() == [TENURE, INCOME, AGE]


def test_a_version_that_needs_another_column_refuses_the_matrix(node, file):
    push(node, "changed", "v1", file, "--columns", "age,income,tenure")
    push(node, "changed", "v2", file, "--columns", "age,income,plan")
    status, answer = post(node, "changed/versions/v2", {"instances": [[AGE, INCOME, TENURE]]})
    assert status == 400 and "plan" in answer["error"], answer


def test_default_settings_change_the_order_together_with_the_callers(node, file, tmp_path):
    push(node, "moved", "v1", file, "--columns", "age,income,tenure")
    release = ("release", "moved", file, "--columns", "tenure,income,age", "--default-settings")
    refused = node.attempt(*release)
    assert refused.returncode and "reads a matrix as age, income, tenure" in " ".join(refused.stderr.split())
    assert "blueGreen" in refused.stderr, "nothing was pushed, so `route set` cannot switch"
    template = {"apiVersion": "starling/v1", "kind": "Template", "metadata": {"name": "at-once"}}
    (tmp_path / "at-once.yaml").write_text(
        json.dumps({**template, "spec": {"strategy": {"blueGreen": {"keepBlueWarm": "0s"}}, "gates": []}})
    )
    node.run(*release, "--template", tmp_path / "at-once.yaml")
    by_name = {"age": AGE, "income": INCOME, "tenure": TENURE}
    eventually("the switch", lambda: post(node, "moved", by_name)[1] == {"y": [TENURE, INCOME, AGE]})
    assert seen(node, "moved") == [AGE, INCOME, TENURE]
    node.run("rollout", "watch", "moved-v2")
    node.run("route", "set", "moved", "v1=100")
    assert "cannot share traffic" in " ".join(node.attempt("route", "set", "moved", "v1=50", "v2=50").stderr.split())
    node.run("route", "set", "moved", "v1=50", "v2=50", "--force")
