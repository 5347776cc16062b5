"""Parses the times that a text file can only hold as text. Such a file has offsets, but no time zone."""

import datetime
import re
import zoneinfo
from typing import Any

import pandas

from ..errors import NotServable
from ..loaded import Loaded, Version
from ..serving.columns import ISO_DATE
from . import samples
from .features import listed
from .matching import works

OFFSET = re.compile(r"Z?|[-+][01]\d(:?[0-5]\d)?")


def with_dates(sample: Any) -> Any:
    def are_dates(values: Any) -> bool:
        return values.count() > 0 and all(isinstance(cell, str) and ISO_DATE.match(cell) for cell in values.dropna())

    labels = [label for label in sample.columns if are_dates(sample[label])]
    if not labels:
        raise NotServable("the sample has no dates")
    return sample.assign(**{one: samples.parse_times(sample[one], len(offsets_of(sample[one])) > 1) for one in labels})


def offsets_of(times: Any) -> set[datetime.timedelta | None]:
    return {pandas.Timestamp(time).utcoffset() for time in times if isinstance(time, str)}


def checked(loaded: Loaded, texts: Any, version: Version) -> Loaded:
    """Refuses a model that takes times whose zone is unknown. `texts` is its sample before `with_dates`."""
    # The node has also searched the rows that the sample leaves out.
    offsets = (filter(OFFSET.fullmatch, column.get("offsets", ())) for column in samples.converted_columns())
    later = dict(zip(texts, offsets, strict=False))
    labels = [column.label for column in loaded.form.columns if column.kind == "datetime"]
    times = {label: [*texts[label], *(f"2000-01-01T00:00{one}" for one in later.get(label, ()))] for label in labels}
    unknown = [f"'{label}'" for label in labels if not shows_zone(offsets_of(times[label]))]
    if unknown and works(loaded.predict, loaded.samples[0]):
        text = (
            f"the offsets in {listed(unknown)} of the sample do not determine a time zone; give a sample whose times "
            "have their zone, by `--sample rows.parquet` or through the Python client"
        )
        version.refuse_or_warn(text, f"The model may get the wrong hour, because {text}.")
    return loaded


def shows_zone(offsets: set[datetime.timedelta | None]) -> bool:
    """Whether they are one offset that no zone has for only part of this year. Zero counts as UTC."""
    if len(offsets) > 1 or not any(offsets):
        return len(offsets) <= 1
    year = datetime.datetime.now(datetime.timezone.utc).year  # noqa: UP017 - for Python 3.10
    zones = map(zoneinfo.ZoneInfo, zoneinfo.available_timezones())
    years = [{datetime.datetime(year, month, 1, tzinfo=zone).utcoffset() for month in range(1, 13)} for zone in zones]
    return bool(years) and not any(offsets < used for used in years)
