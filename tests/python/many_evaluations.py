"""A step's cost after 50 and after 5,000 evaluations on eight task sets, and after 5 and 300 jobs. `starling` must be in PATH."""

import pathlib
import re
import shlex
import sys
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from harness import acceptance, until
from local_pool import MODEL, Pool, model_of

AGENT = """
import json, sys
for line in sys.stdin:
    print(json.dumps({"episode": json.loads(line)["episode"], "reward": 1, "metrics": {f"metric_{n}": n for n in range(16)}}), flush=True)
"""
SETS = ", ".join(f'{{ name = "set-{number}", train = "rows.jsonl", heldout = "rows.jsonl" }}' for number in range(8))


def run(pool, steps, every, look_every_s=1):
    """Runs a job, and returns the server's CPU seconds and written bytes for each of its steps."""

    def used():
        io = pathlib.Path(f"/proc/{server.process.pid}/io").read_text()
        return server.cpu_seconds(), int(re.search(r"wchar: (\d+)", io)[1])

    server = pool.nodes[0]
    before, version = used(), model_of(server).get("version") or 0
    job = f"""
        model = {{ name = "{MODEL}", from = "{"mesh" if version else "embedded"}" }}
        steps = {steps}
        groups_per_step = 8
        group_size = 2
        trainer = {{ lora = {{ rank = 1 }} }}
        evaluate = {{ every = {every}, samples = 1, at_start = false, at_end = false }}
        tasks = [{SETS}]
    """
    pool.submit(job, [{"id": "a"}])
    until(lambda: time.sleep(look_every_s) or (model_of(server).get("version") or 0) >= version + steps, 1800)
    return [(after - earlier) / steps for after, earlier in zip(used(), before)]


def client_of(pool):
    (pool.root / "agent.py").write_text(AGENT)
    return pool.client(shlex.join([sys.executable, str(pool.root / "agent.py")]), 8)


def evaluate(pool, jobs):
    """Starts a server, and has it evaluate after each step of jobs with these numbers of steps."""
    pool.server()
    client = client_of(pool)
    for steps in jobs:
        run(pool, steps, every=1)
    client.stop()


@acceptance
class ManyEvaluations(unittest.TestCase):
    def test_a_step_costs_the_same_and_a_new_client_works(self):
        with Pool() as young, Pool() as old:
            evaluate(young, [50])
            evaluate(old, [50, *[990] * 5])
            begun, client = time.monotonic(), client_of(old)
            until(lambda: client.request("/v1/completions", {"model": MODEL, "prompt": "1", "max_tokens": 1}))
            print(f"a new client has its first completion after {time.monotonic() - begun:.1f} s")
            self.assertEqual(sum(len(job["evaluations"]) for job in client.command("job", "list")["jobs"]), 5000)
            self.assertLess(len(str(old.nodes[0].status())), 1 << 20)
            client_of(young)
            self.compare(young, old, 2000, "50 and 5,000 evaluations")

    def test_a_step_costs_the_same_after_300_jobs(self):
        with Pool() as young, Pool() as old:
            for pool, jobs in ((young, 5), (old, 300)):
                pool.server()
                client_of(pool)
                for _ in range(jobs):
                    run(pool, 1, every=1, look_every_s=0.1)
            self.compare(young, old, 1000, "5 and 300 jobs")

    def compare(self, young, old, steps, histories):
        # CPU time depends on the machine's load, so both run at once. The steps span several of RocksDB's compactions.
        with ThreadPoolExecutor() as threads:
            early, late = threads.map(lambda pool: run(pool, steps, every=0), (young, old))
        print(f"CPU seconds and bytes of a step after {histories}: {early} and {late}", flush=True)
        for before, after in zip(early, late):
            self.assertLess(after, 1.25 * before)
