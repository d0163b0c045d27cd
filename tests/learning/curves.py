"""Learning curves of Starling and TRL on eight intents of BANKING77, with equal tasks and hyperparameters.

Each finished run is kept in OUT and not repeated. `starling` must be in PATH, and TRL and datasets must be importable.
"""

import argparse
import dataclasses
import json
import statistics
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "python"))

import picture  # noqa: E402
import with_starling  # noqa: E402
import with_trl  # noqa: E402
from banking import Banking  # noqa: E402
from run import Point, Settings  # noqa: E402

TRAINERS = {
    "trl": ("TRL", with_trl.train),
    "on-policy": ("Starling, staleness_max = 0", lambda *given: with_starling.train(*given, staleness_max=0)),
    "default": ("Starling, default staleness", with_starling.train),
}


def evaluated_points(trainer: str, settings: Settings, options: argparse.Namespace) -> list[Point]:
    path = options.out / f"{trainer}-{settings.seed}.json"
    expected = dataclasses.asdict(settings)
    if not path.exists():
        points = TRAINERS[trainer][1](options.model, Banking(options.banking77), settings)
        path.write_text(json.dumps({"settings": expected, "points": [dataclasses.asdict(point) for point in points]}))
    kept = json.loads(path.read_text())
    if kept["settings"] != expected:
        sys.exit(f"{path}: settings: expected {expected}, got {kept['settings']}; use another --out")
    return [Point(**point) for point in kept["points"] if point["accuracy"] is not None]


def mean_curve(runs: list[list[Point]]) -> list[Point]:
    def mean(points: tuple[Point, ...], field: str) -> float:
        return statistics.mean(getattr(point, field) for point in points)

    return [Point(at[0].step, mean(at, "wall_s"), mean(at, "cpu_s"), accuracy=mean(at, "accuracy")) for at in zip(*runs)]


def summarize(curves: dict[str, list[list[Point]]]) -> None:
    means = {name: mean_curve(runs) for name, runs in curves.items()}
    common = min(max(point.accuracy for point in mean) for mean in means.values())
    print(f"The times are those to a mean accuracy of {common:.3f}, the highest that every trainer reaches.")
    for name, runs in curves.items():
        finals = [run[-1].accuracy for run in runs]
        spread = statistics.stdev(finals) if len(finals) > 1 else float("nan")
        reached, last = next(point for point in means[name] if point.accuracy >= common), means[name][-1]
        print(
            f"{name}: {reached.wall_s:.0f} s ({reached.cpu_s:.0f} s of CPU time, {reached.step} steps);",
            f"after {last.wall_s:.0f} s the accuracy is {last.accuracy:.3f} with a standard deviation of {spread:.3f}",
            f"({', '.join(f'{final:.3f}' for final in finals)}), from {means[name][0].accuracy:.3f}",
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", type=Path, required=True, help="the directory of SmolLM2-135M-Instruct")
    parser.add_argument("--banking77", type=Path, required=True, help="the directory with train.csv and test.csv")
    parser.add_argument("--out", type=Path, required=True, help="the directory for the runs and learning.svg")
    parser.add_argument("--trainers", nargs="+", choices=TRAINERS, default=list(TRAINERS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=32, help="an even number, so that the intents have equally many tasks")
    parser.add_argument("--evaluate-every", type=int, default=4)
    parser.add_argument("--learning-rate", type=float, default=3e-5)
    parser.add_argument("--dtype", choices=["bf16", "f32"], default="bf16")
    options = parser.parse_args()
    if options.steps < 2 or options.steps % 2:
        parser.error(f"--steps: expected a positive even number, got {options.steps}")
    options.out.mkdir(parents=True, exist_ok=True)
    seeds = [Settings(seed, options.steps, options.evaluate_every, options.learning_rate, options.dtype) for seed in options.seeds]
    trainers = [trainer for trainer in TRAINERS if trainer in options.trainers]
    curves = {TRAINERS[trainer][0]: [evaluated_points(trainer, settings, options) for settings in seeds] for trainer in trainers}
    summarize(curves)
    (options.out / "learning.svg").write_text(picture.draw(curves))


if __name__ == "__main__":
    main()
