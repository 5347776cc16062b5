"""The model in KServe's Python server: `python in_kserve.py --http_port=… --grpc_port=…`."""

import asyncio

from kserve import InferOutput, InferResponse, Model, ModelServer
from score import FEATURES, score


class Score(Model):
    def __init__(self):
        super().__init__("score")
        self.ready = True

    def get_input_types(self):
        return [{"name": "x", "datatype": "FP32", "shape": [-1, FEATURES]}]

    def get_output_types(self):
        return [{"name": "y", "datatype": "FP32", "shape": [-1, 1]}]

    async def predict(self, request, headers=None, response_headers=None):
        answers = score(request.inputs[0].as_numpy())
        output = InferOutput("y", list(answers.shape), "FP32")
        output.set_data_from_numpy(answers)
        return InferResponse(request.id, self.name, [output])


if __name__ == "__main__":
    # KServe expects an event loop, which Python no longer creates by itself.
    asyncio.set_event_loop(asyncio.new_event_loop())
    ModelServer().start([Score()])
