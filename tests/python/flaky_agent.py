"""The set `sums`, by an agent that fails in FAIL of 100 episodes, before its call in a random way, or after it with an outage."""

import os
import random
import signal
import sys

sys.path.insert(0, os.environ["HELPERS"])
import starling  # noqa: E402

FAIL = int(os.environ["FAIL"]) / 100


def fail():
    how = random.randrange(5)
    if how == 0:
        raise ValueError("a bug")
    if how == 1:
        os._exit(3)
    if how == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    if how == 3:
        os.write(1, b'{"reward": NaN}\n')
    raise starling.Unavailable("the environment is away")


def solve(episode):
    fails = random.random() < FAIL
    point = random.randrange(2)
    if fails and point == 0:
        fail()
    question = episode.task["expression"].replace(" ", "")
    answer = episode.chat([{"role": "user", "content": question}])
    if fails:
        raise starling.Unavailable("the environment is away")
    return float(answer["content"] == episode.task["answer"])


starling.run(solve)
