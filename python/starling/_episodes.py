"""Leases a job's episodes from the node, and runs each on a thread of this process."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any

from ._agent import Episode, ModelError, Unavailable, _current_redirect, _result_fields
from ._calls import Caller, Calls, in_thread
from ._errors import EpisodeError, Error, Notices, without_numbers
from ._failures import FailurePolicy
from ._leases import ABORT_TIME_MAX_S, Worker
from ._node import PATIENCE_S, Node, Refused
from ._solver import AgentSolver, Solver, WeightedResult

Lease = dict[str, Any]

_ASK_EVERY_S = 0.05
_ASK_AGAIN_MIN_S = 0.005
_WATCH_EVERY_S = 1
# The node drops an episode after 15 minutes without a sign of life, and a tool call may take longer.
_KEEP_ALIVE_EVERY_S = 60
_PAUSE_AFTER_FAILURE_S = 0.2
# If the watchdog is this late, the process or its node was suspended.
_GAP_MAX_S = 3
_TRANSIENT_STATUSES = (408, 429, 502, 503, 504)


@dataclasses.dataclass(frozen=True)
class _Moment:
    """The monotonic clock stands still while some systems sleep, and the calendar's does not."""

    monotonic: float
    calendar: float
    cpu: float

    @staticmethod
    def now() -> _Moment:
        return _Moment(time.monotonic(), time.time(), time.process_time())

    def idle_s(self) -> float:
        """The time since then without this process's own work, which may keep other threads from running too."""
        now = _Moment.now()
        return max(now.monotonic - self.monotonic, now.calendar - self.calendar) - (now.cpu - self.cpu)


@dataclasses.dataclass(eq=False)
class _Attempt:
    """One call of the solver, for an episode or a group."""

    leases: list[Lease]
    calls: Calls
    limit_s: float
    begun: float = dataclasses.field(default_factory=time.monotonic)
    # The time that counts towards `limit_s`.
    used_s: float = 0
    # A suspension breaks connections and sets off timeouts, so a failure after it is retried.
    was_suspended: bool = False
    # Whoever takes this lock decides how the attempt ends: its own thread, or the watchdog. It is never released.
    decided: threading.Lock = dataclasses.field(default_factory=threading.Lock)


