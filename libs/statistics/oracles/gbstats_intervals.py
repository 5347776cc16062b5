"""Sequential intervals of GrowthBook for absolute differences of click rates. Writes tests/oracles/gbstats.json.

pip install --target .cache/gbstats gbstats==0.8.0
PYTHONPATH=.cache/gbstats python oracles/gbstats_intervals.py > tests/oracles/gbstats.json
"""

import json
import random

from gbstats.frequentist.tests import SequentialConfig, SequentialTwoSidedTTest
from gbstats.models.statistics import RatioStatistic, SampleMeanStatistic


def sums_of(draw: random.Random, users: int, rate: float, requests_max: int) -> dict[str, int]:
    requests = [draw.randint(1, requests_max) for _ in range(users)]
    clicks = [sum(draw.random() < rate for _ in range(count)) for count in requests]
    return {
        "users": users,
        "clicks": sum(clicks),
        "requests": sum(requests),
        "squared_clicks": sum(count**2 for count in clicks),
        "squared_requests": sum(count**2 for count in requests),
        "products": sum(one * other for one, other in zip(clicks, requests, strict=True)),
    }


def statistic(sums: dict[str, int]) -> RatioStatistic:
    clicks, requests = (
        SampleMeanStatistic(n=sums["users"], sum=sums[name], sum_squares=sums[f"squared_{name}"])
        for name in ("clicks", "requests")
    )
    return RatioStatistic(
        n=sums["users"], m_statistic=clicks, d_statistic=requests, m_d_sum_of_products=sums["products"]
    )


def main() -> None:
    draw, cases = random.Random(1), []
    for users in (300, 1_000, 5_000):
        for rate, requests_max in ((0.02, 1), (0.34, 1), (0.02, 20), (0.15, 5)):
            arms = [sums_of(draw, users, rate, requests_max), sums_of(draw, users + 7, 1.5 * rate, requests_max)]
            test = SequentialTwoSidedTTest(*map(statistic, arms), SequentialConfig(difference_type="absolute"))
            cases.append(json.dumps([arms, test.compute_result().ci]))
    print("[\n" + ",\n".join(cases) + "\n]")


if __name__ == "__main__":
    main()
