"""Tasks of the taskset in env.toml, as JSON lines: tasks.py --skip 100 --count 900"""

import argparse
import contextlib
import json
import sys

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--skip", type=int, default=0)
parser.add_argument("--count", type=int, default=1000)
args = parser.parse_args()
# What a taskset prints while it loads must not end up among the tasks.
with contextlib.redirect_stdout(sys.stderr):
    from environment import env

    tasks = list(env.taskset.skip(args.skip).take(args.count))
for task in tasks:
    print(json.dumps({"id": task.data.idx, "data": task.data.model_dump(mode="json")}))