class Episodes:
    """Runs episodes from its creation until `close`, or until `failure` is set."""

    def __init__(self, node: Node, entry: dict[str, Any], solver: Solver, caller: Caller, policy: FailurePolicy) -> None:
        self.failure: BaseException | None = None
        self._node, self._job, self._solver, self._caller, self._policy = node, entry["submissions"][-1], solver, caller, policy
        self._straggler_timeout_s = entry.get("straggler_timeout_s") or math.inf
        self._longest_s = 0.0
        self._checks_turns = isinstance(solver, AgentSolver)
        self._watched = _Moment.now()
        self._worker = Worker(node)
        self._open: set[_Attempt] = set()
        self._ended = threading.Condition()
        self._last_end = -math.inf
        self._closed = threading.Event()
        self._retries = Notices()
        # An outage must not use up the notices of the user's own errors and timeouts.
        self._counted = Notices()
        self._limits = Notices()
        self._leasing = self._spawn(self._lease)
        self._spawn(self._keep_alive)
        self._spawn(self._watch)

    def close(self) -> None:
        """Gives the open episodes back, so that others can run them at once. Their agents fail at their next call."""
        self._closed.set()
        wait([self._leasing], ABORT_TIME_MAX_S)
        for attempt in self._attempts():
            self._release(attempt)
        self._worker.close()

    def _spawn(self, function: Callable[..., None], *arguments: Any) -> Future[None]:
        def run() -> None:
            try:
                function(*arguments)
            except Exception as error:  # Without this thread, the script would wait for ever.
                self.failure = self.failure or error

        return in_thread(run)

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
            self._last_end = time.monotonic()
            self._ended.notify()

    def _lease(self) -> None:
        request = {"job": self._job, "agent": "python", "worker": self._worker.name, "group": self._solver.takes_groups}
        while not self._closed.is_set() and self.failure is None:
            with self._ended:
                if not self._ended.wait_for(self._has_room, _ASK_EVERY_S) or self.failure is not None:
                    continue
            try:
                first = self._node.request("/v1/episodes", request)
            except Refused as error:
                # A job that is queued or over is not found; the iteration notices its end, and a lost node.
                if error.status not in (404, *_TRANSIENT_STATUSES):
                    raise
                self._pause_leasing()
                continue
            leases = [first, *({**first, **own} for own in first.get("rest_of_group", ()))]
            if self._closed.is_set():
                self._abort_all(leases, "its Python process stopped running episodes")
                return
            limit_s = min(self._policy.timeout or math.inf, first["time_limit_s"] or math.inf)
            attempt = _Attempt(leases, Calls(self._caller, limit_s), limit_s)
            with self._ended:
                self._open.add(attempt)
            self._spawn(self._run, attempt)

    def _pause_leasing(self) -> None:
        """The last open episode may complete a step. Asking more often at first keeps the delay after a short step short too."""
        with self._ended:
            if self._open:
                self._ended.wait_for(lambda: not self._open, _ASK_EVERY_S)
                return
        self._closed.wait(min(max((time.monotonic() - self._last_end) / 8, _ASK_AGAIN_MIN_S), _ASK_EVERY_S))

    def _keep_alive(self) -> None:
        while not self._closed.wait(_KEEP_ALIVE_EVERY_S):
            for attempt in self._attempts():
                for lease in attempt.leases:
                    # The question itself is the sign of life.
                    self._open_state(lease)

    def _watch(self) -> None:
        """Abandons the attempts whose episodes the node has revoked, and those that are out of time."""
        while True:
            interval = min([_WATCH_EVERY_S, *(attempt.limit_s / 10 for attempt in self._attempts())])
            if self._closed.wait(interval):
                return
            self._caller.tell_slow_tool()
            self._note_suspension()
            self._watched = _Moment.now()
            attempts = [attempt for attempt in self._attempts() if time.monotonic() - attempt.begun >= interval]
            try:
                listed = self._node.request(f"/v1/episodes?worker={self._worker.name}")["data"] if attempts else []
            except Refused:
                continue
            waits = {it["episode"]: it["awaits_model"] for it in listed if it["state"] == "open"}
            for attempt in attempts:
                own_waits = [waits[lease["episode"]] for lease in attempt.leases if lease["episode"] in waits]
                # Counting intervals also leaves out the time in which this process was suspended.
                if attempt.calls.active_threads > sum(own_waits):
                    attempt.used_s += interval
                if (not own_waits or attempt.used_s >= attempt.limit_s) and attempt.decided.acquire(blocking=False):
                    self._spawn(self._time_out if own_waits else self._drop_revoked, attempt)

    def _note_suspension(self) -> None:
        if self._watched.idle_s() > _WATCH_EVERY_S + _GAP_MAX_S:
            for attempt in self._attempts():
                attempt.was_suspended = True

    def _drop_revoked(self, attempt: _Attempt) -> None:
        if not self._closed.is_set():
            notice = "it was late, was no longer needed, or lost its lease. Such episodes run again if the job needs them"
            self._retries.add(f"the node has revoked an episode of {_task(attempt.leases)}: {notice}", "revoked")
        self._release(attempt)

    def _time_out(self, attempt: _Attempt) -> None:
        leases, of_job = attempt.leases, attempt.leases[0]["time_limit_s"]
        cause = f"it exceeded `{'episode.time_limit_s' if attempt.limit_s == of_job else 'episode_timeout'}` of {attempt.limit_s} s"
        self._policy.note_timeout()
        self._note_suspension()
        if attempt.was_suspended:
            self._retry(leases, f"{cause} after a suspension")
        elif of_job is not None and attempt.limit_s < of_job:
            self._retry(leases, f"{cause}, which is shorter than the job's `episode.time_limit_s`", fault="client")
        else:
            self._count(leases, [self._open_state(lease) for lease in leases], "timeout", cause)
        self._release(attempt)

    def _run(self, attempt: _Attempt) -> None:
        leases, failure = attempt.leases, None
        _current_redirect.set(None)
        try:
            results = self._solver.solve(self._node, attempt.calls, [_episode(lease) for lease in leases])
            requests = list(zip(leases, map(_end_request, results)))
        except BaseException as error:  # Even `sys.exit` in an agent has to reach the caller.
            failure = error
        if not attempt.decided.acquire(blocking=False):
            return
        if failure is None and self._checks_turns:
            self._check_turns(leases[0])
        if failure is not None:
            self._fail(attempt, leases, failure)
        elif all(attempt.calls.each(lambda pair: self._end(attempt, *pair), requests)):
            self._policy.note_success()
            self._longest_s = max(self._longest_s, attempt.used_s)
        self._release(attempt)

    def _check_turns(self, lease: Lease) -> None:
        """An agent whose first episodes reach the model is not asked about again."""
        turns = self._open_state(lease).get("turns")
        self._checks_turns &= not turns
        if turns == 0:
            remedy = "If the agent has a client of its own, call the agent within `with episode.redirect():`"
            self._limits.add(f"an episode of {_task([lease])} has not called its model, so nothing in it trains. {remedy}", "no turns")

    def _end(self, attempt: _Attempt, lease: Lease, body: Any) -> bool:
        try:
            self._node.insist(f"/v1/episodes/{lease['episode']}/end", body, lease["api_key"])
        except Refused as error:
            self._fail(attempt, [lease], error)
            return False
        return True

    def _fail(self, attempt: _Attempt, leases: list[Lease], error: BaseException) -> None:
        """Retries what the environment or the mesh is to blame for, goes on after a limit, and stops at the user's own mistakes."""
        if self._closed.is_set():
            return
        self._note_suspension()
        if isinstance(error, Unavailable):
            self._retry(leases, f"environment unavailable: {error}", fault="environment")
            return
        cause = str(error) if isinstance(error, Error) else f"the agent raised {type(error).__name__}: {error}"
        first, task = leases[0], _task(leases)
        states = [self._open_state(lease) for lease in leases]
        if not all(states):
            self._abort_all(leases, cause)
            return
        # An invalid reward is an `Error`, and `sys.exit` is no `Exception`. A limit excuses neither.
        agent_raised = isinstance(self._solver, AgentSolver) and isinstance(error, Exception) and not isinstance(error, Error)
        is_tolerated = self._policy.error_rate_max > 0 and isinstance(error, Exception)
        if _is_transient(error, agent_raised and states[0]["last_call_failed"]) or (attempt.was_suspended and isinstance(error, Exception)):
            self._retry(leases, cause)
        elif agent_raised and states[0]["limit"]:
            if end := self._end_as_failed(first, cause, agent_failed=True):
                self._tell_limit(end, task, cause, type(error).__name__)
        elif is_tolerated and self._policy.note_error():
            self._count(leases, states, "error", cause)
        else:
            self._abort_all(leases, cause)
            message = f"{task}: {cause}\nThe task is {first['task']!r:.300}"
            if is_tolerated:
                message += f"\nThe last {self._policy.window} attempts exceed `max_error_rate` of {self._policy.error_rate_max}."
            failure = EpisodeError(message, first["task_id"])
            failure.__cause__ = error.__cause__ if isinstance(error, Error) else error
            self.failure = self.failure or failure

    def _retry(self, leases: list[Lease], cause: str, **fields: str) -> None:
        self._abort_all(leases, cause, **fields)
        if not self._is_model_loading():
            self._retries.add(f"{_task(leases)} is retried: {cause}", without_numbers(cause))
        self._closed.wait(_PAUSE_AFTER_FAILURE_S)

    def _count(self, leases: list[Lease], states: list[dict[str, Any]], end: str, cause: str) -> None:
        """Counts a failure against the model, unless it cannot have caused that of every episode."""
        excused = [lease for lease, state in zip(leases, states) if not state.get("may_blame_model")]
        # The node ends the others, and reports these to the leader.
        ends = [self._end_as_failed(lease, cause, end=end) for lease in excused or leases]
        if all(ends):
            self._counted.add(f"{_task(leases)} has failed, and gets `episode.limit_reward`: {cause}", without_numbers(cause))
            return
        self._abort_all(leases, cause)
        self._counted.add(f"{_task(leases)} is retried: {cause}", f"retried {without_numbers(cause)}")
        self._closed.wait(_PAUSE_AFTER_FAILURE_S)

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

    def _end_as_failed(self, lease: Lease, cause: str, **fields: Any) -> str | None:
        """Returns the end with which the episode counts, or `None` if the node has given it back."""
        with contextlib.suppress(Refused):
            # The node may have to replicate a rollout first.
            return self._node.insist(f"/v1/episodes/{lease['episode']}/abort", {"cause": cause, **fields}, lease["api_key"]).get("end")
        self._abort_all([lease], cause)
        return None

    def _abort_all(self, leases: list[Lease], cause: str, **fields: str) -> None:
        for lease in leases:
            # The node reports a fault to the leader first, and would keep the episode if this request ended early.
            timeout_s = PATIENCE_S if fields else ABORT_TIME_MAX_S
            with contextlib.suppress(Refused):
                self._node.request(f"/v1/episodes/{lease['episode']}/abort", {"cause": cause, **fields}, lease["api_key"], timeout_s)


