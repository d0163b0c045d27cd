#!/usr/bin/env python3
"""Compares the benchmarks of two builds of `starling`: a ratio above 1 means that AFTER is better."""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

# What is measured, and its unit.
Row = tuple[str, str]
Figures = dict[Row, float]

DEMO_STEPS = "6"


def start(program: Path, name: str, folder: Path, core: int | None) -> subprocess.Popen[str]:
    """Starts one run of a benchmark, on `core` alone if there is one."""
    command = ["demo", "--steps", DEMO_STEPS, "--report", str(folder)] if name == "demo" else ["bench", name, "--runs", "1"]
    pinned = [] if core is None else ["taskset", "--cpu-list", str(core)]
    environment = {**os.environ, "STARLING_LOG": "error"}
    return subprocess.Popen([*pinned, str(program), "--json", *command], stdout=subprocess.PIPE, text=True, env=environment)


def is_speed(unit: str) -> bool:
    return unit in ("s", "ms") or unit.endswith("/s")


def figures(runs: list[subprocess.Popen[str]], name: str) -> list[Figures]:
    """The rates and times of each run, once all have ended."""
    outputs = [run.communicate()[0] for run in runs]
    for run in runs:
        if run.returncode != 0:
            sys.exit(f"compare: {run.args!r} ended with exit code {run.returncode}")
    reports = [json.loads(output) for output in outputs]
    if name == "demo":
        return [{(f"{DEMO_STEPS} steps", "s"): report["wall_s"]} for report in reports]
    return [{(r["what"], r["unit"]): r["ours"] for r in report["rows"] if is_speed(r["unit"])} for report in reports]


def measure(programs: list[Path], name: str, same_core: bool) -> list[Figures]:
    """One run of each program: one after the other, or all at once on one core."""
    with tempfile.TemporaryDirectory() as folder:
        reports = [(program, Path(folder) / str(i)) for i, program in enumerate(programs)]
        if same_core:
            core = min(os.sched_getaffinity(0))
            return figures([start(program, name, report, core) for program, report in reports], name)
        return [figures([start(program, name, report, None)], name)[0] for program, report in reports]


def gain(before: float, after: float, unit: str) -> float:
    """How many times better `after` is; NaN for an added time that noise has pushed to zero or below."""
    if min(before, after) <= 0:
        return float("nan")
    return after / before if unit.endswith("/s") else before / after


def compare(before: Path, after: Path, name: str, runs: int, same_core: bool) -> None:
    """Prints the rows that both programs have."""
    pairs: dict[Row, list[tuple[float, float]]] = defaultdict(list)
    for run in range(runs):
        # They take turns at going first.
        order = -1 if run % 2 else 1
        old, new = measure([before, after][::order], name, same_core)[::order]
        for row in old:
            if row in new:
                pairs[row].append((old[row], new[row]))
    print(f"{name:52} {'before':>9} {'after':>9} {'':10} ratio  of single runs")
    for (what, unit), values in pairs.items():
        medians = [statistics.median(side) for side in zip(*values)]
        gains = [gain(*pair, unit) for pair in values if min(pair) > 0] or [float("nan")]
        # Runs that share a core share its noise, which cancels only within their pair.
        ratio = statistics.median(gains) if same_core else gain(medians[0], medians[1], unit)
        print(f"  {what:50} {medians[0]:9.4g} {medians[1]:9.4g} {unit:10} {ratio:5.2f}  {min(gains):.2f} to {max(gains):.2f}", flush=True)


def program(text: str) -> Path:
    path = Path(text).resolve()
    if not (path.is_file() and os.access(path, os.X_OK)):
        raise argparse.ArgumentTypeError(f"expected a program; got {text}")
    return path


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("before", metavar="BEFORE", type=program)
    parser.add_argument("after", metavar="AFTER", type=program)
    parser.add_argument("names", metavar="NAME", nargs="+", help="a benchmark of `starling bench` other than `all`, or `demo`")
    parser.add_argument("--runs", type=int, default=5, help="of each build (default: 5)")
    parser.add_argument("--same-core", action="store_true", help="both at once on one core, instead of in turn on all")
    args = parser.parse_args()
    if args.runs < 1:
        parser.error(f"argument --runs: expected 1 or more; got {args.runs}")
    if "all" in args.names:
        parser.error("argument NAME: expected single benchmarks; got all")
    for name in args.names:
        compare(args.before, args.after, name, args.runs, args.same_core)


if __name__ == "__main__":
    main()
