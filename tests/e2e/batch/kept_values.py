"""The kinds of kept columns in the test of conservation: their values, and what counts as the same value."""

import base64
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from random import Random

import numpy as np
import pyarrow as pa

# A CSV output puts an apostrophe before these strings, and before no others.
FORMULAS = ["=1+1", "@SUM(A1)", "-2+3*cmd|' /C calc'!A0", "+HYPERLINK(A1)"]
PLAIN_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?")


@dataclass(frozen=True)
class Kind:
    arrow: pa.DataType
    sql: str
    values: list
    # Turns a value that is not null into a form that can be compared, from its own type or from text.
    parse: Callable

    def meaning(self, value):
        return None if value is None else self.parse(value)


def from_json(text):
    """No number passes through a float."""
    return json.loads(text, parse_float=Decimal)


def to_json(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(key)}: {to_json(one)}" for key, one in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(to_json, value)) + "]"
    if isinstance(value, Decimal):
        return format(value, "f")
    if isinstance(value, float) and np.isinf(value):
        return f'"{json.dumps(value)}"'
    return json.dumps(value, ensure_ascii=False, default=lambda time: time.isoformat())


def to_cell(value):
    return "" if value is None else value if isinstance(value, str) else to_json(value).strip('"')


def number(value):
    return Decimal(str(value))


def single(value):
    """An FP32 value may be widened, or written with the fewest digits that identify it."""
    return number(np.float32(value))


def boolean(value):
    return value if isinstance(value, bool) else {"true": True, "false": False}[value]


def text(value):
    if not isinstance(value, str):
        raise TypeError("it is no string")
    return value


def day(value):
    return date.fromisoformat(value) if isinstance(value, str) else value


def instant(value):
    """A time that has lost its zone equals none that has one."""
    time = datetime.fromisoformat(value) if isinstance(value, str) else value
    return time.astimezone(UTC) if time.tzinfo else time


def integers(arrow, sql):
    limits = np.iinfo(arrow.to_pandas_dtype())
    values = [0, 7, limits.min, limits.max, limits.max - 1, limits.max // 1024 + 2]
    return Kind(arrow, sql, values, number)


def decimals(precision, scale, *values):
    return Kind(pa.decimal128(precision, scale), f"numeric({precision}, {scale})", list(map(Decimal, values)), number)


def strings(*values):
    return Kind(pa.string(), "text", list(values), text)


def lists(item, *values):
    def parse(value):
        return [item.meaning(one) for one in (from_json(value) if isinstance(value, str) else value)]

    return Kind(pa.list_(item.arrow), f"{item.sql}[]", list(values), parse)


def objects(fields, *values):
    def parse(value):
        value = from_json(value) if isinstance(value, str) else value
        return {name: fields[name].meaning(one) for name, one in value.items() if one is not None}

    return Kind(pa.struct({name: kind.arrow for name, kind in fields.items()}), "jsonb", list(values), parse)


def signed_ids():
    """Base64 of random bytes, in both alphabets, that begins with a sign."""
    random = Random(0)
    contents = [b"\xf8" + random.randbytes(size) for size in (8, 9, 10, 15)]
    return [encode(one).decode() for one in contents for encode in (base64.b64encode, base64.urlsafe_b64encode)]


LONG = integers(pa.int64(), "bigint")
DOUBLE = Kind(pa.float64(), "float8", [0.1, -2.5, 3.0, 1 / 3, 1e-7, 1e22, 1.7976931348623157e308, 5e-324], number)
WORDS = strings("plain", "", "NA", "null", " padded ", "a,b;c", 'say "hi"', "it's", "two\nlines", "größe 😀", "a\\b")
DAYS = Kind(pa.date32(), "date", [date(2026, 12, 26), date(2024, 2, 29), date(1969, 12, 31), date(9999, 12, 31)], day)
TIMES = ["2026-10-25T02:30:00+02:00", "2026-10-25T02:30:00+01:00", "1969-12-31T23:59:59.999999-08:00"]
KINDS = {
    "int8": integers(pa.int8(), "smallint"),
    "int16": integers(pa.int16(), "smallint"),
    "int32": integers(pa.int32(), "integer"),
    "int64": LONG,
    "uint8": integers(pa.uint8(), "smallint"),
    "uint16": integers(pa.uint16(), "integer"),
    "uint32": integers(pa.uint32(), "bigint"),
    "uint64": integers(pa.uint64(), "numeric(20)"),
    "huge": decimals(38, 0, "1", "9007199254740993", "-" + "9" * 38, "12345678901234567890123"),
    "price": decimals(12, 2, "0.10", "-19.99", "100.00", "9999999999.99"),
    "precise": decimals(38, 18, "0.5", "0.123456789012345678", "-12345678901234567890.000000000000000001"),
    "float32": Kind(pa.float32(), "real", [0.1, -2.5, 16777216.0, 1e-7, 3.4e38], single),
    "float64": DOUBLE,
    "unbounded": Kind(pa.float64(), "float8", [1.5, float("inf"), float("-inf")], number),
    "day": DAYS,
    "zoned": Kind(
        pa.timestamp("us", "Europe/Berlin"), "timestamptz", list(map(datetime.fromisoformat, TIMES)), instant
    ),
    "flag": Kind(pa.bool_(), "boolean", [True, False], boolean),
    "nothing": Kind(pa.null(), "text", [None], text),
    "words": WORDS,
    "digits": strings("12", "007", "0", "1.50", "1e5", "12E3", "-0012", "9007199254740993", "1" * 25),
    "phones": strings("+4930123456", "+15551234567", "+1 (555) 123 x4"),
    "signed": strings("-ve", "@name", "-5%", "+A", "-1.5", *FORMULAS),
    "tokens": strings(*signed_ids()),
    "longs": lists(LONG, [], [1, 2], [None, 3], [2**53 + 1], [-(2**63), 2**63 - 1]),
    "doubles": lists(DOUBLE, [], [0.1, 1 / 3], [1e22, None], [2.0]),
    "tags": lists(WORDS, [], ["vip", "007"], ["a,b", 'say "hi"', None], ["", "NULL", "{x}"]),
    "record": objects(
        {"n": LONG, "f": DOUBLE, "s": WORDS},
        {"n": 1, "f": 0.1, "s": "007"},
        {"n": 2**53 + 1, "f": 2.0, "s": 'say "hi"'},
        {"n": None, "f": None, "s": "=1+1"},
    ),
}
# The column that partitions a Delta source.
PARTITIONS = [
    strings("7", "10", "2"),
    strings("007", "7", "01"),
    strings("a b", "a/b", "x=1", "ü"),
    KINDS["int32"],
    DAYS,
]


def is_conserved(kind, source, output, *, from_csv, to_csv):
    """Whether a value of the output is the one that was read from the source."""
    if to_csv and source in FORMULAS:
        return output == f"'{source}"
    # CSV has one form for null and the empty string.
    if (from_csv or to_csv) and source in (None, ""):
        return output in (None, "")
    # Nothing tells that such a cell is a string. As a number it must still have all of its digits.
    if from_csv and kind.parse is text and PLAIN_NUMBER.fullmatch(source) and not isinstance(output, str):
        return output is not None and number(source) == number(output)
    try:
        return kind.meaning(source) == kind.meaning(output)
    except (ArithmeticError, AttributeError, KeyError, TypeError, ValueError):
        return False
