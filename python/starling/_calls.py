"""Decides on which thread the user's functions run, and lets go of those whose episodes are abandoned."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import math
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, wait
from typing import Any, TypeVar

from ._agent import _current_redirect, _in_event_loop
from ._errors import Notices

Item = TypeVar("Item")
Result = TypeVar("Result")

_SLOW_TOOL_S = 60
_THREAD_IDLE_MAX_S = 60
# The inbox of each thread that waits for work. The last one is taken first, so that needless threads end.
_idle_threads: list[queue.SimpleQueue[Callable[[], None]]] = []
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_idle_threads.clear)


def in_thread(function: Callable[..., Result], *arguments: Any) -> Future[Result]:
    """Starts a call at once, on an idle thread or a new one. Unlike those of an executor, these threads do not delay an exit."""

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*arguments))
            except BaseException as error:
                future.set_exception(error)

    future: Future[Result] = Future()
    try:
        inbox = _idle_threads.pop()
    except IndexError:
        inbox = queue.SimpleQueue()
        threading.Thread(target=_work, args=[inbox], name="starling-worker", daemon=True).start()
    inbox.put(run)
    return future


def _work(inbox: queue.SimpleQueue[Callable[[], None]]) -> None:
    while True:
        try:
            # An episode must not see the context variables of the one before it.
            contextvars.Context().run(inbox.get(timeout=_THREAD_IDLE_MAX_S))
        except queue.Empty:
            # If the inbox has just been taken, its work is on the way.
            with contextlib.suppress(ValueError):
                _idle_threads.remove(inbox)
                return
        else:
            _idle_threads.append(inbox)


class Caller:
    """The thread that iterates the job."""

    def __init__(self) -> None:
        # TRL calls reward functions one at a time on the main thread, so they may use signals and need no locks.
        self.turn = threading.Semaphore()
        self._waiting: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = queue.SimpleQueue()
        # The name of the tool that has the turn, and the time of its start.
        self._tool: tuple[str, float] | None = None
        self._notices = Notices()

    def run_tool(self, name: str, call: Callable[[], None]) -> None:
        self._tool = (name, time.monotonic())
        try:
            call()
        finally:
            self._tool = None

    def tell_slow_tool(self) -> None:
        if (tool := self._tool) and time.monotonic() - tool[1] > _SLOW_TOOL_S:
            remedy = "if your tools are thread-safe, set `tool_timeout`"
            self._notices.add(f"the tool `{tool[0]}` has blocked all episodes for {_SLOW_TOOL_S} s; {remedy}")

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        self._waiting.put((function, future))
        return future

    def serve(self, seconds: float) -> None:
        """Runs the submitted functions for this long."""
        deadline = time.monotonic() + seconds
        with contextlib.suppress(queue.Empty):
            while (left := deadline - time.monotonic()) > 0:
                function, future = self._waiting.get(timeout=left)
                if future.set_running_or_notify_cancel():
                    try:
                        future.set_result(function())
                    except Exception as error:
                        future.set_exception(error)


class Calls:
    """The calls of one episode, or of one group. After `close`, whatever waits here raises `CancelledError`."""

    def __init__(self, caller: Caller, limit_s: float) -> None:
        self.caller, self.limit_s = caller, limit_s
        self.is_closed = False
        # Whether a call that was shared with other groups may still run.
        self.has_abandoned_call = False
        # The threads that wait neither for a slot nor for each other.
        self.active_threads = 1
        self._slots: list[threading.Semaphore] = []
        self._lock = threading.Lock()

    def close(self) -> None:
        """Frees all slots, also those of threads that hang, which Python cannot end."""
        with self._lock:
            self.is_closed = True
            while self._slots:
                self._slots.pop().release()

    @contextlib.contextmanager
    def slot(self, slots: threading.Semaphore) -> Iterator[None]:
        """Holds one of `slots` until the block ends, or until `close`."""
        with self._counting(-1):
            slots.acquire()
        with self._lock:
            if self.is_closed:
                slots.release()
                raise CancelledError
            self._slots.append(slots)
        try:
            yield
        finally:
            with self._lock:
                if not self.is_closed:
                    self._slots.remove(slots)
                    slots.release()

    def in_caller(self, function: Callable[[], Any]) -> Any:
        """Calls one function at a time. With a timeout it stays on this thread, because the caller's cannot be abandoned."""
        if self.limit_s == math.inf:
            return self._result(self.caller.submit(function))
        with self.slot(self.caller.turn):
            return function()

    def tool_in_caller(self, name: str, call: Callable[[], None]) -> None:
        self.in_caller(functools.partial(self.caller.run_tool, name, call))

    def awaited(self, value: Any) -> Any:
        """The result of an awaitable, or any other value as it is."""
        return self._result(_in_event_loop(value)) if inspect.isawaitable(value) else value

    def shared_result(self, future: Future[Result]) -> Result:
        """Waits for a call that serves other groups too. Any of them may make it slow, so a time limit does not count the wait."""
        with self._counting(0 if self.limit_s == math.inf else -1):
            return self._result(future)

    def each(self, function: Callable[[Item], Result], items: Sequence[Item], waits_for_all: bool = False) -> list[Result]:
        """Calls `function` on a thread for each item. With `waits_for_all`, an exception is raised only once all calls have ended."""

        def run(item: Item) -> Result:
            _current_redirect.set(None)
            with self._counting(1):
                return function(item)

        if len(items) == 1:
            return [function(items[0])]
        with self._counting(-1):
            futures = [in_thread(run, item) for item in items]
            while waits_for_all and not self.is_closed and wait(futures, 0.2).not_done:
                pass
            return [self._result(future) for future in futures]

    @contextlib.contextmanager
    def _counting(self, threads: int) -> Iterator[None]:
        with self._lock:
            self.active_threads += threads
        try:
            yield
        finally:
            with self._lock:
                self.active_threads -= threads

    def _result(self, future: Future[Any]) -> Any:
        while not wait([future], 0.2).done:
            if self.is_closed:
                future.cancel()
                raise CancelledError
        return future.result()
