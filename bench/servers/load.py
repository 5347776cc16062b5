"""Sends one JSON request again and again with wrk, which takes little CPU time from the server beside it."""

import http.client
import json
import os
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

WRK = Path(os.environ.get("WRK") or shutil.which("wrk") or Path(__file__).parents[2] / ".cache/debian/usr/bin/wrk")
# The worker of a Python server that wakes first accepts all connections that arrive together, and the other worker
# stays idle. So the second thread connects a moment later, while the first worker is busy.
STAGGER_SECONDS = 0.02
SCRIPT = """
wrk.method, wrk.headers["Content-Type"], wrk.body = "POST", "application/json", [==[%s]==]
function setup() os.execute("sleep %s") end
function done(all)
    local e = all.errors
    print(string.format("%%d %%d %%d", all.requests, all.duration, e.connect + e.read + e.write + e.status + e.timeout))
end
"""


@dataclass(frozen=True)
class Request:
    port: int
    path: str
    body: Any

    def send(self) -> Any:
        """Send it once, and return the decoded response."""
        return json.loads(self.response_body())

    def response_body(self) -> bytes:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        try:
            connection.request("POST", self.path, json.dumps(self.body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read()
        finally:
            connection.close()
        if response.status != 200:
            raise http.client.HTTPException(f"{self.path} returned {response.status}: {text[:500]!r}")
        return text

    def repeat(self, connections: int, seconds: int, may_fail: bool = False) -> tuple[int, float]:
        """Return the number of responses and the seconds that they took. Each connection waits for its response."""
        threads = min(connections, 2)
        # `make` unpacks Debian's package, with the library that wrk needs beside it.
        environment = os.environ | {"LD_LIBRARY_PATH": ":".join(map(str, WRK.parents[1].glob("lib/*-linux-gnu")))}
        with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
            script.write(SCRIPT % (json.dumps(self.body, separators=(",", ":")), STAGGER_SECONDS))
            script.flush()
            flags = [f"-t{threads}", f"-c{connections}", f"-d{seconds}s", "--timeout=60s", f"-s{script.name}"]
            url = f"http://127.0.0.1:{self.port}{self.path}"
            report = subprocess.check_output([WRK, *flags, url], env=environment, text=True)
        responses, microseconds, failures = map(int, report.splitlines()[-1].split())
        if failures and not may_fail:
            raise SystemExit(f"{failures} requests to {self.path} failed:\n{report}")
        # The clock of wrk starts with its last thread.
        return responses, microseconds / 1e6 + STAGGER_SECONDS * (threads - 1) / 2

    def rate(self, connections: int, seconds: int) -> float:
        responses, elapsed = self.repeat(connections, seconds)
        # Requests that wrk has left behind would otherwise take CPU time from the next measurement.
        self.send()
        return responses / elapsed


def ratio_cells(
    ours: list[float], others: list[float], target: float | None = None, is_limit: bool = False
) -> tuple[str, str]:
    """Format the median and range of the rounds' ratios, and the target, which is a minimum unless `is_limit`."""
    ratios = sorted(a / b if b else float("inf") for a, b in zip(ours, others, strict=True))
    measured = f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
    if not target:
        return measured, ""

    sign, is_met = ("≤", median(ratios) <= target) if is_limit else ("≥", median(ratios) >= target)
    return measured, f"{sign} {target:g}{'' if is_met else ', **missed**'}"


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)
