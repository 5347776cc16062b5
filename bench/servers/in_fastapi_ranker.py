"""The ranker behind FastAPI, tuned like `in_fastapi.py`. One pipeline reads all features, and hiredis parses them."""

import os

import lightgbm
import numpy as np
import orjson
import redis
from fastapi import FastAPI, Request, Response

TOP = int(os.environ["BENCH_TOP"])
booster = lightgbm.Booster(model_file="ranker.txt")
# The user's features come first. Names in bytes need no encoding for each command.
of_user, of_item = (
    [name.encode() for name in booster.feature_name() if name.startswith(it)] for it in ("user", "item")
)
# On loopback, waiting for Redis costs less than the asynchronous client's work for each reply.
store = redis.Redis.from_url(os.environ["REDIS_URL"])


async def predict(request: Request) -> Response:
    body = orjson.loads(await request.body())
    items, pipeline = body["item_id"], store.pipeline(transaction=False)
    pipeline.execute_command("HMGET", f"user:{body['user_id']}", *of_user)
    for item in items:
        pipeline.execute_command("HMGET", f"item:{item}", *of_item)
    user, *found = pipeline.execute()
    rows = np.empty((len(items), len(of_user) + len(of_item)))
    rows[:, : len(of_user)], rows[:, len(of_user) :] = user, found
    scores = booster.predict(rows, num_threads=1)
    best = [{"output": float(scores[row]), "item_id": items[row]} for row in np.argsort(-scores, kind="stable")[:TOP]]
    return Response(orjson.dumps(best), media_type="application/json")


app = FastAPI()
app.post("/predict")(predict)
