"""Decides on which thread the user's functions run, and lets go of those whose episodes are abandoned."""

from __future__ import annotations

import contextlib
import inspect
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, wait
from typing import Any, TypeVar

from ._agent import _current_redirect, _in_event_loop

Item = TypeVar("Item")
Result = TypeVar("Result")


class Caller:
    """The thread that iterates the job."""

    def __init__(self) -> None:
        # TRL calls reward functions one at a time on the main thread, so they may use signals and need no locks.
        self.turn = threading.Semaphore()
        self._waiting: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = queue.SimpleQueue()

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

    def __init__(self, caller: Caller, has_timeout: bool) -> None:
        self.is_closed = False
        # The threads that wait neither for a slot nor for each other.
        self.active_threads = 1
        self._caller = caller
        self._has_timeout = has_timeout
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
        if not self._has_timeout:
            return self._result(self._caller.submit(function))
        with self.slot(self._caller.turn):
            return function()

    def awaited(self, value: Any) -> Any:
        """The result of an awaitable, or any other value as it is."""
        return self._result(_in_event_loop(value)) if inspect.isawaitable(value) else value

    def each(self, function: Callable[[Item], Result], items: Sequence[Item], waits_for_all: bool = False) -> list[Result]:
        """Calls `function` on a thread for each item. Unlike those of an executor, these threads do not delay an exit.

        With `waits_for_all`, an exception is raised only once all calls have ended.
        """

        def run(item: Item, future: Future[Result]) -> None:
            _current_redirect.set(None)
            if future.set_running_or_notify_cancel():
                try:
                    with self._counting(1):
                        future.set_result(function(item))
                except BaseException as error:
                    future.set_exception(error)

        if len(items) == 1:
            return [function(items[0])]
        futures: list[Future[Result]] = [Future() for _ in items]
        with self._counting(-1):
            for pair in zip(items, futures):
                threading.Thread(target=run, args=pair, name="starling-episode", daemon=True).start()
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
