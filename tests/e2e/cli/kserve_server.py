"""A KServe server with one model that answers what it is asked: `python kserve_server.py --http_port=… --grpc_port=…`."""

import asyncio

from kserve import InferOutput, InferResponse, Model, ModelServer

SHAPE = [-1, 4]


class Identity(Model):
    def __init__(self):
        super().__init__("identity")
        self.ready = True

    def get_input_types(self):
        return [{"name": "x", "datatype": "FP32", "shape": SHAPE}]

    def get_output_types(self):
        return [{"name": "y", "datatype": "FP32", "shape": SHAPE}]

    def predict(self, request, headers=None, response_headers=None):
        array = request.inputs[0].as_numpy()
        output = InferOutput("y", list(array.shape), "FP32")
        output.set_data_from_numpy(array, binary_data=False)
        # KServe's own answers over REST must have an id.
        return InferResponse(request.id or "none", self.name, [output])


if __name__ == "__main__":
    # KServe expects an event loop, which Python no longer creates by itself.
    asyncio.set_event_loop(asyncio.new_event_loop())
    ModelServer().start([Identity()])
