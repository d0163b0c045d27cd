"""Rates the answers that an application got from a served model."""

from __future__ import annotations

import json
import os
import urllib.error
import urllib.request
from collections.abc import Mapping, Sequence

from ._job_file import as_json
from ._node import Node, Refused

_TIME_MAX_S = 30


def rate(
    id: str | Sequence[str],
    reward: float,
    *,
    metrics: Mapping[str, float] | None = None,
    base_url: object = None,
    api_key: str | None = None,
    data: str | os.PathLike[str] | None = None,
) -> None:
    """Rates a response from `/learn/v1`, and returns once the rating is on a disk. Repeating the call is safe.

    Args:
        id: The response's `id`, or the ids of all responses of a conversation.
        reward: Any finite number; higher is better. `True` and `False` count as 1 and 0.
        metrics: Further numbers, whose means the job reports.
        base_url: The application's base URL, such as `client.base_url`. The default is the node that runs on `data`.
        api_key: The key with which the application made the call, if `base_url` needs one.
        data: The node's data directory. The default is `STARLING_DATA`, or else `~/.starling`.

    Raises:
        Error: Its `status` is 404 for an unknown call, 409 or 410 if the rating comes too late, and 503 if it may be repeated.
    """
    rating = {"ids": [id] if isinstance(id, str) else list(id), "reward": float(reward), "metrics": dict(metrics or {})}
    body = as_json(rating, "")
    if base_url is None:
        Node(data, (), starts=False).request("/starling/v1/feedback/rate", json.loads(body), timeout_s=_TIME_MAX_S)
        return
    # Anthropic's base URLs lack the version.
    url = str(base_url).rstrip("/").removesuffix("/v1") + "/v1/feedback"
    headers = {"content-type": "application/json", **({"authorization": f"Bearer {api_key}"} if api_key else {})}
    try:
        urllib.request.urlopen(urllib.request.Request(url, body.encode(), headers), timeout=_TIME_MAX_S).close()
    except urllib.error.HTTPError as error:
        with error:
            raise Refused.of(error.code, error.read()) from None
    except OSError as error:
        raise Refused(503, f"{url} does not answer: {error}") from None
