"""babyai_pool.py FOLDER: ten steps of the BabyAI recipe with a checked volunteer, during which the leader is killed and restarted.

It needs the wheel and minigrid. The nodes' stores stay in FOLDER, for `storage/examples/audit.rs`.
"""

import atexit
import json
import pathlib
import subprocess
import sys
import time

sys.path.append(str(pathlib.Path(__file__).parents[2] / "examples/python"))

import babyai  # noqa: E402
import starling  # noqa: E402
from starling import _node  # noqa: E402

FOLDER = pathlib.Path(sys.argv[1])
SERVER = ["--role", "server", "--threads", "1", "--device", "cpu"]
KILLED_AFTER_STEP = 7


def program(name: str) -> list[str]:
    return [_node.program(), "--data", str(FOLDER / name)]


def start(name: str, *words: str) -> subprocess.Popen:
    options = ["--http", "127.0.0.1:0", "--no-port-mapping", "--stop-on-stdin-eof"]
    with (FOLDER / f"{name}.log").open("a") as log:
        process = subprocess.Popen([*program(name), *words, *options], stdin=subprocess.PIPE, stdout=log, stderr=log)
    atexit.register(process.communicate)
    while subprocess.run([*program(name), "status"], capture_output=True).returncode:
        assert process.poll() is None, f"a node did not start: see {log.name}"
        time.sleep(0.5)
    return process


def ticket(*options: str) -> str:
    return json.loads(subprocess.check_output([*program("leader"), "--json", "ticket", *options]))["ticket"]


FOLDER.mkdir(parents=True)
leader = start("leader", "node", "run", *SERVER)
start("volunteer", "join", ticket("--strangers"), *SERVER)
start("client", "join", ticket(), "--role", "client", "--trust-strangers")
job = starling.train(
    model=babyai.MODEL,
    tasks=babyai.tasks(babyai.LEVEL),
    environment=babyai.Room,
    steps=10,
    groups_per_step=4,
    strangers="checked",
    staleness_max=1,
    trainer={"lora": {"rank": 32}},
    data=FOLDER / "leader",
    **babyai.LIMITS,
)
for step in starling.attach(job.id, environment=babyai.Room, data=FOLDER / "client"):
    print(step, flush=True)
    if step.number == KILLED_AFTER_STEP:
        leader.kill()
        leader.wait()
        leader = start("leader", "node", "run", *SERVER)

steps = [record.summary for record in job._records_from()]
(FOLDER / "steps.json").write_text(json.dumps(steps))
given = [tokens for step in steps for tokens in step["metrics"]["volunteers"].values()]
trained = sum(tokens["trained"] for tokens in given)
refused = sum(tokens["refused"] for tokens in given)
total = sum(step["metrics"]["trained_tokens"] for step in steps)
print(f"the volunteer sampled {trained} of {total} trained tokens, and {refused} were refused")
assert len(steps) == 10 and (FOLDER / "leader.log").read_text().count("the node runs") == 2
assert refused == 0 and trained >= total / 4