def _is_transient(error: BaseException, last_call_failed: bool) -> bool:
    if isinstance(error, (ModelError, Refused)):
        return error.status in _TRANSIENT_STATUSES
    # Each SDK has its own exceptions, so the node's word counts, unless the SDK says that the request was wrong.
    return last_call_failed and getattr(error, "status_code", None) in (None, *_TRANSIENT_STATUSES)


def _task(leases: list[Lease]) -> str:
    return f"task {leases[0]['task_id']} of the set {leases[0]['task_set']}"


def _episode(lease: Lease) -> Episode:
    return Episode(
        task=lease["task"],
        base_url=lease["base_url"],
        api_key=lease["api_key"],
        model=lease["model"],
        seed=lease["seed"],
        set=lease["task_set"],
        purpose="train" if lease["purpose"] == "train" else "eval",
        environment_seed=lease["environment_seed"],
    )


def _end_request(result: Any) -> Any:
    try:
        body = _result_fields(result)
        if not isinstance(body["reward"], (list, dict)):
            body["reward"] = float(body["reward"])
        if isinstance(result, WeightedResult):
            body["metric_weights"] = result.metric_weights
        # NumPy's numbers are none for JSON.
        return json.loads(json.dumps(body, default=float, allow_nan=False))
    except (TypeError, ValueError):
        raise EpisodeError(f"expected a finite reward, or a pair of it and a dict of metrics, got {result!r:.200}") from None
