"""Rows keep their values in JSON, and labels are matched with the right predictions. pandas is the oracle."""

import decimal
import json

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from starling_client import InvalidRequest, alignment, frames


def sent(rows):
    body = json.loads(json.dumps(frames.encoded(frames.converted(rows)), allow_nan=False))
    return pd.DataFrame(body["data"], columns=body["columns"], dtype=object)


@pytest.mark.parametrize("dtype", ["float32", "Float64", "Int64", "boolean", "string", "category", "datetime64[ns]"])
def test_only_missing_values_are_sent_as_null(dtype):
    column = pd.Series([0, None, 1]).astype(dtype)
    assert [cell is None for cell in sent(column.to_frame("a")).a] == column.isna().tolist()


@pytest.mark.parametrize("library", [pd.DataFrame, lambda frame: pa.table(frame).replace_schema_metadata()])
def test_large_integers_stay_exact_next_to_floats_and_missing_values(library):
    ids = [2**53 + 1, 2**63 - 1, -(2**63)]
    rows = pd.DataFrame({"id": ids, "parent": pd.array([None, *ids[:2]], "Int64"), "price": [0.1, 1e-300, 2.0]})
    assert sent(library(rows)).to_dict("list") == rows.to_dict("list")


@pytest.mark.parametrize("zone", [None, "UTC", "Europe/Berlin"])
def test_times_keep_their_nanoseconds_and_utc_offsets_when_the_clocks_go_back(zone):
    times = pd.date_range("2026-10-25 00:00:00.000000001", periods=8, freq="37min", tz=zone)
    rows = pd.DataFrame({"time": times, "duration": times - times[3]})
    received = sent(rows)
    assert [str(pd.Timestamp(cell)) for cell in received.time] == [str(time) for time in times]
    assert [pd.Timedelta(cell) for cell in received.duration] == rows.duration.tolist()


def test_a_numpy_array_of_times_is_sent_in_iso_8601():
    assert frames.encoded(np.array(["2026-01-02T03:04", "NaT"], "datetime64[ns]")) == ["2026-01-02T03:04:00", None]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("to_key", [int, "customer {}".format, pd.Timestamp], ids=["integers", "strings", "times"])
def test_shuffled_and_incomplete_labels_are_matched_by_their_index(seed, to_key):
    random = np.random.default_rng(seed)
    labels = pd.Series(2**60 + random.permutation(50), [to_key(number) for number in range(50)], "Int64")
    predictions = pd.DataFrame({"starling_row": range(30)}, labels.sample(30, replace=True, random_state=random).index)
    known = labels.sample(35, random_state=random)
    expected = known.reindex(predictions.index).to_numpy(object, na_value=None).tolist()
    assert alignment.aligned(known, predictions) == expected


def test_labels_of_a_test_split_are_matched_with_row_numbers_only_by_position():
    predictions, labels = pd.DataFrame({"starling_row": range(3)}), pd.Series(["a", "b", "c"], [7, 0, 2])
    with pytest.raises(InvalidRequest, match="only row numbers.*to_numpy"):
        alignment.aligned(labels, predictions)
    assert alignment.aligned(labels.to_numpy(), predictions) == ["a", "b", "c"]


def test_the_labels_of_a_whole_table_are_not_matched_with_the_row_numbers_of_a_part():
    predictions, labels = pd.DataFrame({"starling_row": range(2)}), pd.Series(["a", "b", "c", "d"])
    predictions.attrs[alignment.NUMBERED_ROWS] = 2
    with pytest.raises(InvalidRequest, match=r"only row numbers.*labels.reindex\(predictions.index\)"):
        alignment.aligned(labels, predictions)
    assert alignment.aligned(labels.reindex(predictions.index), predictions) == ["a", "b"]
    predictions.index = labels.index[2:]
    assert alignment.aligned(labels, predictions) == ["c", "d"]


@pytest.mark.parametrize("labels", [[1], pd.Series([1, 0], ["x", "y"]), pd.Series([1, 0], ["a", "a"])])
def test_too_few_labels_or_an_unrelated_or_ambiguous_index_are_refused(labels):
    with pytest.raises(InvalidRequest, match="each of the 2 predictions|does not match"):
        alignment.aligned(labels, pd.DataFrame({"starling_row": [0, 1]}, ["a", "b"]))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("19.90", 19.9),
        ("1000000000000000001.00", 10**18 + 1),
        ("0.12345678901234567891", "0.12345678901234567891"),
        ("NaN", None),
    ],
)
def test_a_decimal_keeps_its_digits(text, expected):
    assert repr(sent(pd.DataFrame({"a": [decimal.Decimal(text)]})).a[0]) == repr(expected)


def test_a_label_that_is_a_long_decimal_stays_a_number():
    assert alignment.aligned([decimal.Decimal(1) / 3], pd.DataFrame(index=[0])) == [1 / 3]


@pytest.mark.parametrize(
    ("values", "dtype"),
    [
        ([1, 2, 3], "int64"),
        ([1, 2, None], "Int64"),
        ([2**64 - 1, 1, 2], "uint64"),
        ([None, 1, 2**64 - 1], "UInt64"),
        ([1, 0.5, None], "float64"),
        ([True, False, None], "object"),
    ],
)
def test_the_type_of_a_result_does_not_depend_on_how_the_rows_are_split(values, dtype):
    for size in (1, 2, 3):
        parts = [[{"a": value} for value in values[start : start + size]] for start in range(0, 3, size)]
        found = frames.joined([frames.as_frame(part, {}) for part in parts]).a
        pd.testing.assert_series_equal(found, pd.Series(values, found.index, dtype, "a"), check_exact=True)
