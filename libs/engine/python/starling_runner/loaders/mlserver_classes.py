"""Runs a subclass of MLServer's `MLModel` with the real `mlserver` package. Each run is one caller's whole request."""

import json
import os
import sys
import uuid
from typing import Any

from .. import errors, event_loop, versions
from ..errors import NotServable, WrongInput
from ..loaded import Version
from ..serving.runs import TRACEBACK_CHARACTERS_MAX
from ..serving.wire import ANSWER, BLAME, DECLINED, FAILED, TRACEBACK, WRONG_INPUT, Wire, form_of_run

ONE_MESSAGE = form_of_run([1])
NOT_A_REQUEST = "the body is not an inference request"


class ClassRuns:
    def __init__(self, wire: Wire, version: Version) -> None:
        from mlserver.context import model_context

        self.wire = wire
        self.settings = read_settings(version)
        self.context = lambda: model_context(self.settings)
        self.has_warned_of_headers = False

        event_loop.loop()
        with self.context():
            self.model = self.settings.implementation(self.settings)
            self.model.ready = event_loop.run(self.model.load())
        # Classes for older releases of MLServer return None.
        if self.model.ready is False:
            raise NotServable("the class's `load` returned False, so it is not ready; make it raise the reason")
        note_unserved_methods(self.model)

    def describe(self) -> None:
        """The signature serves only the metadata and the log, so no request needs to fit it."""
        description = {
            "inputs": [spec_of(tensor) | {"optional": True} for tensor in self.settings.inputs],
            "outputs": [spec_of(tensor) for tensor in self.settings.outputs],
            "input_rules": {
                "takes_messages": True,
                "accepts_null": False,
                "is_table": False,
                "parameters": [],
                "categories": {},
                "ignored": [],
            },
            "feature_names": [],
            **versions.described(),
            "packages": versions.in_use(),
            "environment": versions.environment,
            "refuses_probes": True,
            "plan": {"prevented": "it is a class of MLServer"},
        }
        self.wire.send(ANSWER, json.dumps(description).encode())
        self.wire.send(ANSWER, b"")

    def answer(self, run: bytes) -> tuple[int, bytes]:
        """Kind and contents of the answer to a run."""
        from mlserver.errors import MLServerError

        offset, size, _, _ = ONE_MESSAGE.unpack_from(run)
        details = json.loads(run[ONE_MESSAGE.size :])["message"]
        reply_to = self.reply_to_grpc if details["is_grpc"] else self.reply_to_json
        try:
            reply = reply_to(self.wire.memory[offset : offset + size], details["headers"])
            return ANSWER, self.wire.place([(reply, [len(reply)])])
        except WrongInput as error:
            return WRONG_INPUT, errors.reply(error)
        except BaseException as error:  # noqa: BLE001 - any error of the class is the reply to its request
            if isinstance(error, MLServerError) and error.status_code in DECLINED:
                return DECLINED[error.status_code], errors.declined_reply(error)
            if blame := errors.blame(error):
                self.wire.send(BLAME, blame)
            traceback = errors.traceback_of(error)[-TRACEBACK_CHARACTERS_MAX:]
            self.wire.send(TRACEBACK, traceback.encode(errors="backslashreplace"))
            return FAILED, errors.reply(error)

    def reply_to_json(self, message: bytes, headers: dict[str, str]) -> bytes:
        from fastapi.encoders import jsonable_encoder
        from mlserver.rest.responses import Response
        from mlserver.types import InferenceRequest

        try:
            request = InferenceRequest.model_validate(json.loads(message))
        except (ValueError, RecursionError) as error:
            raise WrongInput(f"{NOT_A_REQUEST}: {error}") from error

        response = jsonable_encoder(self.predict(request, headers), exclude_unset=True, exclude_none=True)
        return bytes(Response(response).body)

    def reply_to_grpc(self, message: bytes, headers: dict[str, str]) -> bytes:
        from mlserver.grpc import converters, dataplane_pb2

        sent = dataplane_pb2.ModelInferRequest.FromString(message)
        try:
            request = converters.ModelInferRequestConverter.to_types(sent)
        except Exception as error:
            raise WrongInput(f"{NOT_A_REQUEST}: {error}") from error

        response = self.predict(request, headers)
        reply = converters.ModelInferResponseConverter.from_types(response, use_raw=bool(sent.raw_input_contents))
        return bytes(reply.SerializeToString())

    def predict(self, request: Any, headers: dict[str, str]) -> Any:
        from mlserver.types import Parameters
        from mlserver.utils import extract_headers, insert_headers

        insert_headers(request, headers)
        if request.id is None:
            request.id = str(uuid.uuid4())
        with self.context():
            response = event_loop.run(self.model.predict(request))
        response.id = request.id
        # MLServer's responses always have them.
        response.parameters = response.parameters or Parameters()

        if extract_headers(response) and not self.has_warned_of_headers:
            self.has_warned_of_headers = True
            print("warning: the class sets response headers, which callers do not get", file=sys.stderr)
        return response


def read_settings(version: Version) -> Any:
    from mlserver.repository.load import load_model_settings

    path = os.path.abspath(str(version.mlserver_settings))
    settings = load_model_settings(path)
    with open(path, "rb") as file:
        # MLServer's default is the name of the folder, which is another one here.
        settings.name = json.load(file).get("name") or version.model or settings.name
    if not hasattr(settings.implementation, "predict"):
        raise NotServable(f"the `implementation` in {version.mlserver_settings} is no subclass of MLModel")
    return settings


def spec_of(tensor: Any) -> dict[str, Any]:
    return {"name": tensor.name, "datatype": getattr(tensor.datatype, "value", tensor.datatype), "shape": tensor.shape}


def note_unserved_methods(model: Any) -> None:
    from mlserver import MLModel
    from mlserver.handlers import get_custom_handlers

    paths = sorted({handler.rest_path for handler, _ in get_custom_handlers(model)})
    if paths:
        versions.detail(f"The class's `custom_handler` endpoints are not served: {', '.join(paths)}.")
    if getattr(type(model), "predict_stream", None) is not getattr(MLModel, "predict_stream", None):
        versions.detail("The class's `predict_stream` is not served.")
