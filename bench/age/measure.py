"""Measures a join in a cluster's third year, relative to one in its first week.

    make bench-age        (QUICK=1: one month, and one round)

Both clusters are restored from the same backup with the same live models, to which `aged_backup` has added the history
of a bandit that changes its split every ten seconds.
"""

import argparse
import json
import shutil
import subprocess
import tarfile
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from node import MODELS, Node, eventually

TARGET = 1.52
MODEL_COUNT = 20
WEEK_DAYS = 7
EVENTS_PER_DAY = 8_640
# A node writes a checkpoint after so many audit events.
CHECKPOINT_EVENTS = 100_000


def timed(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def young_backup(folder: Path) -> Path:
    node = Node()
    try:
        for number in range(MODEL_COUNT):
            node.serve(f"digits-{number}", "v1", MODELS / "digits-v2.onnx")
        node.serve("digits-0", "v2", MODELS / "digits-v1.onnx")
        node.run("cluster", "backup", folder / "young.tar")
    finally:
        node.stop()
    return folder / "young.tar"


def aged_cluster(generator: Path, young: Path, days: int, stack: ExitStack) -> Node:
    """Returns when the node has written its checkpoints, as it would have over the years."""
    files, backup = young.with_name("files"), young.with_name("aged.tar")
    with tarfile.open(young) as archive:
        archive.extractall(files, filter="data")
    subprocess.run([generator, files, "digits-0", str(days)], check=True)
    with tarfile.open(backup, "w") as archive:
        for file in sorted(files.iterdir(), key=lambda file: file.name == "complete"):
            archive.add(file, file.name)
    shutil.rmtree(files)
    node = Node("--restore", backup, start_seconds=600)
    stack.callback(node.stop)
    backup.unlink()
    checkpoints, due = node.data / "snapshots/checkpoints", days * EVENTS_PER_DAY // CHECKPOINT_EVENTS
    eventually("it has its checkpoints", lambda: due < 3 or len(list(checkpoints.glob("*.checkpoint"))) >= due, 1_800)
    return node


def one_round(founder: Node, days: int) -> dict[str, float]:
    began = time.monotonic()
    node = Node("--join", founder.peer)
    try:
        seconds = {"join": time.monotonic() - began}
        gaps = node.data / "history/gaps.json"
        eventually("it has the history", lambda: not json.loads(gaps.read_text()), 1_800)
        seconds["history"] = time.monotonic() - began
        node.end()
        seconds["restart"] = timed(node.start_again)
        founder.run("node", "remove", node.node_id())
    finally:
        node.stop()
    # The last index before a checkpoint needs the longest replay.
    events = days * EVENTS_PER_DAY
    index = max(events // 2 // CHECKPOINT_EVENTS * CHECKPOINT_EVENTS, min(events, CHECKPOINT_EVENTS)) - 100
    seconds["explain"] = timed(partial(founder.run, "explain", "--model", "digits-0", "--key", "a", "--at", index))
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("generator", type=Path, help="the example aged_backup of starling-raft")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    old_days, rounds = (30, 1) if options.quick else (1_096, 7)
    with ExitStack() as stack:
        young = young_backup(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="starling-age-"))))
        clusters = {days: aged_cluster(options.generator, young, days, stack) for days in (WEEK_DAYS, old_days)}
        times: dict[tuple[str, int], list[float]] = defaultdict(list)
        for _ in range(rounds):
            for days, founder in clusters.items():
                for what, seconds in one_round(founder, days).items():
                    times[what, days].append(seconds)
        for days, founder in clusters.items():
            files = list((founder.data / "history").iterdir())
            size = sum(file.stat().st_size for file in files) / 2**20
            medians = (f"{what} {median(all):.2f} s" for (what, of), all in times.items() if of == days)
            print(f"{days} days, {size:.0f} MiB of history in {len(files)} files: {', '.join(medians)}")
    ratios = sorted(old / week for old, week in zip(times["join", old_days], times["join", WEEK_DAYS], strict=True))
    print(
        f"a join takes {median(ratios):.2f} times as long (target: at most {TARGET}); rounds: {ratios[0]:.2f} to {ratios[-1]:.2f}"
    )


if __name__ == "__main__":
    main()
