"""A job's stored episodes as flat rows."""

from __future__ import annotations

import json
import time
from typing import Any

from ._errors import notify
from ._node import Node

_REPORT_EVERY_S = 5


def episode_rows(node: Node, job: str, conditions: dict[str, Any]) -> list[dict[str, Any]]:
    """`conditions` is an `EpisodeFilter` of `node/api/src/types/episode_export.rs`."""
    rows: list[dict[str, Any]] = []
    request: dict[str, Any] = {"job": job, "filter": conditions}
    missing, left_out, reported = 0, 0, time.monotonic()
    while True:
        page = node.insist("/starling/v1/jobs/episodes", request)
        rows += map(_row, page["episodes"])
        missing += page["missing"]
        left_out += sum(page["left_out"].values())
        if page["next"] is None:
            break
        request.update(cursor=page["next"], unreachable=page["unreachable"])
        if time.monotonic() - reported > _REPORT_EVERY_S:
            reported = time.monotonic()
            notify(f"found {len(rows):,} among {len(rows) + left_out:,} episodes so far")
    if missing:
        notify(f"{missing:,} of the steps' episodes are left out: they were deleted, or are only on nodes that are offline")
    if page["unreachable"]:
        notify(f"these nodes did not answer, and may store further episodes: {', '.join(it[:8] for it in page['unreachable'])}")
    return rows


def _row(episode: dict[str, Any]) -> dict[str, Any]:
    row = dict(episode["columns"])
    for table in ("task", "metrics"):
        row.update({f"{table}.{name}": value for name, value in json.loads(row.pop(table) or "{}").items()})
    contents = [it["content"] for it in episode["rows"]]
    return {**row, **(contents[-1] if contents else {}), **({"earlier": contents[:-1]} if len(contents) > 1 else {})}
