"""Leases a job's episodes from the node, and runs each on a thread of this process."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import threading
import time
from collections.abc import Callable
from typing import Any

from ._agent import Episode, ModelError, Unavailable, _result_fields
from ._calls import Caller, Calls
from ._errors import EpisodeError, Error, Notices, without_numbers
from ._failures import FailurePolicy
from ._leases import ABORT_TIME_MAX_S, Worker, abort_orphans
from ._node import PATIENCE_S, Node, Refused
from ._solver import AgentSolver, Solver

Lease = dict[str, Any]

_ASK_EVERY_S = 0.05
_ORPHANS_EVERY_S = 2
_WATCH_EVERY_S = 1
# The node drops an episode after 15 minutes without a sign of life, and a tool call may take longer.
_KEEP_ALIVE_EVERY_S = 60
_PAUSE_AFTER_FAILURE_S = 0.2
_TRANSIENT_STATUSES = (408, 429, 502, 503, 504)


@dataclasses.dataclass(eq=False)
class _Attempt:
    """One call of the solver, for an episode or a group."""

    leases: list[Lease]
    calls: Calls
    begun: float = dataclasses.field(default_factory=time.monotonic)
    # The time that counts towards `episode_timeout`.
    used_s: float = 0
    # Whoever takes this lock decides how the attempt ends: its own thread, or the watchdog. It is never released.
    decided: threading.Lock = dataclasses.field(default_factory=threading.Lock)


class Episodes:
    """Runs episodes from its creation until `close`, or until `failure` is set."""

    def __init__(self, node: Node, entry: dict[str, Any], solver: Solver, caller: Caller, policy: FailurePolicy) -> None:
        self.failure: BaseException | None = None
        self._node, self._job, self._solver, self._caller, self._policy = node, entry["job"], solver, caller, policy
        self._straggler_timeout_s = entry.get("straggler_timeout_s") or math.inf
        self._longest_s = 0.0
        self._worker = Worker(node)
        self._open: set[_Attempt] = set()
        self._ended = threading.Condition()
        self._closed = threading.Event()
        self._retries = Notices()
        # An outage must not use up the notices of the user's own errors and timeouts.
        self._counted = Notices()
        self._limits = Notices()
        self._leasing = self._spawn("leases", self._lease)
        self._spawn("keep-alive", self._keep_alive)
        self._spawn("watchdog", self._watch)

    def close(self) -> None:
        """Gives the open episodes back, so that others can run them at once. Their agents fail at their next call."""
        self._closed.set()
        self._leasing.join(ABORT_TIME_MAX_S)
        for attempt in self._attempts():
            self._release(attempt)
        self._worker.close()

    def _spawn(self, name: str, function: Callable[..., None], *arguments: Any) -> threading.Thread:
        def run() -> None:
            try:
                function(*arguments)
            except Exception as error:  # Without this thread, the script would wait for ever.
                self.failure = self.failure or error

        thread = threading.Thread(target=run, name=f"starling-{name}", daemon=True)
        thread.start()
        return thread

    def _attempts(self) -> list[_Attempt]:
        with self._ended:
            return list(self._open)

    def _has_room(self) -> bool:
        episodes = sum(len(attempt.leases) for attempt in self._open)
        # The leader revokes a straggler only after further steps, which need a slot.
        are_all_late = all(attempt.used_s > self._longest_s + self._straggler_timeout_s for attempt in self._open)
        return episodes < self._solver.open_max * (2 if are_all_late else 1)

    def _release(self, attempt: _Attempt) -> None:
        attempt.calls.close()
        with self._ended:
            self._open.discard(attempt)
            self._ended.notify()

    def _lease(self) -> None:
        request = {"job": self._job, "agent": "python", "worker": self._worker.name, "group": self._solver.takes_groups}
        orphans_due = 0.0
        while not self._closed.is_set() and self.failure is None:
            with self._ended:
                if not self._ended.wait_for(self._has_room, _ASK_EVERY_S) or self.failure is not None:
                    continue
            if time.monotonic() >= orphans_due:
                abort_orphans(self._node)
                orphans_due = time.monotonic() + _ORPHANS_EVERY_S
            try:
                first = self._node.request("/v1/episodes", request)
            except Refused as error:
                # A job that is queued or over is not found; the iteration notices its end, and a lost node.
                if error.status not in (404, *_TRANSIENT_STATUSES):
                    raise
                self._closed.wait(_ASK_EVERY_S)
                continue
            leases = [first, *({**first, **own} for own in first.get("rest_of_group", ()))]
            if self._closed.is_set():
                for lease in leases:
                    self._abort(lease, "its Python process stopped running episodes")
                return
            attempt = _Attempt(leases, Calls(self._caller, self._policy.timeout is not None))
            with self._ended:
                self._open.add(attempt)
            self._spawn("episode", self._run, attempt)

    def _keep_alive(self) -> None:
        while not self._closed.wait(_KEEP_ALIVE_EVERY_S):
            for attempt in self._attempts():
                for lease in attempt.leases:
                    # The question itself is the sign of life.
                    self._open_state(lease)

    def _watch(self) -> None:
        """Abandons the attempts whose episodes the node has revoked, and those that are out of time."""
        timeout = self._policy.timeout or math.inf
        interval = min(_WATCH_EVERY_S, timeout / 10)
        while not self._closed.wait(interval):
            attempts = [attempt for attempt in self._attempts() if time.monotonic() - attempt.begun >= interval]
            try:
                listed = self._node.request(f"/v1/episodes?worker={self._worker.name}")["data"] if attempts else []
            except Refused:
                continue
            # A node of release 0.5.0 lists all its episodes, and has no `awaits_model`.
            waits = {it["episode"]: it.get("awaits_model", it["in_flight"] > 0) for it in listed if it["state"] == "open"}
            for attempt in attempts:
                own_waits = [waits[lease["episode"]] for lease in attempt.leases if lease["episode"] in waits]
                # Counting intervals also leaves out the time in which this process was suspended.
                if attempt.calls.active_threads > sum(own_waits):
                    attempt.used_s += interval
                if (not own_waits or attempt.used_s >= timeout) and attempt.decided.acquire(blocking=False):
                    self._spawn("abandon", self._time_out if own_waits else self._drop_revoked, attempt)

    def _drop_revoked(self, attempt: _Attempt) -> None:
        if not self._closed.is_set():
            notice = "it was late, was no longer needed, or lost its lease. Such episodes run again if the job needs them"
            self._retries.add(f"the node has revoked an episode of {_task(attempt.leases)}: {notice}", "revoked")
        self._release(attempt)

    def _time_out(self, attempt: _Attempt) -> None:
        cause = f"it exceeded `episode_timeout` of {self._policy.timeout} s"
        ends = [self._abort(lease, cause, isinstance(self._solver, AgentSolver), "timeout") for lease in attempt.leases]
        if ends[0] is None:
            self._policy.note_timeout()
            self._counted.add(f"{_task(attempt.leases)} is retried: {cause}", cause)
        else:
            self._tell_limit(ends[0], _task(attempt.leases), cause, "timeout")
        self._release(attempt)

    def _run(self, attempt: _Attempt) -> None:
        leases, failure = attempt.leases, None
        try:
            results = self._solver.solve(self._node, attempt.calls, [_episode(lease) for lease in leases])
            requests = list(zip(leases, map(_end_request, leases, results)))
        except BaseException as error:  # Even `sys.exit` in an agent has to reach the caller.
            failure = error
        if not attempt.decided.acquire(blocking=False):
            return
        if failure is not None:
            self._fail(leases, failure)
        elif all(attempt.calls.each(lambda pair: self._end(*pair), requests)):
            self._policy.note_success()
            self._longest_s = max(self._longest_s, attempt.used_s)
        self._release(attempt)

    def _end(self, lease: Lease, body: Any) -> bool:
        try:
            self._node.insist(f"/v1/episodes/{lease['episode']}/end", body, lease["api_key"])
        except Refused as error:
            self._fail([lease], error)
            return False
        return True

    def _fail(self, leases: list[Lease], error: BaseException) -> None:
        """Retries what the environment or the mesh is to blame for, goes on after a limit, and stops at the user's own mistakes."""
        if self._closed.is_set():
            return
        if isinstance(error, Unavailable):
            # With this beginning the leader's status shows the cause.
            cause = f"environment unavailable: {error}"
        else:
            cause = str(error) if isinstance(error, Error) else f"the agent raised {type(error).__name__}: {error}"
        first, task = leases[0], _task(leases)
        states = [self._open_state(lease) for lease in leases]
        # An invalid reward is an `Error`, and `sys.exit` is no `Exception`. A limit excuses neither.
        agent_raised = isinstance(self._solver, AgentSolver) and isinstance(error, Exception) and not isinstance(error, Error)
        is_transient = _is_transient(error, agent_raised and states[0].get("last_call_failed", False))
        is_counted = self._policy.error_rate_max > 0 and isinstance(error, Exception) and all(states) and not is_transient
        ends = [self._abort(lease, cause, agent_raised and not is_transient, "error" if is_counted else None) for lease in leases]
        if not all(states):
            return
        if ends[0] is not None:
            self._tell_limit(ends[0], task, cause, type(error).__name__)
        elif is_transient or (is_counted and self._policy.note_error()):
            if not (is_transient and self._is_model_loading()):
                (self._retries if is_transient else self._counted).add(f"{task} is retried: {cause}", without_numbers(cause))
            self._closed.wait(_PAUSE_AFTER_FAILURE_S)
        else:
            message = f"{task}: {cause}\nThe task is {first['task']!r:.300}"
            if is_counted:
                message += f"\nThe last {self._policy.window} attempts exceed `max_error_rate` of {self._policy.error_rate_max}."
            failure = EpisodeError(message, first["task_id"])
            failure.__cause__ = error.__cause__ if isinstance(error, Error) else error
            self.failure = self.failure or failure

    def _tell_limit(self, end: str, task: str, cause: str, kind: str) -> None:
        if end == "prompt_too_long":
            self._limits.add(f"an episode of {task} is not scored: {cause}", task)
        else:
            notice = f"episodes that reach the limit `{end}` without a reward get `episode.limit_reward`; in {task}, {cause}"
            self._limits.add(notice, f"{end} {kind}")

    def _is_model_loading(self) -> bool:
        """Requests time out while vLLM starts, which takes minutes. The progress display names that wait."""
        with contextlib.suppress(Refused):
            return bool(self._node.request("/starling/v1/status").get("loading"))
        return False

    def _open_state(self, lease: Lease) -> dict[str, Any]:
        """Empty for an episode that another client took over, or that a restart lost. It fails in whatever way the agent's SDK has."""
        with contextlib.suppress(Refused):
            return next((it for it in self._node.request("/v1/episodes", key=lease["api_key"])["data"] if it["state"] == "open"), {})
        return {}

    def _abort(self, lease: Lease, cause: str, agent_failed: bool = False, counted_as: str | None = None) -> str | None:
        """Gives the episode back. If its agent failed after a limit, the node ends it instead, and this returns that end."""
        path = f"/v1/episodes/{lease['episode']}/abort"
        body = {"cause": cause, **({"end": counted_as} if counted_as else {})}
        try:
            if agent_failed and _node_records_ends(lease):
                # The node may have to replicate a rollout first.
                return self._node.insist(path, {**body, "agent_failed": True}, lease["api_key"]).get("end")
            # The node reports a counted failure to the leader first, and would keep the episode if this request ended early.
            self._node.request(path, body, lease["api_key"], PATIENCE_S if counted_as else ABORT_TIME_MAX_S)
        except Refused as error:
            # A node of release 0.5.0 refuses the field `end`.
            if counted_as and error.status == 400:
                return self._abort(lease, cause, agent_failed)
        return None


def _is_transient(error: BaseException, last_call_failed: bool) -> bool:
    # A node of release 0.5.0 refuses the calls of such an episode at once, but lists it as open for a moment longer.
    if getattr(error, "code", None) == "lease_lost":
        return True
    if isinstance(error, (ModelError, Refused)):
        return error.status in _TRANSIENT_STATUSES
    # Each SDK has its own exceptions, so the node's word counts, unless the SDK says that the request was wrong.
    return isinstance(error, Unavailable) or (last_call_failed and getattr(error, "status_code", None) in (None, *_TRANSIENT_STATUSES))


def _task(leases: list[Lease]) -> str:
    return f"task {leases[0]['task_id']} of the set {leases[0]['task_set']}"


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
