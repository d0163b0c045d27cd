"""What users wait for outside a step's computation, each beside its peer or limit. `make acceptance ONLY=waits` runs it.

A row is the median of three runs, in which Starling and its peer alternate. `starling` must be in PATH.
"""

import argparse
import functools
import itertools
import json
import os
import pathlib
import re
import shutil
import statistics
import subprocess
import sys
import time

import datasets
import transformers

sys.path.insert(0, str(pathlib.Path(__file__).parents[1] / "python"))

from harness import REPOSITORY, starling
from local_pool import Pool
from rating_app import App
from scripted_tools import END, call, write_model

RUNS = 3
LORA = {"lora": {"rank": 16}}
SUMS = [{"prompt": [{"role": "user", "content": f"{a}+{b}"}]} for a in range(10, 50) for b in range(10, 50)]
FIRST_COMPLETION = f"""
import os, sys, starling
def agent(episode):
    episode.chat(episode.task["prompt"])
    os._exit(0)
starling.train(model="starling-byte", tasks={SUMS[:8]}, agent=agent, steps=1, data=sys.argv[1], node_options=["--no-port-mapping"]).wait()
"""


def parity(completions, **_):
    return [number % 2 for number in range(len(completions))]


def seconds(action, clock=time.perf_counter):
    begin = clock()
    action()
    return clock() - begin


def report(work, unit, ours, peer, theirs, target=""):
    """`ours` and `theirs` return a measurement each, of which less is better."""
    own, other = map(statistics.median, zip(*[(ours(), theirs()) for _ in range(RUNS)]))
    print(f"| {work} | {own:.3g} {unit} | {peer}: {other:.3g} | {own / other:.1f} | {target} |", flush=True)


