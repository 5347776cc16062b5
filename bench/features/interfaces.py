"""A node with an open connection for each of its interfaces."""

import http.client
import json
import select
import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any

import grpc
import numpy as np
import starling_client
import tritonclient.grpc as triton
from google.protobuf import descriptor_pool, message_factory
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from node import BINARY, Node

# The longest time that a query may be given.
LIMIT_SECONDS = 600
# `starling predict` refuses a longer table.
COMMAND_ROWS_MAX = 1_000
ADMIN = "starling.admin.v1.Admin"
# What the interfaces raise if a node refuses, fails or hangs, and what the checks raise.
FAILURES = (
    AssertionError,
    OSError,
    subprocess.TimeoutExpired,
    http.client.HTTPException,
    grpc.RpcError,
    triton.InferenceServerException,
    starling_client.StarlingError,
)


class Server:
    def __init__(self, stack: ExitStack, *flags: object) -> None:
        self.node = Node("--log-level", "error", *flags)
        stack.callback(self.node.stop)
        self._http = http.client.HTTPConnection(self.node.rest, timeout=LIMIT_SECONDS)
        stack.callback(self._http.close)
        self._channel = stack.enter_context(
            grpc.insecure_channel(self.node.grpc, [("grpc.max_receive_message_length", -1)])
        )
        self._triton = stack.enter_context(triton.InferenceServerClient(self.node.grpc))

    @cached_property
    def client(self) -> Any:
        return starling_client.connect(self.node.grpc, binary=BINARY, timeout=LIMIT_SECONDS)

    def command(self, *arguments: object) -> str:
        return run_program(BINARY, "--server", self.node.grpc, *arguments)

    def rest(
        self, path: str, body: bytes | None = None, content_type: str = "application/json", status: int = 200
    ) -> bytes:
        """Sends a POST if there is a body, and otherwise a GET."""
        # A connection is readable between requests only if the node has closed it for being idle.
        if self._http.sock and select.select([self._http.sock], [], [], 0)[0]:
            self._http.close()
        self._http.request("GET" if body is None else "POST", path, body, {"Content-Type": content_type})
        response = self._http.getresponse()
        content = response.read()
        if response.status != status:
            raise AssertionError(f"{path} returned {response.status}: {content[:500]!r}")
        return content

    def prepare_rest_prediction(self, model: str, table: Any) -> Callable[[], bytes]:
        return partial(self.rest, f"/v1/models/{model}:predict", table.to_json(orient="records").encode())

    def prepare_grpc_prediction(self, model: str, table: Any) -> Callable[[], Any]:
        tensors = [
            triton.InferInput(name, [len(table)], "FP32").set_data_from_numpy(column.to_numpy(np.float32))
            for name, column in table.items()
        ]
        return partial(self._triton.infer, model, tensors)

    def prepare_admin_call(self, name: str, **fields: object) -> Callable[[], Any]:
        """The messages come from reflection. A call with a stream of responses returns them as a list."""
        pool = descriptor_pool.DescriptorPool(ProtoReflectionDescriptorDatabase(self._channel))
        method = pool.FindServiceByName(ADMIN).FindMethodByName(name)
        request = message_factory.GetMessageClass(method.input_type)(**fields).SerializeToString()
        parse = message_factory.GetMessageClass(method.output_type).FromString

        if method.server_streaming:
            stream = self._channel.unary_stream(f"/{ADMIN}/{name}", response_deserializer=parse)
            return lambda: list(stream(request, timeout=LIMIT_SECONDS))
        call = self._channel.unary_unary(f"/{ADMIN}/{name}", response_deserializer=parse)
        return partial(call, request, timeout=LIMIT_SECONDS)


def run_program(*arguments: object) -> str:
    """Has no timeout, because `subprocess` would then poll for the exit, which adds up to milliseconds."""
    command = list(map(str, arguments))
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise AssertionError(f"`{' '.join(command)}` ended with {done.returncode}: {done.stderr[-1_000:]}")
    return done.stdout


def rest_scores(response: bytes) -> list[float]:
    return [row["score"] for row in json.loads(response)]


def command_scores(output: str) -> Any:
    return np.ravel(json.loads(output)["outputs"]["score"])
