"""Simulates the users of the shop. Each gets a ranking, and only the clicks are reported."""

import json
import os
from typing import Any
from urllib.request import urlopen

import numpy as np
from train_rankers import CANDIDATES, click_chances, make_visit

URL = os.environ.get("STARLING_URL", "http://localhost:8000")
USERS = 1500


def post(path: str, body: dict[str, Any]) -> tuple[Any, Any]:
    with urlopen(URL + path, json.dumps(body).encode(), timeout=30) as response:
        return json.load(response), response.headers


def main() -> None:
    random, clicks = np.random.default_rng(2), 0
    items = [f"item-{number}" for number in range(CANDIDATES)]
    for user in range(USERS):
        visit = make_visit(random)
        shown, headers = post(f"/v1/models/feed:predict?routing_key=user-{user}", visit | {"item_id": items})
        chances = dict(zip(items, click_chances(visit), strict=True))
        for rank, row in enumerate(shown, 1):
            # Users look less often at the items further down.
            if random.random() < chances[row["item_id"]] / rank:
                post("/v1/feedback", {"decision": headers["x-starling-decision"], "item": row["item_id"], "flag": True})
                clicks += 1
    print(f"{USERS} users, {clicks} clicks")


if __name__ == "__main__":
    main()
