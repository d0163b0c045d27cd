"""How much sooner four servers reach a held-out reward than one, by the clock. It needs root, and `starling` in PATH.

All servers have the same CPU quota. The clock starts with the job's first episode. Kept versions are evaluated afterwards,
so that evaluations take none of the measured time.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import statistics
import struct
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.path.append(str(REPOSITORY / "tests/python"))

from harness import until  # noqa: E402
from local_pool import MODEL, Pool, steps_of  # noqa: E402

from interpolation import crossing  # noqa: E402

GOAL = 0.75
SPEED_UP_MIN = 2.5
QUOTA_CORES = 0.3
LAYERS = 24
KEEP_EVERY = 3
TASKS = f"""sampling.max_tokens = 24
[[tasks]]
name = 'calculator'
train = '{REPOSITORY}/tasks/calculator/train.jsonl'
heldout = '{REPOSITORY}/tasks/calculator/heldout.jsonl'"""


def write_deeper_model(directory: Path) -> None:
    """The embedded model with further layers that add nothing at first. With its own few, messages take half of the time."""
    shutil.copytree(REPOSITORY / "node/embedded", directory)
    config = json.loads((directory / "config.json").read_text())
    (directory / "config.json").write_text(json.dumps({**config, "num_hidden_layers": LAYERS}))
    stored = (directory / "model.safetensors").read_bytes()
    start = 8 + struct.unpack("<Q", stored[:8])[0]
    header, data = json.loads(stored[8:start]), stored[start:]
    last = f".layers.{config['num_hidden_layers'] - 1}."
    for layer, name in itertools.product(range(config["num_hidden_layers"], LAYERS), [name for name in header if last in name]):
        values = data[slice(*header[name]["data_offsets"])]
        header[name.replace(last, f".layers.{layer}.")] = {**header[name], "data_offsets": [len(data), len(data) + len(values)]}
        data += bytes(len(values)) if "o_proj" in name or "down_proj" in name else values
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    (directory / "model.safetensors").write_bytes(struct.pack("<Q", len(text)) + text + data)


def heldout_reward(pool: Pool, version: int) -> float:
    owner, copy = pool.nodes[0], f"version-{version}"
    owner.command("model", "copy", f"{MODEL}@{version}", copy)
    pool.submit(f"name = '{copy}'\nsteps = 0\nmodel.name = '{copy}'\nevaluate = {{ at_start = true, samples = 1024 }}\n{TASKS}")
    (job,) = until(lambda: [job for job in owner.get(f"models/{copy}").get("jobs", []) if job["end"]], 600)
    return float(job["evaluations"][0]["scores"]["calculator"]["mean"])


def seconds_to_goal(server_count: int, seed: int) -> float:
    with Pool() as pool:
        servers = [pool.server() for _ in range(server_count)]
        until(lambda: len(servers[0].get("status")["members"]) == server_count)
        write_deeper_model(pool.root / "model")
        # At the default rate, this task takes fewer steps than any real job, and few more than it takes to recruit the servers.
        job = pool.submit(
            f"name = 'learn'\nseed = {seed}\nsteps = 1000\nkeep_every = {KEEP_EVERY}\nmodel = {{ name = '{MODEL}', path = 'model' }}\n"
            f"trainer = {{ lora = {{ rank = 4, alpha = 4 }}, learning_rate = 5e-4, schedule.shape = 'constant' }}\n{TASKS}"
        )["job"]
        until(lambda: all(server.get("status")["serving"] for server in servers), 600)
        for server in servers:
            pool.limit(server, QUOTA_CORES)
        pool.client("starling demo-agent --worker", 256)
        begun = time.time()
        steps = []
        # The margin lets the last kept version pass the goal on the held-out tasks too.
        while len(steps) < 6 or statistics.mean(step["metrics"]["reward"]["calculator"] for step in steps[-4:]) < GOAL + 0.07:
            assert time.time() < begun + 1800, f"the training reward did not reach {GOAL}"
            time.sleep(3)
            steps += steps_of(servers[0], len(steps) + 1)
        computing = sum(server.cpu_seconds("train") + server.cpu_seconds("infer") for server in servers)
        computing_share = computing / sum(server.cpu_seconds() for server in servers)
        servers[0].command("job", "stop", job)
        # From the newest version back to the last one that misses the goal. The quotas stay, so as not to slow the other run.
        rewards: dict[float, float] = {}
        for step in [step for step in reversed(steps) if step["version"] % KEEP_EVERY == 0]:
            reward = heldout_reward(pool, step["version"])
            rewards = {step["at"] / 1000 - begun: reward, **rewards}
            if reward < GOAL:
                break
        curve = ", ".join(f"{reward:.2f} after {second:.0f} s" for second, reward in rewards.items())
        print(f"{server_count} servers, seed {seed}: {curve}; {len(steps)} steps; {computing_share:.0%} computation", flush=True)
        assert max(rewards.values()) >= GOAL, f"the held-out reward of {server_count} servers did not reach {GOAL}"
        return crossing(rewards, GOAL)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    speed_ups = []
    for seed in parser.parse_args().seeds:
        # Both run at once, because the speed of a virtual machine drifts.
        with ThreadPoolExecutor() as threads:
            alone, pool = threads.map(seconds_to_goal, [1, 4], [seed, seed])
        speed_ups.append(alone / pool)
        print(f"seed {seed}: {GOAL} after {alone:.0f} s and {pool:.0f} s, {alone / pool:.2f} times as soon", flush=True)
    median = statistics.median(speed_ups)
    print(f"median: {median:.2f} (target {SPEED_UP_MIN})")
    sys.exit(0 if median >= SPEED_UP_MIN else 1)


if __name__ == "__main__":
    main()
