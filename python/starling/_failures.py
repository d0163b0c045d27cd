"""How long a script's episodes may take, and how many of them may fail."""

from __future__ import annotations

import collections
import math
import threading

_WINDOW_MIN = 100


class FailurePolicy:
    """The arguments `episode_timeout` and `max_error_rate`, and the counts of the failures that they have let pass."""

    def __init__(self, timeout: float | None = None, error_rate_max: float = 0) -> None:
        if timeout is not None and not (isinstance(timeout, (int, float)) and timeout > 0):
            raise ValueError(f"episode_timeout: expected a positive number of seconds, or None, got {timeout!r}")
        if not (isinstance(error_rate_max, (int, float)) and 0 <= error_rate_max < 1):
            raise ValueError(f"max_error_rate: expected a number of at least 0 and below 1, got {error_rate_max!r}")
        self.timeout = timeout
        self.error_rate_max = error_rate_max
        # It is long enough for any rate above 0 to allow one error.
        self.window = max(_WINDOW_MIN, math.ceil(1 / (error_rate_max or 1)))
        self.retries = {"error": 0, "timeout": 0}
        self._attempts = 0
        # The numbers of the failed attempts within the window.
        self._errors: collections.deque[int] = collections.deque()
        self._lock = threading.Lock()

    def note_success(self) -> None:
        with self._lock:
            self._attempts += 1

    def note_timeout(self) -> None:
        with self._lock:
            self.retries["timeout"] += 1

    def note_error(self) -> bool:
        """Returns whether errors are still rare enough for the script to go on."""
        with self._lock:
            self._attempts += 1
            self._errors.append(self._attempts)
            while self._errors[0] <= self._attempts - self.window:
                self._errors.popleft()
            is_rare = len(self._errors) / self.window <= self.error_rate_max
            self.retries["error"] += is_rare
            return is_rare
