"""Leases a job's episodes from the node, and runs each on a thread of this process."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from typing import Any

from ._agent import Episode, ModelError, Unavailable, _result_fields
from ._calls import Calls
from ._errors import EpisodeError, Error, Notices
from ._leases import ABORT_TIME_MAX_S, Worker, abort_orphans
from ._node import Node, Refused
from ._solver import AgentSolver, Solver

Lease = dict[str, Any]

_ASK_EVERY_S = 0.05
_ORPHANS_EVERY_S = 2
# The node drops an episode after 15 minutes without a sign of life, and a tool call may take longer.
_KEEP_ALIVE_EVERY_S = 60
_PAUSE_AFTER_FAILURE_S = 0.2
_TRANSIENT_STATUSES = (408, 429, 502, 503, 504)


class Episodes:
    """Runs episodes from its creation until `close`, or until `failure` is set."""

    def __init__(self, node: Node, job: str, solver: Solver, calls: Calls) -> None:
        self.failure: BaseException | None = None
        self._node, self._job, self._solver, self._calls = node, job, solver, calls
        self._worker = Worker(node)
        self._open: dict[str, Lease] = {}
        self._ended = threading.Condition()
        self._retries = Notices()
        self._limits = Notices()
        self._leasing = threading.Thread(target=self._lease, name="starling-leases", daemon=True)
        self._leasing.start()
        threading.Thread(target=self._keep_alive, name="starling-keep-alive", daemon=True).start()

    def close(self) -> None:
        """Gives the open episodes back, so that others can run them at once. Their agents fail at their next call."""
        self._calls.closed.set()
        self._leasing.join(ABORT_TIME_MAX_S)
        self._worker.close()

    def _lease(self) -> None:
        request = {"job": self._job, "agent": "python", "worker": self._worker.name, "group": self._solver.takes_groups}
        orphans_due = 0.0
        while not self._calls.closed.is_set() and self.failure is None:
            with self._ended:
                if not self._ended.wait_for(lambda: len(self._open) < self._solver.open_max, _ASK_EVERY_S):
                    continue
            try:
                if time.monotonic() >= orphans_due:
                    abort_orphans(self._node)
                    orphans_due = time.monotonic() + _ORPHANS_EVERY_S
                first = self._node.request("/v1/episodes", request)
            except Exception as error:
                # A job that is queued or over is not found; the iteration notices its end, and a lost node.
                if not isinstance(error, Refused) or error.status not in (404, 429, 503):
                    self.failure = error
                self._calls.closed.wait(_ASK_EVERY_S)
                continue
            leases = [first, *({**first, **own} for own in first.get("rest_of_group", ()))]
            if self._calls.closed.is_set():
                for lease in leases:
                    self._abort(lease, "its Python process stopped running episodes")
                return
            with self._ended:
                self._open.update({lease["api_key"]: lease for lease in leases})
            threading.Thread(target=self._run, args=(leases,), name="starling-episode", daemon=True).start()

    def _keep_alive(self) -> None:
        while not self._calls.closed.wait(_KEEP_ALIVE_EVERY_S):
            with self._ended:
                leases = list(self._open.values())
            for lease in leases:
                # The question itself is the sign of life.
                self._is_open(lease)

    def _run(self, leases: list[Lease]) -> None:
        try:
            results = self._solver.solve(self._node, self._calls, [_episode(lease) for lease in leases])
            self._calls.each(lambda pair: self._end(*pair), list(zip(leases, map(_end_request, leases, results))))
        except BaseException as error:  # Even `sys.exit` in an agent has to reach the caller.
            self._fail(leases, error)
        finally:
            with self._ended:
                for lease in leases:
                    del self._open[lease["api_key"]]
                self._ended.notify()

    def _end(self, lease: Lease, body: Any) -> None:
        try:
            self._node.insist(f"/v1/episodes/{lease['episode']}/end", body, lease["api_key"])
        except Refused as error:
            self._fail([lease], error)

    def _fail(self, leases: list[Lease], error: BaseException) -> None:
        """Retries what the environment or the mesh is to blame for, goes on after a limit, and stops at the user's own mistakes."""
        if self._calls.closed.is_set():
            return
        if isinstance(error, Unavailable):
            # With this beginning the leader's status shows the cause.
            cause = f"environment unavailable: {error}"
        else:
            cause = str(error) if isinstance(error, Error) else f"the agent raised {type(error).__name__}: {error}"
        first = leases[0]
        task = f"task {first['task_id']} of the set {first['task_set']}"
        was_open = all(self._is_open(lease) for lease in leases)
        is_transient = isinstance(error, Unavailable) or (isinstance(error, (ModelError, Refused)) and error.status in _TRANSIENT_STATUSES)
        # An invalid reward is an `Error`, and `sys.exit` is no `Exception`. A limit excuses neither.
        agent_raised = isinstance(self._solver, AgentSolver) and isinstance(error, Exception) and not isinstance(error, Error)
        ends = [self._abort(lease, cause, agent_failed=agent_raised and not is_transient) for lease in leases]
        if not was_open:
            return
        if ends[0] == "prompt_too_long":
            self._limits.add(f"an episode of {task} is not scored: {cause}", task)
            return
        if ends[0] is not None:
            notice = f"episodes that reach the limit `{ends[0]}` without a reward get `episode.limit_reward`; in {task}, {cause}"
            self._limits.add(notice, f"{ends[0]} {type(error).__name__}")
            return
        if is_transient:
            self._retries.add(f"{task} is retried: {cause}", cause)
            self._calls.closed.wait(_PAUSE_AFTER_FAILURE_S)
            return
        failure = EpisodeError(f"{task}: {cause}\nThe task is {first['task']!r:.300}", first["task_id"])
        failure.__cause__ = error.__cause__ if isinstance(error, Error) else error
        self.failure = self.failure or failure

    def _is_open(self, lease: Lease) -> bool:
        """An episode that another client took over, or that a restart lost, fails in whatever way the agent's SDK has."""
        with contextlib.suppress(Refused):
            return any(episode["state"] == "open" for episode in self._node.request("/v1/episodes", key=lease["api_key"])["data"])
        return False

    def _abort(self, lease: Lease, cause: str, agent_failed: bool = False) -> str | None:
        """Gives the episode back. If its agent failed after a limit, the node ends it instead, and this returns that end."""
        path = f"/v1/episodes/{lease['episode']}/abort"
        with contextlib.suppress(Refused):
            if agent_failed and _node_records_ends(lease):
                # The node may have to replicate a rollout first.
                return self._node.insist(path, {"cause": cause, "agent_failed": True}, lease["api_key"]).get("end")
            self._node.request(path, {"cause": cause}, lease["api_key"], ABORT_TIME_MAX_S)
        return None


def _node_records_ends(lease: Lease) -> bool:
    """A node of release 0.4.0 refuses the fields `end` and `agent_failed`."""
    return "environment_seed" in lease


def _episode(lease: Lease) -> Episode:
    return Episode(
        task=lease["task"],
        base_url=lease["base_url"],
        api_key=lease["api_key"],
        model=lease["model"],
        seed=lease["seed"],
        set=lease["task_set"],
        purpose="train" if lease["purpose"] == "train" else "eval",
        environment_seed=lease.get("environment_seed"),
    )


def _end_request(lease: Lease, result: Any) -> Any:
    try:
        body = _result_fields(result)
        if not isinstance(body["reward"], (list, dict)):
            body["reward"] = float(body["reward"])
        if not _node_records_ends(lease):
            body.pop("end", None)
        # NumPy's numbers are none for JSON.
        return json.loads(json.dumps(body, default=float, allow_nan=False))
    except (TypeError, ValueError):
        raise EpisodeError(f"expected a finite reward, or a pair of it and a dict of metrics, got {result!r:.200}") from None
