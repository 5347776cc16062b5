"""Drift and label joins compare times by their value, whatever their spelling or type."""

import json
import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import onnx_file
import pandas as pd
import pytest
import warm_python

from node import Node, eventually

ZONE = "Europe/Berlin"
CODE = """
import pandas
sample = pandas.DataFrame({"at": pandas.to_datetime(["2026-01-01"]).tz_localize(ZONE), "x": [1.5]})
independent_rows = True
def predict(rows):
    return rows["x"]
"""
DAYS = pd.Series(pd.to_datetime(["2026-01-05", "2026-03-29", "2026-07-01", "2026-10-25"]).repeat(30))
LOCAL = {
    "dates": DAYS.dt.strftime("%Y-%m-%d"),
    "with a space": DAYS.dt.strftime("%Y-%m-%d %H:%M:%S"),
    "with fractions": DAYS.dt.strftime("%Y-%m-%dT%H:%M:%S.%f"),
    "date32": DAYS.dt.date,
    "timestamps": DAYS,
}
WITH_OFFSETS = {
    "offsets": DAYS.dt.tz_localize(ZONE).map(pd.Timestamp.isoformat),
    "in UTC": DAYS.dt.tz_localize(ZONE).dt.tz_convert("UTC").dt.strftime("%Y-%m-%dT%H:%M:%SZ"),
    "zoned timestamps": DAYS.dt.tz_localize(ZONE).dt.tz_convert("Asia/Tokyo"),
}


def setUpModule():
    global folder, node
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory(prefix="starling-times-")))
    unittest.enterModuleContext(warm_python.as_default("pandas"))
    unittest.enterModuleContext(mock.patch.dict(os.environ, STARLING_PYTHON_ENV="PYTHONPATH"))
    node = Node("--job-places", folder)
    unittest.addModuleCleanup(node.stop)


def table(times):
    rows = pd.DataFrame({"at": times, "x": [float(row % 30) for row in range(len(times))]})
    rows = rows.assign(shop=rows.x.astype(int), truth=rows.x)
    is_text = isinstance(times[0], str)
    path = folder / ("rows.csv" if is_text else "rows.parquet")
    rows.to_csv(path, index=False) if is_text else rows.to_parquet(path)
    return path


def serve(model, zone, sent, **capture):
    """`zone` is that of the time input, which may be None. For "text", the model takes a string."""
    if zone == "text":
        node.serve(model, "v1", onnx_file.identity([("at", "name", "BYTES", [-1]), ("x", "output", "FP64", [-1])]))
    else:
        (folder / model).mkdir()
        (folder / model / "model.py").write_text(CODE.replace("ZONE", repr(zone)))
        node.run("model", "push", model, folder / model)
    node.apply("Model", model, {"capture": capture, "passThrough": ["shop"]})
    rows = [{"at": time, "x": row % 30, "shop": row % 30} for row, time in enumerate(sent)]
    eventually("it is served", lambda: node.post(f"/v1/models/{model}:predict", rows)[0] == 200)


def has_drifted(model, times):
    report = json.loads(node.run("drift", model, "--reference", table(times), "-o", "json"))
    return {column["column"]: column["drifted"] for column in report["columns"]}["at"]


def joined(model, times, **settings):
    labels = {"from": str(table(times)), "column": "truth", "by": ["shop", "at"], **settings}
    node.apply("Quality", model, {"labels": labels, "score": "output", "task": "regression"})
    done = node.attempt("quality", model)
    return " ".join((done.stdout + done.stderr).split())


class Times(unittest.TestCase):
    def assert_same(self, model, spellings, **settings):
        for name, times in spellings.items():
            with self.subTest(name):
                self.assertIn(f"{len(DAYS)} matched", joined(model, times, **settings))
                self.assertFalse(has_drifted(model, times))

    def test_a_time_input_has_one_value_in_its_zone(self):
        serve("zoned", ZONE, WITH_OFFSETS["in UTC"])
        self.assert_same("zoned", {"dates": LOCAL["dates"]})
        self.assertTrue(has_drifted("zoned", DAYS + pd.Timedelta(days=1)))

    @pytest.mark.long
    def test_each_pair_of_spellings(self):
        for number, sent in enumerate([LOCAL["dates"], LOCAL["with fractions"], WITH_OFFSETS["offsets"]]):
            serve(f"pairs{number}", ZONE, sent)
            self.assert_same(f"pairs{number}", LOCAL | WITH_OFFSETS)
        for zone in None, "text":
            serve(f"local-{zone}".lower(), zone, LOCAL["with fractions"])
            self.assert_same(f"local-{zone}".lower(), LOCAL)

    @pytest.mark.long
    def test_an_offset_on_one_side_needs_a_zone(self):
        serve("open", "text", WITH_OFFSETS["offsets"])
        self.assert_same("open", WITH_OFFSETS)
        self.assertRegex(joined("open", LOCAL["dates"]), " 0 matched.*Set `labels.timeZone`")
        self.assertIn(f"{len(DAYS)} matched", joined("open", LOCAL["dates"], timeZone=ZONE))

    @pytest.mark.long
    def test_a_hashed_time_is_found_in_the_same_spelling(self):
        serve("hashed", ZONE, LOCAL["with a space"], hash=["at"])
        self.assertIn(f"{len(DAYS)} matched", joined("hashed", LOCAL["with a space"]))


if __name__ == "__main__":
    unittest.main()