class Waits:
    def __init__(self, pool, model, gsm8k):
        self.pool, self.model, self.numbers = pool, model, itertools.count()
        self.node = pool.server("--election-timeout", "1s")
        self.problems = [json.loads(line) for line in gsm8k.read_text().splitlines()]
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(model)
        shape = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}
        self.tiny = pool.root / "tiny"
        config = transformers.AutoConfig.from_pretrained(model, head_dim=32, **shape)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(self.tiny)
        self.tokenizer.save_pretrained(self.tiny)
        self.train().wait()

    def path(self, suffix=""):
        return self.pool.root / f"{next(self.numbers)}{suffix}"

    def tasks(self, count):
        """No call returns the rows of another, so no cache has them."""
        batch, problems = next(self.numbers), zip(range(count), itertools.cycle(self.problems))
        return [{"prompt": [{"role": "user", "content": f"{batch}.{n} {it['question']}"}], "answer": it["answer"]} for n, it in problems]

    def file(self, rows):
        (path := self.path(".jsonl")).write_text("".join(json.dumps(row) + "\n" for row in rows))
        return path

    def train(self, **keys):
        usual = {"model": self.tiny, "tasks": SUMS, "steps": 1, "sampling": {"max_tokens": 4}, "trainer": LORA, "data": self.node.data}
        return starling.train(**{**usual, **({} if "agent" in keys else {"reward": parity}), **keys})

    def export(self):
        def export(*options):
            return 1000 * seconds(lambda: self.node.command("rollout", "export", job.id, "--out", self.path(), *options)) / len(ids)

        def decode():
            return 1000 * seconds(lambda: self.file({"text": text} for text in self.tokenizer.batch_decode(ids))) / len(ids)

        for steps in (10, 50):
            job = self.train(tasks=self.tasks(1000), steps=steps).wait()
            ids = self.tokenizer.apply_chat_template([row["messages"] for row in job.episodes()], return_dict=False)
            report(f"`rollout export`, each of {len(ids):,} episodes", "ms", export, "`batch_decode` and JSON", decode, "1.5 ms")
            report("the same, all left out", "ms", lambda: export("--min-reward", "2"), "the same", decode, "0.5 ms")

    def submission(self):
        def submit(source):
            tasks, jobs = source(), []
            took = seconds(lambda: jobs.append(self.train(tasks=tasks)))
            jobs[0].stop()
            return took

        def load(count):
            file = self.file(self.tasks(count))
            return seconds(lambda: datasets.load_dataset("json", data_files=str(file), cache_dir=str(self.path())))

        sources = {"a file": self.file, "a list": list, "a dataset": datasets.Dataset.from_list}
        for count, name, target in [(8, "a list", "0.2 s"), *((200_000, name, "3 s") for name in sources)]:
            ours = functools.partial(submit, lambda count=count, name=name: sources[name](self.tasks(count)))
            report(f"submitting {count:,} tasks from {name}", "s", ours, "`load_dataset`", functools.partial(load, count), target)

    def rewards(self):
        def calls(run, **keys):
            made = []
            run(reward=lambda completions, **_: made.append(time.sleep(0.2)) or parity(completions), batch_rewards=True, **keys)
            return len(made)

        step = functools.partial(calls, lambda **keys: self.train(**keys).wait())
        evaluation = functools.partial(calls, starling.evaluate, model="starling-byte", tasks=SUMS[:64], samples=64, data=self.node.data)
        report("a step's calls of a reward that waits 200 ms, with `batch_rewards`", "calls", step, "TRL", lambda: 1, "3")
        report("the same in an evaluation of 64 tasks", "calls", evaluation, "TRL", lambda: 8, "8")

    def model_import(self):
        def submit(count):
            with Pool() as pool:
                data = pool.server("--election-timeout", "1s").data
                return seconds(lambda: self.train(model=self.model, tasks=SUMS[:count], data=data))

        def copy():
            took = seconds(lambda: subprocess.run(["cp", "-rL", "--reflink=never", self.model, self.pool.root / "copy"], check=True))
            shutil.rmtree(self.pool.root / "copy")
            return took

        for count in (8, len(SUMS)):
            report(f"importing SmolLM2-135M, with {count:,} tasks", "s", functools.partial(submit, count), "`cp`", copy, "10 times")

    def script(self):
        def look() -> str:
            """Looks."""
            return "nothing"

        def cost(count, **keys):
            return 1000 * seconds(self.train(**keys).wait, time.process_time) / count

        def requests(count):
            return seconds(lambda: [self.node.request("/v1/models") for _ in range(1000 * count)], time.process_time)

        def redirected(episode):
            with episode.redirect():
                return episode.seed % 2 * bool(episode.chat(episode.task["prompt"]))

        for name, keys in {"reward": {}, "agent": {"agent": redirected}}.items():
            ours = functools.partial(cost, 1280, model="starling-byte", steps=10, **keys)
            report(f"the script's CPU time for an episode with `{name}`", "ms", ours, "two requests", lambda: requests(2), "2.5 ms")
        model = write_model(self.path(), [call("look")], context=32_768)
        steering = {"logit_bias": {END + 1: 100, END: 99}, "presence_penalty": 2}
        for turns, groups in [(4, 32), (128, 2)]:
            keys = {"tools": [look], "max_tool_calling_iterations": turns - 1, "groups_per_step": groups, "group_size": 2}
            keys.update(model=model, generation_kwargs=steering, sampling={"max_tokens": 4, "temperature": 0.02}, staleness_max=0)
            ours = functools.partial(cost, turns * groups * 2, **keys)
            report(f"the same for each of {turns} turns with `tools`", "ms", ours, "one request", lambda: requests(1), "3 ms")

    @functools.cache  # noqa: B019
    def on_real_model(self, run):
        """The MiB that a node writes in each of three jobs, and its peak memory in them."""
        del run
        with Pool() as pool:
            node, found = pool.server("--election-timeout", "1s"), {}
            process = pathlib.Path(f"/proc/{node.process.pid}")
            keys = {"groups_per_step": 2, "group_size": 2, "data": node.data}

            def number(file, key):
                return int(re.search(rf"{key}:\s*(\d+)", (process / file).read_text())[1])

            for name, start in {
                "first": lambda: self.train(model=self.model, name="first", **keys),
                "continued": lambda: self.train(model="first@1", name="second", **keys),
                "resumed": lambda: starling.resume("second", steps=1, reward=parity, data=node.data),
            }.items():
                (process / "clear_refs").write_text("5")
                before = number("io", "wchar")
                start().wait()
                found[name] = {"written": (number("io", "wchar") - before) / 2**20, "peak": number("status", "VmHWM") / 1024}
            return found

    def second_job(self):
        def of(job, figure):
            runs = itertools.count()
            return lambda: self.on_real_model(next(runs))[job][figure]

        work = "a LoRA job of one step from a trained SmolLM2-135M"
        report(f"{work} writes", "MiB", of("continued", "written"), "`resume`", of("resumed", "written"), "100 MiB")
        report("its peak memory", "MiB", of("continued", "peak"), "the first job", of("first", "peak"), "1.2 times")

    def preview(self):
        def transcripts(count, turns):
            tasks = iter(self.tasks(count * turns))
            turn = lambda task: [*task["prompt"], {"role": "assistant", "content": task["answer"]}]  # noqa: E731
            return [{"messages": [it for task in itertools.islice(tasks, turns) for it in turn(task)]} for _ in range(count)]

        for work, kind, column, rows, target in [
            ("2,000 transcripts", "transcripts", "messages", lambda: transcripts(2000, 1), "2.5 times"),
            ("200 transcripts of 20 turns", "transcripts", "messages", lambda: transcripts(200, 20), "2.5 times"),
            ("10,000 tasks", "tasks", "prompt", lambda: self.tasks(10_000), "3 s"),
            ("100,000 tasks", "tasks", "prompt", lambda: self.tasks(100_000), "3 s"),
        ]:

            def ours(kind=kind, rows=rows):
                return seconds(functools.partial(starling.preview, model=self.tiny, data=self.node.data, **{kind: self.file(rows())}))

            def theirs(column=column, rows=rows):
                sample = [row[column] for row in rows()]
                return seconds(lambda: self.tokenizer.apply_chat_template(sample[:10_000])) * max(1, len(sample) / 10_000)

            report(f"`preview` of {work}", "s", ours, "`apply_chat_template`", theirs, target)

    def first_completion(self):
        def run(data):
            environment = {**os.environ, "PYTHONPATH": str(REPOSITORY / "python")}
            return seconds(lambda: subprocess.run([sys.executable, "-c", FIRST_COMPLETION, data], env=environment, check=True))

        report(
            "from a script's start to its first completion", "s", lambda: run(self.path()), "on a running node", lambda: run(self.node.data)
        )

    def small_steps(self):
        def step(staleness_max):
            job = iter(self.train(model="starling-byte", steps=41, groups_per_step=2, group_size=2, staleness_max=staleness_max))
            next(job)
            return 1000 * seconds(lambda: list(job)) / 40

        report("a tiny step with `staleness_max = 0`", "ms", lambda: step(0), "with 1", lambda: step(1))

    def evaluation(self):
        def evaluate(count):
            keys = {"tasks": self.tasks(count), "samples": count, "sampling": {"max_tokens": 4}, "data": self.node.data}
            return 1000 * seconds(lambda: starling.evaluate(self.tiny, reward=parity, **keys)) / count

        def train(count):
            tasks = self.tasks(count)
            return 1000 * seconds(lambda: self.train(tasks=tasks, steps=count // 128).wait()) / count

        for count in (128, 1024):
            ours, theirs = (functools.partial(it, count) for it in (evaluate, train))
            report(f"evaluating each of {count:,} tasks", "ms", ours, "training on an episode", theirs)

    def precision(self):
        def step(dtype):
            keys = {"tasks": self.tasks(8), "groups_per_step": 1, "sampling": {"max_tokens": 16}, "staleness_max": 0}
            job = iter(self.train(model=self.model, steps=2, trainer={**LORA, "dtype": dtype}, **keys))
            next(job)
            return seconds(lambda: list(job))

        report("a LoRA step of SmolLM2-135M in f32", "s", lambda: step("f32"), "in bf16", lambda: step("bf16"))

    def feedback(self):
        def each(action):
            return lambda: 1000 * statistics.median(seconds(action) for _ in range(200))

        job, app = starling.train(model="starling-byte", tasks="feedback", serve="shop", trainer=LORA, data=self.node.data), App(self.node)
        app.until_recorded()
        calls, plain = [], each(lambda: app.ask("47+38", base="/v1", seed=1))
        report("a recorded call", "ms", each(lambda: calls.append(app.ask("47+38", seed=1)["id"])), "under `/v1`", plain)
        with self.path().open("wb", buffering=0) as file:
            synced = each(lambda: (self.node.request("/v1/models"), file.write(b"1"), os.fsync(file.fileno())))
            report("a rating", "ms", each(lambda: app.rate(calls.pop(), 1)), "a request and an fsync", synced)
        job.stop()


ROWS = ["export", "submission", "rewards", "model_import", "script", "second_job", "preview", "first_completion", "small_steps"]
ROWS += ["evaluation", "precision", "feedback"]

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", type=pathlib.Path, required=True, help="the directory of SmolLM2-135M-Instruct")
    parser.add_argument("--gsm8k", type=pathlib.Path, required=True, help="a file of GSM8K")
    parser.add_argument("--only", nargs="+", choices=ROWS, default=ROWS)
    arguments = parser.parse_args()
    datasets.disable_progress_bars()
    with Pool() as shared:
        waits = Waits(shared, arguments.model.absolute(), arguments.gsm8k)
        print("| work | Starling | peer or limit | ratio | target |\n|---|---|---|---|---|")
        for name in arguments.only:
            getattr(waits, name)()
