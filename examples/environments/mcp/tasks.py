"""Questions for mcp-server-time with their answers, as JSON lines: tasks.py --part train"""

import argparse
import itertools
import json
import random

# Minutes east of UTC. None of these zones has daylight saving time, so the answers hold on every day.
ZONES = {"Africa/Lagos": 60, "Africa/Nairobi": 180, "America/Lima": -300, "Asia/Dubai": 240, "Asia/Kolkata": 330, "Asia/Tokyo": 540}
DAY = 24 * 60


def clock(minutes: int) -> str:
    return f"{minutes % DAY // 60:02}:{minutes % 60:02}"


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--part", choices=["train", "heldout"], required=True, help="four fifths of the questions, or the rest")
args = parser.parse_args()
conversions = list(itertools.product(itertools.permutations(ZONES, 2), range(0, DAY, 45)))
random.Random(0).shuffle(conversions)
for i, ((source, target), minutes) in enumerate(conversions):
    if (i % 5 == 4) == (args.part == "heldout"):
        question = f'Convert the time "{clock(minutes)}" from the source timezone "{source}" to the target timezone "{target}".'
        answer = clock(minutes - ZONES[source] + ZONES[target])
        expected = {"result_pattern": f'"target".*{target}.*T{answer}', "answer_pattern": r"\d\d:\d\d", "answer": answer}
        print(json.dumps({"id": f"conversion-{i}", "question": question, **expected}))
