"""Draws held-out accuracy against episodes and against time, as SVG."""

import math
import statistics
from collections.abc import Callable

from run import GROUP_SIZE, GROUPS_PER_STEP, Point

_COLORS = ("#666666", "#0072b2", "#d55e00")
_WIDTH, _HEIGHT, _LEFT, _TOP = 360, 260, 50, 45


def draw(curves: dict[str, list[list[Point]]]) -> str:
    """`curves` has the evaluated points of each seed, for each trainer. Thin lines are seeds, and thick ones their mean."""
    parts = ['<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 860 350" font-family="sans-serif" font-size="13">']
    parts += ['<rect width="860" height="350" fill="white"/>', '<text x="15" y="22">Held-out accuracy of</text>']
    for number, (name, color) in enumerate(zip(curves, _COLORS)):
        parts.append(f'<text x="{160 + 220 * number}" y="22" fill="{color}" font-weight="bold">{name}</text>')
    parts += _panel(curves, _LEFT, "episodes", lambda point: point.step * GROUPS_PER_STEP * GROUP_SIZE)
    parts += _panel(curves, 2 * _LEFT + _WIDTH + 15, "seconds", lambda point: point.wall_s)
    return "\n".join([*parts, "</svg>", ""])


def _panel(curves: dict[str, list[list[Point]]], left: int, unit: str, along: Callable[[Point], float]) -> list[str]:
    end = max(along(run[-1]) for runs in curves.values() for run in runs)
    tick = next(size for power in range(9) for factor in (1, 2, 5) if 6 * (size := factor * 10**power) >= end)

    def place(x: float, accuracy: float) -> tuple[int, int]:
        return round(left + _WIDTH * x / end), round(_TOP + _HEIGHT * (1 - accuracy))

    def line(values: list[tuple[float, float]], color: str, width: float) -> str:
        points = " ".join("{},{}".format(*place(*value)) for value in values)
        return f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="{width}"/>'

    def label(text: str, x: float, accuracy: float, dx: int, dy: int) -> str:
        at = place(x, accuracy)
        return f'<text x="{at[0] + dx}" y="{at[1] + dy}" text-anchor="middle">{text}</text>'

    parts = [label(unit, end / 2, 0, 0, 36), *(label(str(x), x, 0, 0, 18) for x in range(0, math.floor(end) + 1, tick))]
    for accuracy in (0, 0.2, 0.4, 0.6, 0.8, 1):
        parts += [line([(0, accuracy), (end, accuracy)], "#dddddd", 1), label(f"{accuracy:.1f}", 0, accuracy, -18, 4)]
    for runs, color in zip(curves.values(), _COLORS):
        seeds = [[(along(point), point.accuracy or 0.0) for point in run] for run in runs]
        mean = [(statistics.mean(x for x, _ in values), statistics.mean(y for _, y in values)) for values in zip(*seeds)]
        parts += [*(line(seed, color, 0.5) for seed in seeds), line(mean, color, 2.5)]
    return parts
