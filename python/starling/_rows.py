"""Writes rows of a dataset as JSON lines."""

from __future__ import annotations

import contextlib
import datetime
import decimal
import itertools
import json
import math
import os
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from pathlib import Path
from typing import Any

from . import _images
from ._columns import name_in
from ._errors import Notices, notify

# The limits of a task set: `protocol/src/task.rs`.
_ROWS_MAX = 30_000_000
_LEN_BYTES_MAX = 32 << 30
_FIRST_REPORT_AFTER_S = 3
_BATCH_ROWS = 256
_ENCODED_ROWS = 64
_BUFFER_BYTES = 1 << 20
_NOT_JSON = (TypeError, ValueError, RecursionError)
_ENDLESS = "all rows are read before the job begins, so end an endless stream with `.take(n)` or `itertools.islice(rows, n)`"


def iterable(rows: Any) -> Iterable[Any]:
    # Iterating over a DataFrame of pandas gives the names of its columns.
    if hasattr(rows, "iloc") and hasattr(rows, "columns") and hasattr(rows, "to_dict"):
        return rows.to_dict("records")
    # One of polars gives its columns.
    if hasattr(rows, "iter_rows") and hasattr(rows, "columns"):
        return rows.iter_rows(named=True)
    # A dataset converts a batch far faster than its rows one by one.
    if _is_plain_dataset(rows):
        return (dict(zip(batch, values)) for batch in rows.iter(_BATCH_ROWS) for values in zip(*batch.values()))
    return _images.undecoded(rows)


def _is_plain_dataset(rows: Any) -> bool:
    """Whether it can be read in batches. A format may change a batch, and images would fill the memory."""
    return type(rows).__module__ == "datasets.arrow_dataset" and not rows.format["type"] and "Image(" not in repr(rows.features)


def _batches(rows: Any) -> Iterator[tuple[Any, ...]]:
    remaining = iter(iterable(rows))
    if isinstance(rows, (list, tuple)) or _is_plain_dataset(rows):
        return iter(lambda: tuple(itertools.islice(remaining, _ENCODED_ROWS)), ())
    # Other sources may change a row after they have yielded it, or load an image for each, so their rows come one by one.
    return zip(remaining)


def write_rows(rows: Iterable[Any], file: Path, argument: str, needs_prompt: bool) -> None:
    notices = Notices()

    def column(index: int, name: str, value: Any) -> Any:
        place = f"{argument}, row {index}, column {name!r}"
        try:
            return _plain(value, lambda change: notices.add(f"{place}: {change}, here and in later rows", f"{name} {change}"))
        except TypeError as error:
            raise ValueError(f"{place}: {error}") from None
        except RecursionError:
            raise ValueError(f"{place}: expected values that JSON can hold, got one that contains itself or is nested too deeply") from None

    encode = json.JSONEncoder(allow_nan=False, check_circular=False).encode
    end_of_row = uuid.uuid4().hex

    def line(index: int, row: Any) -> str:
        if type(row) is not dict:
            if not isinstance(row, Mapping):
                raise TypeError(f"{argument}, row {index}: expected a dict, got {row!r:.80}")
            row = dict(row)
        if needs_prompt and name_in(row, "prompt") not in row:
            raise ValueError(f"{argument}, row {index}: expected a column `prompt`, got the columns {list(row)}")
        try:
            return encode(row) + "\n"
        except _NOT_JSON:
            return json.dumps({str(name): column(index, name, value) for name, value in row.items()}) + "\n"

    def lines(first: int, batch: tuple[Any, ...]) -> str:
        # Encoding a batch as one list takes half the time. A random string marks where its lines end.
        if all(type(row) is dict and (not needs_prompt or "prompt" in row) for row in batch):
            with contextlib.suppress(*_NOT_JSON):
                listed = encode([item for row in batch for item in (row, end_of_row)])
                return f"{listed[1:-1]}, ".replace(f', "{end_of_row}", ', "\n")
        return "".join(itertools.starmap(line, enumerate(batch, first)))

    begun, report_after_s, count, len_bytes = time.monotonic(), _FIRST_REPORT_AFTER_S, 0, 0
    with file.open("w", buffering=_BUFFER_BYTES, encoding="utf-8") as out:
        for batch in _batches(rows):
            if count + len(batch) > _ROWS_MAX or len_bytes > _LEN_BYTES_MAX:
                raise ValueError(f"{argument}: expected at most {_ROWS_MAX:,} rows and {_LEN_BYTES_MAX >> 30} GiB, got more; {_ENDLESS}")
            if time.monotonic() - begun > report_after_s:
                report_after_s += min(report_after_s, 30)
                notify(f"{argument}: read {count:,} " + (f"of {len(rows):,} rows" if isinstance(rows, Sized) else f"rows; {_ENDLESS}"))
            len_bytes += out.write(lines(count, batch) if len(batch) > 1 else line(count, batch[0]))
            count += len(batch)


def _plain(value: Any, tell: Callable[[str], None]) -> Any:
    """`value` in JSON's types. `tell` hears of what does not come back as it was."""
    kind = type(value).__name__
    if kind in ("NAType", "NaTType") or (isinstance(value, float) and not math.isfinite(value)):
        tell(f"{value} becomes None")
        return None
    if value is None or isinstance(value, (str, int, float)):
        return value
    if image := _images.encoded(value, tell):
        return image
    if isinstance(value, Mapping):
        return {str(key): _plain(item, tell) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(item, tell) for item in value]
    is_time = isinstance(value, (datetime.date, datetime.time))
    if is_time or isinstance(value, (datetime.timedelta, decimal.Decimal, uuid.UUID, os.PathLike)) or kind in ("datetime64", "timedelta64"):
        tell(f"a {kind} becomes a string")
        return value.isoformat() if is_time else str(value)
    if hasattr(value, "tolist"):  # NumPy's and PyTorch's numbers and arrays.
        return _plain(value.tolist(), tell)
    raise TypeError(f"expected values that JSON can hold, got {kind}")
