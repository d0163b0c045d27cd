"""Arguments for an OpenEnv environment's reset, as JSON lines: tasks.py disks=3 --count 200"""

import argparse
import json

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("settings", nargs="*", metavar="NAME=JSON", help="passed to reset beside the seed")
parser.add_argument("--count", type=int, default=200)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_intermixed_args()
settings = {name: json.loads(value) for name, value in (setting.split("=", 1) for setting in args.settings)}
for i in range(args.count):
    seed = args.seed * 1_000_003 + i
    print(json.dumps({"id": f"seed-{seed}", "reset": {"seed": seed, **settings}}))
