"""On-policy distillation: SmolLM2-360M scores what SmolLM2-135M writes, and the smaller model learns from that alone."""

from __future__ import annotations

import argparse
import random
from typing import Any

import starling

REQUESTS = ["What is {} used for?", "Describe {} in one sentence.", "Where would I find {}?", "What is {} made of?", "Who needs {}?"]
KINDS = ["a", "a small", "a large", "a modern", "a broken", "a cheap", "a heavy", "a good"]
TRAINED = ["hammer", "kettle", "ladder", "bicycle", "telescope", "blanket", "compass", "guitar", "bridge", "candle", "tractor", "drum"]
HELD_OUT = ["shovel", "violin", "canoe", "lantern", "helmet", "printer", "tent", "mirror"]


def tasks(things: list[str]) -> list[dict[str, Any]]:
    texts = [request.format(f"{kind} {thing}") for thing in things for kind in KINDS for request in REQUESTS]
    return [{"prompt": [{"role": "user", "content": text}]} for text in random.Random(0).sample(texts, len(texts))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--teacher", default="HuggingFaceTB/SmolLM2-360M-Instruct")
    parser.add_argument("--steps", type=int, default=36)
    options = parser.parse_args()
    job = starling.train(
        model={"name": "student", "path": options.model},
        teacher=options.teacher,
        tasks=tasks(TRAINED),
        heldout=tasks(HELD_OUT),
        steps=options.steps,
        group_size=2,
        sampling={"max_tokens": 16},
        trainer={"lora": {"rank": 16}, "learning_rate": 5e-4, "schedule": {"shape": "linear"}},
        evaluate={"at_start": True, "at_end": True, "samples": 300},
    )
    for step in job:
        print(f"step {step.number}: reverse KL {step.metrics['train/teacher_kl']:.3f}", flush=True)
    before, after = (evaluation.metrics["heldout_teacher_kl/tasks"] for evaluation in job.evaluations)
    print(f"held-out reverse KL: {before:.3f} at first, {after:.3f} at the end")


if __name__ == "__main__":
    main()
