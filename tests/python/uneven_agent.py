"""A worker of which one episode in eight, by its seed, takes 2 s and earns 1. It logs each reward when the episode begins."""

import os
import sys
import time

sys.path.insert(0, os.environ["HELPERS"])
import starling  # noqa: E402


def solve(episode):
    reward = int(episode.seed % 8 == 0)
    with open(os.environ["LOG"], "a") as log:
        print(reward, file=log)
    episode.chat([{"role": "user", "content": episode.task["expression"]}])
    time.sleep(2 * reward)
    return reward


starling.run(solve)
