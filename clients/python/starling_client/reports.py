"""Turns the JSON of commands into DataFrames."""

import math
from typing import Any

PARTS_PER_MILLION = 1e6
COUNTS = ("rows", "labeled")
DRIFT_COLUMNS = ("drifted", "alarming", "measure", "score", "threshold", "psi")


def table(rows: list[dict[str, Any]], index: list[str], first_columns: tuple[str, ...] = ()) -> Any:
    """A table without rows still has its index and its first columns."""
    import pandas

    names = dict.fromkeys([*index, *first_columns, *(name for row in rows for name in row)])
    return pandas.DataFrame(rows, columns=list(names)).set_index(index)


def estimate(name: str, metric: Any) -> dict[str, float]:
    fields = {name: "value", f"{name}_low": "low", f"{name}_high": "high"}
    return {column: math.nan if metric[field] is None else metric[field] for column, field in fields.items()}


def quality(report: Any, by_period: bool) -> Any:
    import pandas

    if report["comparison"]:
        return comparison(report["comparison"])
    rows = []
    for group in report["periods" if by_period else "versions"]:
        row = {name: group[name] for name in ("version", *COUNTS)}
        if by_period:
            row["period"] = pandas.Timestamp(group["from_unix_us"], unit="us", tz="UTC")
        for metric in group["metrics"]:
            row |= estimate(metric["name"], metric)
        for of_class in group["classes"]:
            for metric in of_class["metrics"]:
                row |= estimate(f"{metric['name']}_{class_name(of_class['name'])}", metric)
        rows.append(row)
    return table(rows, ["version", "period"] if by_period else ["version"], COUNTS)


def class_name(name: str) -> str:
    """The recall of a class named "low" must not replace `recall_low`, the lower end of an interval."""
    return f"{name}_class" if name.rpartition("_")[2] in ("low", "high", "class") else name


def comparison(compared: Any) -> Any:
    rows = []
    for metric in compared["metrics"]:
        row = {"metric": metric["name"], "rows": compared["rows"], "better": metric["better"] or None}
        for side in ("baseline", "candidate", "difference"):
            row |= estimate(side, metric[side])
        rows.append(row)
    return table(rows, ["metric"], ("rows", "better"))


def drift(report: Any) -> Any:
    import pandas

    if "periods" not in report:
        return table(report["columns"] + report.get("other_columns", []), ["column"], DRIFT_COLUMNS)
    rows = [
        {"period": pandas.to_datetime(period["from"], utc=True), **column}
        for period in report["periods"]
        for column in period["columns"]
    ]
    return table(rows, ["column", "period"], DRIFT_COLUMNS)


def drift_notes(report: Any) -> list[str]:
    notes = [f"drift is not measured for {one['column']}: {one['reason']}" for one in report["left_out"]]
    if problem := report.get("other_columns_problem"):
        notes.append(f"drift is not measured for columns without a reference, such as the outputs: {problem}")
    return notes


def shares(route: Any) -> dict[str, float]:
    return {one["version"]: one["weight_ppm"] / PARTS_PER_MILLION for one in (route or {}).get("weights", ())}


def versions(model: Any, route: Any, rollouts: list[Any]) -> Any:
    last_rollouts: dict[str, Any] = {}
    for rollout in sorted(rollouts, key=lambda one: one["started_at_index"]):
        for stage in rollout["stages"]:
            labels = {stage["shadow"], *shares(stage)} - {rollout["spec"]["from"]}
            last_rollouts |= dict.fromkeys(labels, rollout)
    rows = []
    for version in model["versions"]:
        label = version["label"]
        # The nodes count for each revision of the route.
        traffic = [one for one in route.get("traffic", ()) if one["version"] == label]
        timed = [one for one in traffic if one["latency_p99_us"]]
        newest: Any = max(timed, key=lambda one: one["epoch"], default={})
        rollout = last_rollouts.get(label, {})
        rows.append(
            {
                "version": label,
                "state": version["phase"],
                "traffic": shares(route).get(label, 0.0),
                **{name: sum(one[name] for one in traffic) for name in ("requests", "errors")},
                **{f"{name}_ms": (newest.get(f"latency_{name}_us") or math.nan) / 1000 for name in ("p50", "p99")},
                "rollout": rollout.get("name"),
                "rollout_state": rollout.get("phase" if rollout.get("ending") == "none" else "ending"),
                "reason": version["reason"] or rollout.get("why") or None,
            }
        )
    return table(rows, ["version"])
