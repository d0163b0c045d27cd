"""forks_real_model.py SMOLLM2: the README's job stops after 8 steps, and a client resumes it as two forks at once.

It needs PEFT. `tests/tests/dashboard.rs` runs this script, and provides the browser.
"""

import contextlib
import itertools
import math
import pathlib
import random
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from dashboard_episodes import in_browser
from harness import Node, starling, until
from local_pool import Pool

TRIPLES = random.Random(0).sample(list(itertools.permutations(range(10, 100), 3)), 3000)
ROWS = [{"prompt": f"max(31, 85, 47) = 85\nmax(92, 14, 60) = 92\nmax{t} =", "answer": str(max(t))} for t in TRIPLES]
HELDOUT = ROWS[:300]
STOPPED_AFTER = 8
FORK_STEPS = 8
RATES = {"slower": 2e-4, "faster": 4e-4}
MIB = 1 << 20


def correct(completions: list[str], answer: list[str], **_: Any) -> list[float]:
    return [float(c.strip() == a) for c, a in zip(completions, answer)]


def stopped_job(base: str, server: Node) -> tuple[starling.Job, starling.Step]:
    job = starling.train(
        model={"name": "stopped", "path": base},
        tasks=ROWS[len(HELDOUT) :],
        heldout=HELDOUT,
        reward=correct,
        steps=24,
        sampling={"max_tokens": 3},
        trainer={"lora": {"rank": 8, "alpha": 8}, "learning_rate": 3e-4, "schedule": {"shape": "constant"}},
        evaluate={"at_start": True, "at_end": True, "samples": len(HELDOUT)},
        # Unlike in the README: only a penalty has the KL measured, and no ninth batch may be ready before the stop.
        algorithm={"kl": {"estimator": "k3", "coefficient": 0.001}},
        staleness_max=0,
        data=server.data,
    )
    for step in job:
        if step.number == STOPPED_AFTER:
            job.stop()
    assert step.number == STOPPED_AFTER, step
    return job, step


def forks_of(parent: starling.Job, client: Node, after_first_steps: Callable[[], None]) -> list[tuple[starling.Job, list[starling.Step]]]:
    first_steps = threading.Barrier(len(RATES), after_first_steps, timeout=900)

    def run(name: str) -> tuple[starling.Job, list[starling.Step]]:
        trainer = {"learning_rate": RATES[name]}
        job = starling.resume(parent.id, fork=name, steps=FORK_STEPS, reward=correct, trainer=trainer, data=client.data)
        steps = iter(job)
        first = next(steps)
        # Neither gets further unless both train at the same time.
        first_steps.wait()
        return job, [first, *steps]

    with ThreadPoolExecutor() as threads:
        return list(threads.map(run, RATES))


class Usage:
    """What a server has stored and transferred since this object was made."""

    def __init__(self, server: Node) -> None:
        self.server = server
        self._sizes_before = self._sizes()
        self._traffic_before = self._traffic()

    def added_bytes(self) -> dict[str, int]:
        # Only growth counts, because the server meanwhile deletes old versions of the stopped job.
        stored = sum(max(size - self._sizes_before.get(file, 0), 0) for file, size in self._sizes().items())
        return {"stored": stored, "sent and received": self._traffic() - self._traffic_before}

    def _sizes(self) -> dict[pathlib.Path, int]:
        sizes = {}
        for file in self.server.data.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                sizes[file] = file.stat().st_size
        return sizes

    def _traffic(self) -> int:
        return self.server.get("status")["machine"]["traffic"]["bytes"]


def await_weights(servers: list[Node], model: str, version: int) -> None:
    def serves(server: Node) -> bool:
        return any((it["model"], it["version"]) == (model, version) for it in server.get("status")["serving"])

    until(lambda: all(map(serves, servers)))


def accuracy_in_peft(base: str, adapter: pathlib.Path) -> float:
    """The mean probability of the held-out answers, which is what a sampled evaluation estimates."""
    import peft
    import torch
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    model = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32), adapter)
    # Each digit is a token, so all rows have the same length, and the answer with its space has three tokens.
    tokens = tokenizer([f"{row['prompt']} {row['answer']}" for row in HELDOUT[:100]], return_tensors="pt")["input_ids"]
    with torch.no_grad():
        probabilities = model(input_ids=tokens[:, :-1], logits_to_keep=3).logits.softmax(-1)
    return probabilities.gather(-1, tokens[:, -3:, None]).prod(1).mean().item()


def main(base: str) -> None:
    missed = []

    def check(holds: bool, measured: str) -> None:
        print(measured, flush=True)
        if not holds:
            missed.append(measured)

    with Pool() as pool:
        servers = [pool.server(), pool.server()]
        client = pool.add("--role", "client")
        parent, last = stopped_job(base, servers[0])
        await_weights(servers, parent.model, last.version)
        usages = [Usage(server) for server in servers]

        def check_usage(when: str, limit_mib: float) -> None:
            for usage in usages:
                for what, added in usage.added_bytes().items():
                    each = added / len(RATES) / MIB
                    check(each < limit_mib, f"{when}, {usage.server.data.name} has {what} {each:.0f} MiB for each fork")

        forks = forks_of(parent, client, lambda: check_usage("after one step", 100))
        # Each further step costs what it costs in any job, so these figures are only printed.
        check_usage("at the end", math.inf)
        for job, _ in forks:
            holders = min(len(step["holders"]) for step in client.get(f"steps/{job.model}")["steps"])
            check(holders == len(servers), f"{job.model}: each version reached {holders} servers")
        for job, steps in forks:
            kl_before, kl_after = (step.metrics["train/reference_kl"] for step in (last, steps[0]))
            check(kl_after > kl_before / 2 > 0, f"{job.model}: the KL goes from {kl_before:.4f} to {kl_after:.4f}")
            start, end = (evaluation.reward for evaluation in job.evaluations)
            check(end > start + 0.05, f"{job.model}: the held-out reward goes from {start:.3f} to {end:.3f}")
            adapter = starling.attach(job.id, data=servers[0].data).export(pool.root / job.model, adapter=True, base=False)
            accuracy = accuracy_in_peft(base, adapter)
            check(abs(accuracy - end) < 0.1, f"{job.model}: PEFT scores {accuracy:.3f} on the original base")
        jobs = [{"job": job.id, "model": job.model, "best": job.best.reward} for job in (parent, *(job for job, _ in forks))]
        client.command("model", "drop", jobs[-1]["model"])
        until(lambda: any(job.get("dropped") for job in client.get("jobs?dropped=true")["jobs"]), 60)
        nodes = {"server": servers[0].id[:8], "client": client.id[:8]}
        in_browser("forks.mjs", link=client.command("dashboard")["link"], jobs=jobs, steps=STOPPED_AFTER + FORK_STEPS, **nodes)
        assert not missed, missed


if __name__ == "__main__":
    main(sys.argv[1])
