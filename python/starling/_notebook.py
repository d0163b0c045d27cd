"""A notebook's live output: progress, the curves and recent completions, as HTML that needs no widgets and no scripts."""

from __future__ import annotations

import html
import json
import math
import numbers
import statistics
import sys
from typing import Any

from ._errors import printable
from ._view import Display, View

_WIDTH, _HEIGHT = 720, 220
_LEFT, _RIGHT, _TOP, _BOTTOM = 56, 24, 12, 24
# A longer curve shows the means of neighbouring steps, so that the output does not grow with the job.
_POINTS_MAX = 250
_PROMPT_CHARACTERS, _COMPLETION_CHARACTERS = 200, 500
# They can be told apart with any kind of colour blindness, on light and on dark pages.
_TRAINING, _HELDOUT = "#2b7bd6", "#e07b00"
_CELL = "text-align:left;vertical-align:top;padding:4px 8px"
# MathJax leaves a <pre> alone.
# Without `word-break`, JupyterLab's own style would break lines in the middle of words.
_WRAPPED = "white-space:pre-wrap;word-break:normal;overflow-wrap:anywhere"
_TEXT = f"margin:0;padding:0;{_WRAPPED};background:none;font-size:12px;max-height:9em;overflow:auto"


def is_in_kernel() -> bool:
    """Whether this process is the kernel of Jupyter, Colab or the like. It has then imported IPython itself."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and getattr(ipython.get_ipython(), "kernel", None) is not None


class Panel(Display):
    """One output that is replaced in place, so a saved notebook has only its last state."""

    def __init__(self, view: View) -> None:
        super().__init__()
        self._shown = _bundle(view)
        self._handle = sys.modules["IPython"].display.display(self._shown, raw=True, display_id=True)

    def show(self, view: View) -> None:
        if (bundle := _bundle(view)) != self._shown:
            self._shown = bundle
            self._handle.update(bundle, raw=True)


def _bundle(view: View) -> dict[str, str]:
    status = view.wait or view.activity
    parts = [
        f'<progress value="{view.last.number}" max="{max(view.steps, 1)}" style="width:100%"></progress>',
        _text(view.line(), "font-weight:bold"),
        _text(status or " ", f"color:{_HELDOUT}" if view.wait else "opacity:.7"),
        _chart(view),
        _examples(view),
    ]
    page = f'<div style="max-width:{_WIDTH}px">{"".join(parts)}</div>'
    return {"text/html": page, "text/plain": printable("; ".join(filter(None, [view.line(), status])))}


def _text(text: str, style: str = "") -> str:
    # A lone surrogate could not be sent to the browser.
    return f'<pre style="{_TEXT};{style}">{html.escape(printable(text)).encode(errors="replace").decode()}</pre>'


def _chart(view: View) -> str:
    training, heldout = _thinned(view.curve), _thinned(view.heldout())
    values = [value for _, value in training + heldout]
    if not values:
        return ""
    ticks = _ticks(min(values), max(values))

    def x(step: float) -> float:
        return _LEFT + (_WIDTH - _LEFT - _RIGHT) * step / max(view.steps, 1)

    def y(value: float) -> float:
        return _HEIGHT - _BOTTOM - (_HEIGHT - _TOP - _BOTTOM) * (value - ticks[0]) / (ticks[-1] - ticks[0])

    shapes = []
    for tick in ticks:
        shapes.append(f'<path d="M{_LEFT} {y(tick):.1f}H{_WIDTH - _RIGHT}" stroke="currentColor" opacity=".15"/>')
        shapes.append(f'<text x="{_LEFT - 8}" y="{y(tick) + 4:.1f}" text-anchor="end">{tick:.6g}</text>')
    for step in _ticks(0, max(view.steps, 1)):
        if step <= view.steps and step == int(step):
            shapes.append(f'<text x="{x(step):.1f}" y="{_HEIGHT - 6}" text-anchor="middle">{step:.0f}</text>')
    legend = []
    name = (view.measure() or ("reward",))[0]
    for label, points, colour in [(f"training {name}", training, _TRAINING), (f"held-out {name}", heldout, _HELDOUT)]:
        line = " ".join(f"{x(step):.1f},{y(value):.1f}" for step, value in points)
        shapes.append(f'<polyline points="{line}" fill="none" stroke="{colour}" stroke-width="1.5"/>')
        if len(points) <= 30:
            shapes += [f'<circle cx="{x(step):.1f}" cy="{y(value):.1f}" r="3" fill="{colour}"/>' for step, value in points]
        if points:
            legend.append(f'<span style="color:{colour}">●</span> {label}')
    frame = f'viewBox="0 0 {_WIDTH} {_HEIGHT}" width="100%" font-size="12" fill="currentColor" role="img" aria-label="{name} by step"'
    return f'<svg {frame}>{"".join(shapes)}</svg><div style="text-align:center;font-size:12px">{" &emsp;".join(legend)} &emsp;by step</div>'


def _thinned(curve: dict[int, float]) -> list[tuple[float, float]]:
    points = sorted(point for point in curve.items() if math.isfinite(point[1]))
    size = max(1, math.ceil(len(points) / _POINTS_MAX))
    runs = [points[start : start + size] for start in range(0, len(points), size)]
    return [(statistics.fmean(step for step, _ in run), statistics.fmean(value for _, value in run)) for run in runs]


def _ticks(low: float, high: float) -> list[float]:
    """Round numbers at equal distances, of which the first and the last enclose both arguments."""
    if high - low <= 1e-6 * max(abs(high), 1e-3):
        margin = max(abs(high) / 10, 0.5)
        low, high = low - margin, high + margin
    unit = 10.0 ** math.floor(math.log10((high - low) / 5))
    distance = next(unit * factor for factor in (1, 2, 5, 10, 20) if unit * factor * 5 >= high - low)
    return [index * distance for index in range(math.floor(low / distance), math.ceil(high / distance) + 1)]


def _examples(view: View) -> str:
    rows = []
    for example in reversed(view.examples):
        prompt, completion = _plain(example.prompt[-1:] if isinstance(example.prompt, list) else example.prompt), _plain(example.completion)
        if len(prompt) > _PROMPT_CHARACTERS:
            prompt = "…" + prompt[-_PROMPT_CHARACTERS:]
        if len(completion) > _COMPLETION_CHARACTERS:
            # The answer is usually at the end.
            completion = f"{completion[: _COMPLETION_CHARACTERS // 2]} […] {completion[-_COMPLETION_CHARACTERS // 2 :]}"
        reward = f"{float(example.reward):.3f}" if isinstance(example.reward, numbers.Real) else f"{example.reward!s:.40}"
        rows.append("<tr>" + "".join(f'<td style="{_CELL}">{_text(cell)}</td>' for cell in (prompt, completion, reward)) + "</tr>")
    columns = (("prompt", 33), ("recent completion", 55), ("reward", 12))
    head = "".join(f'<th style="{_CELL};width:{percent}%">{title}</th>' for title, percent in columns)
    return f'<table style="width:100%;table-layout:fixed"><tr>{head}</tr>{"".join(rows)}</table>' if rows else ""


def _plain(value: Any) -> str:
    """A text, messages, or the parts of a message's content."""
    if isinstance(value, (list, tuple)):
        return "\n".join(filter(None, map(_plain, value)))
    if not isinstance(value, dict):
        return "" if value is None else str(value)
    if "role" not in value:
        return str(value.get("text") or f"[{value.get('type')}]")
    calls = [json.dumps(call.get("function"), ensure_ascii=False, default=str) for call in value.get("tool_calls") or ()]
    return _plain([value.get("reasoning_content"), value.get("content"), *calls])
