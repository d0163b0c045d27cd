"""Leases a job's episodes from the node, and runs each on a thread of this process."""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable
from typing import Any

from ._agent import Episode, ModelError, Unavailable
from ._calls import Calls
from ._errors import EpisodeError, Error, notify
from ._leases import ABORT_TIME_MAX_S, abort, abort_orphans, noted
from ._node import Node, Refused

_ASK_EVERY_S = 0.05
_PAUSE_AFTER_FAILURE_S = 0.2
# So many causes of retries are shown, each once.
_CAUSES_SHOWN_MAX = 20


class Episodes:
    """Runs episodes from its creation until `close`, or until `failure` is set."""

    def __init__(self, node: Node, job: str, agent: Callable[[Episode], Any], calls: Calls, concurrency: int) -> None:
        self.failure: BaseException | None = None
        self._node, self._job, self._agent, self._calls = node, job, agent, calls
        self._slots = threading.Semaphore(concurrency)
        self._open: dict[str, dict[str, Any]] = {}
        self._shown: set[str] = set()
        abort_orphans(node)
        self._leasing = threading.Thread(target=self._lease, name="starling-leases", daemon=True)
        self._leasing.start()

    def close(self) -> None:
        """Gives the open episodes back, so that others can run them at once. Their agents fail at their next call."""
        self._calls.closed.set()
        self._leasing.join(ABORT_TIME_MAX_S)
        for lease in list(self._open.values()):
            if not self._abort(lease, "its Python process stopped running episodes"):
                break

    def _lease(self) -> None:
        while not self._calls.closed.is_set() and self.failure is None:
            if not self._slots.acquire(timeout=_ASK_EVERY_S):
                continue
            try:
                lease = self._node.request("/v1/episodes", {"job": self._job, "agent": "python"})
            except Refused as error:
                self._slots.release()
                # A job that is queued or over is not found; the iteration notices its end, and a lost node.
                if error.status not in (404, 429, 503):
                    self.failure = error
                self._calls.closed.wait(_ASK_EVERY_S)
                continue
            if self._calls.closed.is_set():
                self._abort(lease, "its Python process stopped running episodes")
                return
            self._open[lease["episode"]] = lease
            threading.Thread(target=self._run, args=(lease,), name="starling-episode", daemon=True).start()

    def _run(self, lease: dict[str, Any]) -> None:
        try:
            purpose = "train" if lease["purpose"] == "train" else "eval"
            episode = Episode(lease["task"], lease["base_url"], lease["api_key"], lease["model"], lease["seed"], lease["task_set"], purpose)
            with noted(self._node, lease["episode"], lease["api_key"]):
                self._end(lease, self._calls.awaited(self._agent(episode)))
        except BaseException as error:  # Even `sys.exit` in an agent has to reach the caller.
            if not self._calls.closed.is_set():
                self._fail(lease, error)
        finally:
            if not self._calls.closed.is_set():
                del self._open[lease["episode"]]
            self._slots.release()

    def _end(self, lease: dict[str, Any], result: Any) -> None:
        try:
            reward, metrics = result if isinstance(result, tuple) else (result, {})
            reward = reward if isinstance(reward, (list, dict)) else float(reward)
            # NumPy's numbers are none for JSON.
            body = json.loads(json.dumps({"reward": reward, "metrics": metrics}, default=float, allow_nan=False))
        except (TypeError, ValueError):
            raise EpisodeError(f"expected a finite reward, or a pair of it and a dict of metrics, got {result!r:.200}") from None
        self._node.insist(f"/v1/episodes/{lease['episode']}/end", body, lease["api_key"])

    def _fail(self, lease: dict[str, Any], error: BaseException) -> None:
        """Retries what the environment or the mesh is to blame for, and stops at the user's own mistakes."""
        if isinstance(error, Unavailable):
            # With this beginning the leader's status shows the cause.
            cause = f"environment unavailable: {error}"
        else:
            cause = str(error) if isinstance(error, Error) else f"the agent raised {type(error).__name__}: {error}"
        task = f"task {lease['task_id']} of the set {lease['task_set']}"
        was_open = self._is_open(lease)
        self._abort(lease, cause)
        if not was_open:
            return
        if isinstance(error, Unavailable) or (isinstance(error, (ModelError, Refused)) and error.status in (408, 429, 502, 503, 504)):
            if cause not in self._shown and len(self._shown) < _CAUSES_SHOWN_MAX:
                self._shown.add(cause)
                notify(f"{task} is retried: {cause}")
            self._calls.closed.wait(_PAUSE_AFTER_FAILURE_S)
            return
        failure = EpisodeError(f"{task}: {cause}\nThe task is {lease['task']!r:.300}", lease["task_id"])
        failure.__cause__ = error.__cause__ if isinstance(error, Error) else error
        self.failure = self.failure or failure

    def _is_open(self, lease: dict[str, Any]) -> bool:
        """An episode that another client took over, or that a restart lost, fails in whatever way the agent's SDK has."""
        with contextlib.suppress(Refused):
            return any(episode["state"] == "open" for episode in self._node.request("/v1/episodes", key=lease["api_key"])["data"])
        return False

    def _abort(self, lease: dict[str, Any], cause: str) -> bool:
        return abort(self._node, lease["episode"], lease["api_key"], cause)
