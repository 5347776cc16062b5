"""The model behind FastAPI, without pydantic's validation and without a thread pool, which both cost time."""

import os
from pathlib import Path

import orjson
import scoring
from fastapi import FastAPI, Request, Response

score = (scoring.load_onnx if "BENCH_ONNX" in os.environ else scoring.load)(Path.cwd())


async def predict(request: Request) -> Response:
    scores = score(orjson.loads(await request.body()))
    return Response(orjson.dumps(scores.tolist()), media_type="application/json")


app = FastAPI()
app.post("/predict")(predict)
