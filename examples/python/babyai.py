"""Teaches SmolLM2-135M to walk to an object in BabyAI, from rewards alone. It needs `pip install minigrid`."""

from __future__ import annotations

import argparse
import json
import statistics
import time
from typing import Any

import gymnasium
import starling
from minigrid.core.constants import IDX_TO_COLOR, IDX_TO_OBJECT

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LEVEL = "BabyAI-GoToObjS6-v1"
MOVES = ["left", "right", "forward"]  # in the order of minigrid's actions
TURNS_MAX = 8
LIMITS: dict[str, Any] = {"episode": {"max_turns": TURNS_MAX}, "sampling": {"max_tokens": 24}}


class Room:
    """A BabyAI level in words. The reward is 1 for facing the mission's object from the next cell."""

    system_prompt = 'Answer in JSON with your "move": "left", "right" or "forward".'
    actions = MOVES
    action_key = "move"

    def reset(self, *, seed: int | None, options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        self.game = gymnasium.make(options["level"], disable_env_checker=True)
        observation, info = self.game.reset(seed=seed)
        # A room with a single object needs no mission. Otherwise every view repeats it, as a small model loses track of it.
        self.mission = "" if options["level"] == LEVEL else f"{observation['mission']}\n"
        return self.mission + self.describe(observation["image"]), info

    def step(self, action: str) -> tuple[str, float, bool, bool, dict[str, Any]]:
        observation, reward, terminated, truncated, info = self.game.step(MOVES.index(action))
        return self.mission + self.describe(observation["image"]), float(reward > 0), terminated, truncated, info

    def describe(self, view: Any) -> str:
        """A line such as `yellow key: 2 forward, 1 left` for each object in sight."""
        lines = []
        for x, column in enumerate(view):
            # The agent stands in the middle of the view's last row.
            right = x - len(view) // 2
            for forward, (kind, color, _) in enumerate(reversed(column)):
                if IDX_TO_OBJECT[kind] in ("key", "ball", "box"):
                    distances = {"forward": forward, "left": -right, "right": right}
                    place = ", ".join(f"{cells} {direction}" for direction, cells in distances.items() if cells > 0)
                    lines.append(f"{IDX_TO_COLOR[color]} {IDX_TO_OBJECT[kind]}: {place}")
        return "\n".join(lines) or "nothing"


class BlankRoom(Room):
    """A model that scores well here has learned a sequence of moves, and not to read its view."""

    def describe(self, view: Any) -> str:
        return ""


def first_move_is_legal(episode: starling.Episode) -> bool:
    """Asks for a move without the grammar."""
    observation, _ = Room().reset(seed=episode.environment_seed, options=episode.task)
    answer = episode.chat([{"role": "system", "content": Room.system_prompt}, {"role": "user", "content": observation}])
    try:
        return json.loads(answer["content"])["move"] in MOVES
    except (ValueError, TypeError, KeyError):
        return False


EVALUATIONS: dict[str, dict[str, Any]] = {
    "untrained": {"environment": Room},
    "trained": {"environment": Room},
    "blank": {"environment": BlankRoom},
    "legal": {"agent": first_move_is_legal},
}


def tasks(level: str, count: int = 200) -> list[dict[str, str]]:
    """The rows are all alike, because the environment seed chooses the room."""
    return [{"level": level}] * count


def evaluate(name: str, model: starling.settings.Model, options: argparse.Namespace) -> None:
    """These jobs all have the same seed, so they play the same rooms, whose seeds no training episode gets."""
    rows = tasks(options.level, options.episodes)
    settings = {"evaluate": {"at_start": True, "samples": options.episodes}, **LIMITS, **EVALUATIONS[name]}
    (score,) = starling.train(model=model, tasks=rows, heldout=rows, steps=0, seed=0, **settings).wait().evaluations
    print(f"{name}: {score.reward:.3f} ± {score.metrics['heldout_ci95/tasks']:.3f}, ends {score.ends}", flush=True)


def train(model: starling.settings.Model, options: argparse.Namespace) -> starling.Job:
    job = starling.train(
        model=model,
        tasks=tasks(options.level),
        environment=Room,
        steps=options.steps,
        seed=options.seed,
        groups_per_step=4,
        # A single CPU gains nothing from sampling while it trains.
        staleness_max=0,
        algorithm="grpo",
        trainer={"lora": {"rank": 32}, "learning_rate": options.learning_rate, "schedule": {"shape": "constant"}},
        **LIMITS,
    )
    began = time.monotonic()
    rewards = []
    for step in job:
        minutes = (time.monotonic() - began) / 60
        print(f"step {step.number}: reward {step.reward:.3f} after {minutes:.1f} minutes", flush=True)
        rewards.append(step.reward)
        if len(rewards) >= 3 and statistics.mean(rewards[-3:]) > options.stop_above:
            job.stop()
    return job


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=MODEL)
    parser.add_argument("--level", default=LEVEL, help="a level whose mission is to go to an object")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--stop-above", type=float, default=0.96, help="stops once the mean reward of three steps is higher")
    parser.add_argument("--learning-rate", type=float, default=9.8e-5, help="a constant rate, as the job may stop early")
    parser.add_argument("--episodes", type=int, default=200, help="unseen seeds in an evaluation")
    parser.add_argument(
        "--evaluate",
        nargs="*",
        choices=list(EVALUATIONS),
        default=list(EVALUATIONS),
        help="blank hides the trained model's view, and legal is its share of legal first moves without the grammar",
    )
    parser.add_argument("--out", default="trained-babyai")
    options = parser.parse_args()
    model: starling.settings.Model = {"name": f"{options.level}-{options.seed}", "path": options.model}

    if "untrained" in options.evaluate:
        evaluate("untrained", model, options)
    job = train(model, options)
    print("exported to", job.export(options.out), flush=True)
    for name in options.evaluate:
        if name != "untrained":
            evaluate(name, job.model, options)


if __name__ == "__main__":
    main()
