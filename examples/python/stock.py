"""Teaches SmolLM2-135M to look up stock with a tool: a warm start from a few transcripts, and then GRPO."""

from __future__ import annotations

import argparse
import random
import re
from typing import Any

import starling

QUESTIONS = [
    "How many {} are in stock?",
    "Do we have any {} left?",
    "A customer asks for {}. How many can we sell?",
    "Count the {}, please.",
    "I am out of {} at home. What does the shop have?",
]
KINDS = ["red", "blue", "green", "small", "large", "old", "cheap", "wooden", "steel", "paper"]
TRAINED = ["cups", "chairs", "lamps", "boxes", "pens", "hats", "spoons", "clocks", "bags", "plates", "ropes", "nails"]
HELD_OUT = ["bowls", "desks", "keys", "shoes", "mirrors", "baskets", "hammers", "bottles"]
UNITS = {f"{kind} {thing}": random.Random(kind + thing).randrange(2, 500) for kind in KINDS for thing in TRAINED + HELD_OUT}


def stock(item: str) -> str:
    """Units of an item in stock.

    Args:
        item: Its name.
    """
    return str(UNITS.get(item, "unknown item"))


def correct(completions: list[list[dict[str, Any]]], item: list[str], **kwargs: Any) -> list[float]:
    """The reward is 1 for an answer whose only number is the right one, which only the tool knows."""
    return [float(re.findall(r"\d+", messages[-1]["content"]) == [str(UNITS[name])]) for messages, name in zip(completions, item)]


def tasks(things: list[str], seed: int) -> list[dict[str, Any]]:
    items = [f"{kind} {thing}" for kind in KINDS for thing in things]
    rows = [{"prompt": [{"role": "user", "content": question.format(item)}], "item": item} for item in items for question in QUESTIONS]
    return random.Random(seed).sample(rows, len(rows))


def transcript(task: dict[str, Any]) -> dict[str, Any]:
    call = {"type": "function", "function": {"name": "stock", "arguments": {"item": task["item"]}}}
    completion = [
        {"role": "assistant", "tool_calls": [call]},
        {"role": "tool", "content": stock(task["item"])},
        {"role": "assistant", "content": f"We have {stock(task['item'])}."},
    ]
    return {"messages": task["prompt"] + completion, "tools": [starling.Tool.of(stock).schema]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--warm-start-steps", type=int, default=9)
    parser.add_argument("--steps", type=int, default=24)
    parser.add_argument("--episodes", type=int, default=300, help="held-out episodes in an evaluation")
    parser.add_argument("--out", default="trained-stock")
    options = parser.parse_args()
    train, heldout = tasks(TRAINED, options.seed), tasks(HELD_OUT, 0)
    common: dict[str, Any] = {"tasks": train, "heldout": heldout, "seed": options.seed, "sampling": {"max_tokens": 24}}
    common.update(tools=[stock], reward=correct, max_tool_calling_iterations=2)
    model = {"name": f"stock-{options.seed}", "path": options.model}

    before = starling.train(model=model, steps=0, evaluate={"at_start": True, "samples": options.episodes}, **common)
    print(f"at first: {before.wait().evaluations[0].reward:.3f}", flush=True)
    job = starling.train(
        model=model,
        transcripts={"train": map(transcript, train[:32]), "batch_size": 4, "steps": options.warm_start_steps},
        steps=options.steps,
        groups_per_step=4,
        trainer={"lora": {"rank": 8, "alpha": 8}, "learning_rate": 3e-4, "schedule": {"shape": "constant"}},
        evaluate={"at_start": True, "at_end": True, "samples": options.episodes},
        **common,
    )
    for step in job.warm_start or ():
        print(f"warm start, step {step.number}: loss {step.metrics['train/loss']:.3f}", flush=True)
    for step in job:
        print(f"step {step.number}: reward {step.reward:.3f}", flush=True)
    warm, trained = job.evaluations
    print(f"after the warm start: {warm.reward:.3f}\nafter GRPO: {trained.reward:.3f}")
    print("exported to", job.export(options.out, version="best"))


if __name__ == "__main__":
    main()
