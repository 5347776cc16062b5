"""Prints the figures of each feature, and the gaps of all features."""

from dataclasses import dataclass, field

from cases import Feature
from rounds import Comparison
from servers.load import print_row, ratio_cells

SCALE = 10
GROWTH_MAX = 12


@dataclass
class Result:
    """One case at a usual size and at `SCALE` times that. An interface may not accept the larger size."""

    feature: Feature
    name: str
    by_size: dict[int, Comparison] = field(default_factory=dict)

    def growth(self) -> dict[str, float]:
        if len(self.by_size) < 2:
            return {}
        usual, large = (comparison.ours for comparison in self.by_size.values())
        return {"time": large.seconds / usual.seconds, "memory": large.peak_bytes / usual.peak_bytes}

    def excess_growth(self) -> dict[str, float]:
        return {resource: factor for resource, factor in self.growth().items() if factor > GROWTH_MAX}


def format_time(seconds: float) -> str:
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    return f"{seconds * 1e3:.1f} ms" if seconds < 1 else f"{seconds:.2f} s"


def print_feature(feature: Feature, results: list[Result]) -> None:
    print(f"\n## {feature.name}, compared with {feature.rival}\n")
    print_row(
        *("Case", feature.unit.capitalize(), "Time", "Peak MiB", "Rival's time", "Rival's MiB", "Ratio of times"),
        f"Growth (≤ {GROWTH_MAX})",
    )
    print("|---|--:|--:|--:|--:|--:|---|---|")
    for result in results:
        growth = ", ".join(f"{resource} {factor:.1f}" for resource, factor in result.growth().items())
        growth += ", **missed**" if result.excess_growth() else ""
        for (size, comparison), last_cell in zip(result.by_size.items(), ("", growth), strict=False):
            ours, rival = comparison.ours, comparison.rival
            print_row(
                *(result.name, f"{size:,}"),
                *(format_time(ours.seconds), f"{ours.peak_bytes / 2**20:,.0f}"),
                *(format_time(rival.seconds), f"{rival.peak_bytes / 2**20:,.0f}"),
                *(ratio_cells(ours.rounds, rival.rounds)[0], last_cell),
            )


def print_gaps(results: list[Result], failures: list[str]) -> None:
    """Failures come first, then growth above the limit, and then each case that is slower than its rival."""
    growths, ratios = [], []
    for result in results:
        name = f"{result.feature.name}: {result.name}"
        for resource, factor in result.excess_growth().items():
            sizes = " to ".join(f"{size:,}" for size in result.by_size)
            growths.append((factor, f"{name}: {resource} grows {factor:.1f} times from {sizes} {result.feature.unit}"))

        size, worst = max(result.by_size.items(), key=lambda item: item[1].ratio)
        if worst.ratio > 1:
            times = f"{format_time(worst.ours.seconds)} against {format_time(worst.rival.seconds)}"
            text = f"{name}, {size:,} {result.feature.unit}: {worst.ratio:.2f} times the rival's time ({times})"
            ratios.append((worst.ratio, text))

    gaps = [" ".join(failure.split()) for failure in failures]
    gaps += [text for _, text in sorted(growths, reverse=True) + sorted(ratios, reverse=True)]
    print("\n## Gaps, worst first\n")
    print("\n".join(f"{number}. {gap}" for number, gap in enumerate(gaps, 1)) or "There is none.")
