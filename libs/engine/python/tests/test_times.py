"""A time input reads the zone of a time correctly, or refuses it."""

import importlib
import unittest

import fake_node  # noqa: F401 - makes the runner importable
import pandas as pd

columns = importlib.import_module("starling_runner.serving.columns")
errors = importlib.import_module("starling_runner.errors")

TIME = columns.Column("t", "datetime", zone="UTC")


class Times(unittest.TestCase):
    def test_offsets_and_utc_are_read(self) -> None:
        local = ["T18:00", " 18:00:00.000 ", "T18", "T180000", " 6:00 PM"]
        in_utc = ["T18:00:00Z", " 18:00:00 UTC", " 18:00 GMT"]
        with_offset = ["T20:00:00+02:00", " 20:00:00+02", " 14:00:00 -0400"]
        for time in local + in_utc + with_offset:
            self.assertEqual(TIME.parsed(f"2026-07-10{time}".encode()), pd.Timestamp("2026-07-10T18:00Z"), time)
        self.assertEqual(TIME.parsed(b"2026-07-10"), pd.Timestamp("2026-07-10T00:00Z"))

    def test_other_zones_are_refused(self) -> None:
        for zone in ["CEST", "EDT", "GMT+2", "UTC+02:00", "Europe/Berlin"]:
            with self.subTest(zone), self.assertRaisesRegex(errors.WrongInput, "write a zone as an offset"):
                TIME.parsed(f"2026-07-10 18:00:00 {zone}".encode())
