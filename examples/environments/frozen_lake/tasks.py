"""Lakes with a random start and a random goal, as JSON lines: tasks.py --size 3 --count 800"""

import argparse
import itertools
import json
import random
import zlib

HOLE_CHANCE = 0.3


def random_lake(size: int, rng: random.Random) -> tuple[str, ...]:
    """With Gymnasium's own maps, which lead from one corner to the other, a fixed sequence of moves mostly wins."""
    places = list(itertools.product(range(size), repeat=2))
    cells = {place: "H" if rng.random() < HOLE_CHANCE else "F" for place in places}
    start, goal = rng.sample(places, 2)
    # One shortest way is always free of holes.
    place = start
    while place != goal:
        row, column = place
        closer = [(row + (1 if goal[0] > row else -1), column)] if goal[0] != row else []
        closer += [(row, column + (1 if goal[1] > column else -1))] if goal[1] != column else []
        place = rng.choice(closer)
        cells[place] = "F"
    cells.update({start: "S", goal: "G"})
    return tuple("".join(cells[row, column] for column in range(size)) for row in range(size))


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--size", type=int, default=3)
parser.add_argument("--count", type=int, default=800, help="lakes to draw, of which repeated ones are dropped")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--part", choices=["train", "heldout"], help="three quarters of the lakes or the others; all if left out")
args = parser.parse_args()
rng = random.Random(args.seed)
for lake in dict.fromkeys(random_lake(args.size, rng) for _ in range(args.count)):
    name = "-".join(lake)
    part = "heldout" if zlib.crc32(name.encode()) % 4 == 2 else "train"
    if args.part in (None, part):
        print(json.dumps({"id": name, "map": lake, "moves": 2 * (args.size - 1)}))
