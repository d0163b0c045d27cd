"""An agent for the set `sums` that reports boolean metrics and reads why its completion ended."""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "examples" / "helpers"))

import starling


def solve(episode: starling.Episode) -> tuple[float, dict[str, bool]]:
    message = episode.chat([{"role": "user", "content": episode.task["expression"].replace(" ", "")}])
    # The seed keeps the rewards of a group apart, so that every step trains.
    return episode.seed % 1000 / 1000, {"cut": message.finish_reason == "length", "sent_back": "finish_reason" in message}


starling.run(solve)
