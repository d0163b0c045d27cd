"""Decides on which thread the user's functions run."""

from __future__ import annotations

import contextlib
import inspect
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future, wait
from typing import Any, TypeVar

from ._agent import _in_event_loop

Item = TypeVar("Item")
Result = TypeVar("Result")


class Calls:
    """Takes calls from the episodes' threads to the thread that iterates the job, or to the event loop, until `closed` is set."""

    def __init__(self) -> None:
        self.closed = threading.Event()
        # Each episode has at most one entry.
        self._waiting: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = queue.SimpleQueue()

    def in_caller(self, function: Callable[[], Any]) -> Any:
        """TRL calls reward functions one at a time on the main thread, so they may use signals and need no locks."""
        future: Future[Any] = Future()
        self._waiting.put((function, future))
        return self._result(future)

    def awaited(self, value: Any) -> Any:
        """The result of an awaitable, or any other value as it is."""
        return self._result(_in_event_loop(value)) if inspect.isawaitable(value) else value

    def each(self, function: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        """Calls `function` on a thread for each item. Unlike those of an executor, these threads do not delay an exit."""

        def run(item: Item, future: Future[Result]) -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(item))
                except BaseException as error:
                    future.set_exception(error)

        if len(items) == 1:
            return [function(items[0])]
        futures: list[Future[Result]] = [Future() for _ in items]
        for pair in zip(items, futures):
            threading.Thread(target=run, args=pair, name="starling-episode", daemon=True).start()
        return [self._result(future) for future in futures]

    def serve(self, seconds: float) -> None:
        """Runs the functions of `in_caller` for this long."""
        deadline = time.monotonic() + seconds
        with contextlib.suppress(queue.Empty):
            while (left := deadline - time.monotonic()) > 0:
                function, future = self._waiting.get(timeout=left)
                try:
                    future.set_result(function())
                except Exception as error:
                    future.set_exception(error)

    def _result(self, future: Future[Any]) -> Any:
        while not wait([future], 0.2).done:
            if self.closed.is_set():
                future.cancel()
                raise CancelledError
        return future.result()
