"""Trains two LightGBM rankers on the clicks of a synthetic shop."""

from typing import Any

import lightgbm
import numpy as np

FEATURES = ["budget", "price", "rating"]
CANDIDATES = 50


def make_visit(random: np.random.Generator) -> dict[str, Any]:
    """Returns the budget of one user, and the price and rating of each candidate."""
    return {
        "budget": int(random.integers(10, 100)),
        "price": random.integers(10, 100, CANDIDATES).tolist(),
        "rating": random.integers(1, 6, CANDIDATES).tolist(),
    }


def click_chances(visit: dict[str, Any]) -> Any:
    """Users like items that have a good rating, and a price close to their budget."""
    distance = np.abs(np.subtract(visit["price"], visit["budget"]))
    return 0.05 * np.array(visit["rating"]) * np.exp(-distance / 15)


def main() -> None:
    random = np.random.default_rng(1)
    visits = [make_visit(random) for _ in range(1000)]
    rows = np.vstack([np.column_stack(np.broadcast_arrays(*map(visit.get, FEATURES))) for visit in visits])
    clicks = np.concatenate([random.random(CANDIDATES) < click_chances(visit) for visit in visits])
    # Trees with two leaves cannot relate the price to the budget.
    for version, leaves in ("v1", 2), ("v2", 31):
        data = lightgbm.Dataset(rows, clicks, group=[CANDIDATES] * len(visits), feature_name=FEATURES)
        parameters = {"objective": "lambdarank", "num_leaves": leaves, "num_threads": 1, "verbose": -1}
        lightgbm.train(parameters, data, num_boost_round=50).save_model(f"feed-{version}.txt")
        print(f"wrote feed-{version}.txt")


if __name__ == "__main__":
    main()
