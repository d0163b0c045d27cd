"""What a staleness of 4 costs a LoRA job on BANKING77, against on-policy training.

A leader uses no more staleness than pays, so this script brings the tasks itself. It samples each batch four versions
before its step, and ends the episodes only when that step is due. `starling` must be in PATH.
"""

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "python"))

from starling._node import Node  # noqa: E402

from banking import Banking  # noqa: E402
from run import BETAS, GROUP_SIZE, GROUPS_PER_STEP, MAX_TOKENS  # noqa: E402

JOB = """
name = "staleness"
model = {{ name = "{name}", path = {path} }}
tasks = "callers"
seed = {seed}
steps = {steps}
groups_per_step = {groups}
group_size = {size}
staleness_max = {staleness}
sampling = {{ max_tokens = {max_tokens} }}
trainer = {{ learning_rate = 3e-4, betas = {betas}, lora = {{ rank = 16 }} }}
"""


def run(node, pool, banking, options, seed, staleness):
    """The held-out accuracy after every eighth step."""
    name = f"staleness-{staleness}-{seed}"
    sizes = {"steps": options.steps, "groups": GROUPS_PER_STEP, "size": GROUP_SIZE, "max_tokens": MAX_TOKENS}
    file = node.data / "job.toml"
    file.write_text(JOB.format(name=name, path=json.dumps(str(options.model)), seed=seed, staleness=staleness, betas=list(BETAS), **sizes))
    node.command("job", "submit", str(file))
    tasks = list(enumerate(banking.tasks(seed, options.steps * GROUPS_PER_STEP)))
    random.Random(seed).shuffle(tasks)

    def chat(task, key=None, **fields):
        return node.insist("/v1/chat/completions", {"model": name, "messages": task["prompt"], "max_tokens": MAX_TOKENS, **fields}, key)

    def is_right(task, key=None, **fields):
        return float(chat(task, key, **fields)["choices"][0]["message"]["content"] == task["answer"])

    def sample(numbered):
        lease = node.insist("/v1/episodes", {"model": name, "brings_task": True})
        return lease, {"reward": is_right(numbered[1], lease["api_key"]), "task_id": str(numbered[0])}

    def end(episode):
        lease, result = episode
        node.insist(f"/v1/episodes/{lease['episode']}/end", result, lease["api_key"])

    batches, accuracies = deque(), []
    for step in range(1, options.steps + 1):
        while tasks and len(batches) <= staleness:
            batch, tasks = tasks[:GROUPS_PER_STEP], tasks[GROUPS_PER_STEP:]
            batches.append(list(pool.map(sample, batch * GROUP_SIZE)))
        list(pool.map(end, batches.popleft()))
        while not any(it["model"] == name and it["version"] == step for it in node.request("/starling/v1/status")["serving"]):
            time.sleep(0.05)
        if step % 8 == 0 or step == options.steps:
            accuracies.append(statistics.mean(pool.map(lambda task: is_right(task, temperature=0), banking.heldout)))
    lags = [step["metrics"]["staleness_mean"] for step in node.request(f"/starling/v1/steps/{name}")["steps"]]
    assert lags == [min(step, staleness) for step in range(options.steps)], lags
    return accuracies


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", type=lambda path: Path(path).resolve(), required=True, help="the directory of SmolLM2-135M-Instruct")
    parser.add_argument("--banking77", type=Path, required=True, help="the directory with train.csv and test.csv")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=32, help="an even number, so that the intents have equally many tasks")
    options = parser.parse_args()
    banking, finals = Banking(options.banking77), {0: [], 4: []}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as data, ThreadPoolExecutor(GROUPS_PER_STEP * GROUP_SIZE) as pool:
        node = Node(data, ["--http", "127.0.0.1:0"])
        for seed in options.seeds:
            for staleness, of_seeds in finals.items():
                accuracies = run(node, pool, banking, options, seed, staleness)
                print(f"seed {seed}, staleness {staleness}:", *(f"{accuracy:.3f}" for accuracy in accuracies), flush=True)
                of_seeds.append(accuracies[-1])
                node.command("model", "drop", f"staleness-{staleness}-{seed}")
    for staleness, of_seeds in finals.items():
        print(f"staleness {staleness}: a mean accuracy of {statistics.mean(of_seeds):.3f}")


if __name__ == "__main__":
    main()
