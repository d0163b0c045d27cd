"""Asks a chat model to explain a sum of the task set `sums`. The reward is for the right result, and a little for brevity."""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "python"))

import starling  # noqa: E402


def solve(episode):
    question = f"What is {episode.task['expression']}? Explain each step."
    text = episode.chat([{"role": "user", "content": question}])["content"] or ""
    return float(episode.task["answer"] in text) - len(text) / 2000


starling.run(solve)
