"""`batch_rewards`: collects the groups that wait for their rewards, so that they share the calls of the reward functions."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import CancelledError, Future, wait
from typing import Generic, TypeVar

from ._calls import Calls, in_thread
from ._errors import Notices, without_numbers

Group = TypeVar("Group")
Scores = TypeVar("Scores")

# A batch stops waiting for the groups that are still sampled once none has come for so long, because one of them may hang.
_QUIET_MAX_S = 1
_WATCH_EVERY_S = 0.1


@dataclasses.dataclass
class _Waiting(Generic[Group, Scores]):
    calls: Calls
    score: Callable[[Calls, list[Group]], list[Scores]]
    group: Group
    kind: Hashable
    size: int
    # `None` tells the group to make its own calls.
    scores: Future[Scores | None] = dataclasses.field(default_factory=Future)


class Batches(Generic[Group, Scores]):
    """A shared call counts only if it succeeds. Otherwise its groups are scored one by one, so that none fails for another's fault."""

    def __init__(self) -> None:
        # A batch with so many completions waits for no others.
        self.full_size = 0
        self._waiting: list[_Waiting[Group, Scores]] = []
        self._expected: set[Calls] = set()
        self._changed = threading.Condition()
        self._notices = Notices()

    @contextlib.contextmanager
    def expecting(self, calls: Calls) -> Iterator[None]:
        """Batches wait for this group until it calls `scores`, or the block ends."""
        with self._changed:
            self._expected.add(calls)
        try:
            yield
        finally:
            with self._changed:
                self._expected.discard(calls)
                self._changed.notify()

    def scores(self, calls: Calls, score: Callable[[Calls, list[Group]], list[Scores]], group: Group, kind: Hashable, size: int) -> Scores:
        """Only groups of an equal `kind` share a call of `score`."""
        own = _Waiting(calls, score, group, kind, size)
        with self._changed:
            self._expected.discard(calls)
            self._waiting.append(own)
            if len(self._waiting) == 1:
                in_thread(self._collect, calls)
            self._changed.notify()
        scores = calls.shared_result(own.scores)
        return score(calls, [group])[0] if scores is None else scores

    def _is_complete(self) -> bool:
        return all(calls.is_closed for calls in self._expected) or sum(it.size for it in self._waiting) >= self.full_size

    def _collect(self, calls: Calls) -> None:
        with self._changed:
            while not self._is_complete() and self._changed.wait(_QUIET_MAX_S):
                pass
        # Further groups join for as long as an earlier call has the turn.
        with contextlib.suppress(CancelledError):
            calls.in_caller(lambda: None)
        with self._changed:
            waiting, self._waiting = self._waiting, []
        by_kind: dict[Hashable, list[_Waiting[Group, Scores]]] = {}
        for it in waiting:
            if not it.calls.is_closed and it.scores.set_running_or_notify_cancel():
                by_kind.setdefault(it.kind, []).append(it)
        for batch in by_kind.values():
            in_thread(self._deliver, batch)

    def _deliver(self, batch: list[_Waiting[Group, Scores]]) -> None:
        shared = None
        try:
            shared = self._shared_scores(batch) if len(batch) > 1 else None
        except CancelledError:
            pass
        except BaseException as error:
            notice = f"a batch of {len(batch)} groups has failed, so each of them is scored again alone: {error}"
            self._notices.add(notice, without_numbers(str(error))[:80])
        finally:
            for index, it in enumerate(batch):
                it.scores.set_result(shared[index] if shared else None)

    def _shared_scores(self, batch: list[_Waiting[Group, Scores]]) -> list[Scores]:
        calls, used_s = Calls(batch[0].calls.caller, batch[0].calls.limit_s), 0.0
        with contextlib.closing(calls):
            outcome = in_thread(batch[0].score, calls, [it.group for it in batch])
            while not wait([outcome], _WATCH_EVERY_S).done:
                if all(it.calls.is_closed for it in batch):
                    raise CancelledError
                # As for an episode, neither a wait for the turn nor a suspension counts.
                used_s += _WATCH_EVERY_S if calls.active_threads else 0
                if used_s >= calls.limit_s:
                    for it in batch:
                        it.calls.has_abandoned_call = True
                    raise TimeoutError(f"it exceeded the episodes' time limit of {calls.limit_s} s")
            return outcome.result()
