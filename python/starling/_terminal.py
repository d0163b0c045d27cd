"""A progress bar in a terminal's last line, above which all other output goes on."""

from __future__ import annotations

import builtins
import contextlib
import logging
import os
import sys
import threading
import unicodedata
from collections.abc import Iterable
from typing import Any, TextIO

from ._errors import printable
from ._view import Display, View

_NAME_COLUMNS_MAX = 16
_BAR_COLUMNS_MIN, _BAR_COLUMNS_MAX = 10, 40


def is_free() -> bool:
    """Whether standard error is a terminal whose last line no other job uses."""
    return _is_terminal(sys.stderr) and os.environ.get("TERM") != "dumb" and not isinstance(sys.stderr, _Above)


def _is_terminal(stream: Any) -> bool:
    # IDLE's streams claim to be terminals, and so do many classes that copy a script's output into a log.
    with contextlib.suppress(AttributeError, ValueError, OSError):
        return bool(stream.isatty()) and os.isatty(stream.fileno())
    return False


class Bar(Display):
    """It writes no escape sequences, which some consoles of Windows would print."""

    def __init__(self) -> None:
        super().__init__()
        self._terminal = sys.stderr
        self._lock = threading.RLock()
        self._text = self._drawn = ""
        # Whether other output has begun a line, which the bar must not overwrite.
        self._is_line_open = False
        # `input`, which a debugger calls too, writes its prompt past `sys.stdout`.
        self._is_asking = False
        self._input, builtins.input = builtins.input, self._ask
        self._wrappers = {name: _Above(self, getattr(sys, name)) for name in ("stdout", "stderr") if _is_terminal(getattr(sys, name))}
        for name, wrapper in self._wrappers.items():
            _replace_stream(name, wrapper.stream, wrapper)

    def show(self, view: View) -> None:
        try:
            columns = os.get_terminal_size(self._terminal.fileno()).columns or 80
        except (OSError, ValueError):
            columns = 80
        is_unicode = (getattr(self._terminal, "encoding", None) or "").lower().startswith("utf")
        with self._lock:
            # Some terminals wrap as soon as their last column is written.
            self._text = bar_line(view, columns - 1, is_unicode)
            self._draw_if_free()

    def close(self, view: View) -> None:
        """Leaves the bar's last state on the screen."""
        with self._lock:
            self.show(view)
            if self._drawn:
                self._write("\n")
            self._text = self._drawn = ""
        for name, wrapper in self._wrappers.items():
            _replace_stream(name, wrapper, wrapper.stream)
        if builtins.input == self._ask:
            builtins.input = self._input

    def write_above(self, stream: TextIO, text: str) -> int:
        with self._lock:
            if not text:
                return 0
            self._draw("")
            written = stream.write(text)
            stream.flush()
            self._is_line_open = not text.endswith("\n")
            self._draw_if_free()
            return written

    def _ask(self, prompt: object = "") -> str:
        with self._lock:
            self._draw("")
            self._is_asking = True
        try:
            return self._input(prompt)
        finally:
            self._is_asking = self._is_line_open = False

    def _draw_if_free(self) -> None:
        if not self._is_line_open and not self._is_asking:
            self._draw(self._text)

    def _draw(self, text: str) -> None:
        if text != self._drawn:
            self._write("\r" + text + " " * (_width(self._drawn) - _width(text)) + ("" if text else "\r"))
            self._drawn = text

    def _write(self, text: str) -> None:
        # Training goes on after the terminal was closed.
        with contextlib.suppress(OSError, ValueError):
            self._terminal.write(text)
            self._terminal.flush()


class _Above:
    """Stands in for standard output or standard error while there is a bar."""

    def __init__(self, bar: Bar, stream: TextIO) -> None:
        self._bar, self.stream = bar, stream
        self._pid = os.getpid()

    def write(self, text: str) -> int:
        # A forked child may have inherited the bar's lock from a thread that it does not have.
        return self._bar.write_above(self.stream, text) if os.getpid() == self._pid else self.stream.write(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


def _replace_stream(name: str, old: Any, new: Any) -> None:
    """Handlers of `logging` keep the stream that they were made with."""
    if getattr(sys, name) is old:
        setattr(sys, name, new)
    for logger in [logging.root, *logging.root.manager.loggerDict.copy().values()]:
        for handler in getattr(logger, "handlers", ()):
            if isinstance(handler, logging.StreamHandler) and vars(handler).get("stream") is old:
                handler.stream = new


def bar_line(view: View, columns: int, is_unicode: bool = True) -> str:
    name, count = _cut(view.name.rpartition("/")[2], _NAME_COLUMNS_MAX), f"{view.last.number}/{view.steps}"
    measure = view.measure()
    facts = [count, *([f"{measure[0]} {measure[1]:.3f}"] if measure else [])]
    if status := view.wait or (view.activity if view.last.number in (0, view.steps) else ""):
        return _cut(f"{name} {', '.join(facts)}: {status}", columns)
    facts += filter(None, [view.time_left()])
    if heldout := view.heldout():
        longer = [*facts, f"held-out {heldout[max(heldout)]:.3f}"]
        facts = longer if _width(f"{name} || {', '.join(longer)}") + _BAR_COLUMNS_MIN <= columns else facts
    room = min(columns - _width(f"{name} || {', '.join(facts)}"), _BAR_COLUMNS_MAX)
    if room < _BAR_COLUMNS_MIN:
        return _cut(", ".join(facts), columns)
    filled = room * view.last.number // view.steps if view.steps else room
    return f"{name} |{(('█' if is_unicode else '#') * filled).ljust(room)}| {', '.join(facts)}"


def _width(text: str) -> int:
    return sum(2 if unicodedata.east_asian_width(character) in "WF" else 1 for character in text)


def _cut(text: str, columns: int) -> str:
    """One line of plain text within so many columns."""
    text = " ".join(printable(text).split())
    if _width(text) <= columns:
        return text
    text = text[: max(columns - 3, 0)]
    while text and _width(text) > columns - 3:
        text = text[:-1]
    return text + "..."
