"""Several jobs on one server with vLLM and PyTorch. `starling` must be in PATH.

`Cpu` needs STARLING_TEST_PYTHON_ENGINE, and `Card` needs the CUDA stub that STARLING_TEST_CUDA_STUB names.
"""

import os
import pathlib
import random
import re
import shutil
import subprocess
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness import REPOSITORY, Node, acceptance, starling, until
from small_jobs import EMBEDDED, ROWS, SMALL, Case

EQUIPMENT = REPOSITORY / "tests/python/cuda_stub"
WORDS = [{"prompt": word} for word in ("Why", "7", "x=", "3+")]
SOLVER = """name = "solver"
steps = 2
tasks = "callers"
groups_per_step = 2
group_size = 2
model.name = "solver"
sampling.max_tokens = 5
trainer.lora.rank = 16
"""


def noise(completions: list[Any], **row: Any) -> list[float]:
    """Equal rewards would train nothing."""
    return [random.random() for _ in completions]


class Server(Case):
    node: Node

    def keys(self, rank: int = 16) -> dict[str, Any]:
        trainer = {"lora": {"rank": rank}, "learning_rate": 0.01}
        return {**SMALL, "steps": 2, "tasks": ROWS[8:], "trainer": trainer, "data": self.node.data, "node_options": []}

    def vllms(self) -> list[int]:
        """Their process ids. Nothing may have failed so far."""
        log = self.node.log.read_text()
        self.assertIsNone(re.search("started once more|smaller one|has failed|the trainer fails|out of memory", log), log[-6000:])
        return self.node.children("--uds")


@acceptance
class Cpu(Server):
    def score(self, model: str) -> list[float]:
        request = {"model": model, "prompt": "12+34=46, 56+17=73", "echo": True, "logprobs": 1, "max_tokens": 0}
        return self.node.request("/v1/completions", request)["choices"][0]["logprobs"]["token_logprobs"][1:]

    def test_four_jobs_of_two_ranks_share_one_vllm(self) -> None:
        engine = ["--engine-python", os.environ["STARLING_TEST_PYTHON_ENGINE"], "--engine-dtype", "f32"]
        self.node = Node(self, self.out, "node", "run", *engine)
        ranks = {"first": 4, "second": 16, "third": 4, "fourth": 16}
        # The gradients of equal completions would cancel, and the model is sure of its sums.
        varied = {"reward": noise, "group_size": 4, "tasks": WORDS, "sampling": {"max_tokens": 5, "temperature": 2.0}}
        jobs = [starling.train(model={"name": name, "from": "embedded"}, **self.keys(rank) | varied) for name, rank in ranks.items()]
        with ThreadPoolExecutor(8) as pool:
            self.assertEqual([len(steps) for steps in pool.map(list, jobs)], [2] * 4)
            until(lambda: [it["version"] for it in self.node.status()["serving"]] == [2] * 4)
            alone = {model: self.score(model) for model in ranks}
            mixed = [(model, pool.submit(self.score, model)) for model in [*ranks] * 4]
            mixed = [(model, scores.result()) for model, scores in mixed]
            dropping = pool.submit(starling.drop_model, "fourth", data=self.node.data)
            kept = ["first", "second", "third"]
            while not dropping.done() or len(self.node.status()["serving"]) > 3:
                mixed += zip(kept, pool.map(self.score, kept))
            mixed += zip(kept, pool.map(self.score, kept))
        self.assertEqual((len(self.vllms()), self.node.log.read_text().count("starting vLLM")), (1, 1))

        # The built-in engine gives each model an engine of its own.
        self.node.stop()
        self.node = Node(self, self.out, "node", "run", "--device", "cpu")
        until(lambda: len(self.node.status()["serving"]) == 3)

        def distance(model: str, scores: list[float]) -> float:
            return max(abs(a - b) for a, b in zip(alone[model], scores, strict=True))

        in_batches = max(distance(model, scores) for model, scores in mixed)
        from_builtin = max(distance(model, self.score(model)) for model in kept)
        between = min(distance(a, alone[b]) for a in ranks for b in ranks if a != b)
        print(f"{len(mixed)} mixed requests differ by {in_batches:.1e}, the built-in engine by {from_builtin:.1e}, models by {between:.2f}")
        self.assertLess(max(in_batches, from_builtin), 0.001)
        self.assertGreater(between, 0.05)


@acceptance
class Card(Server):
    def make_model(self, stub: pathlib.Path, name: str) -> str:
        model = self.out / name
        model.mkdir(parents=True)
        shutil.copy(EQUIPMENT / f"models/{name}.json", model / "config.json")
        subprocess.run([stub / "python", EQUIPMENT / "sparse_model.py", model], check=True)
        for file in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
            (model / file).write_bytes(EMBEDDED[file])
        return str(model)

    def test_a_study_two_roles_and_a_teacher_on_24_gb(self) -> None:
        stub = pathlib.Path(os.environ["STARLING_TEST_CUDA_STUB"])
        base, teacher = (self.make_model(stub, name) for name in ("qwen3-1.7b", "qwen3-0.6b"))
        data = self.out / "node"
        (data / "engine").mkdir(parents=True)
        (stub / "engine/home").mkdir(parents=True, exist_ok=True)
        (data / "engine/home").symlink_to(stub / "engine/home")
        card = {"MIB": 24564, "CAPABILITY": 89, "LOG": data / "events", "USERS": data / "users"}
        environment = {**os.environ, "LD_LIBRARY_PATH": str(stub / "lib"), **{f"CUDA_STUB_{key}": str(it) for key, it in card.items()}}
        # Without CUDA graphs, vLLM starts in one minute instead of five.
        engine = ["--engine-python", stub / "python", "--vllm-flag=--enforce-eager"]
        self.node = Node(self, data, "node", "run", *engine, "--model", f"base={base}", env=environment)
        self.addCleanup(lambda: print(*re.findall(r".*(?:starting vLLM|PyTorch trains).*", self.node.log.read_text()), sep="\n"))
        until(lambda: self.node.status()["serving"], 900)
        first = self.vllms()

        scored = {"heldout": ROWS[:4], "test": ROWS[4:8], "evaluate": {"samples": 4}}
        study = starling.study(self.out / "study", model="base", reward=noise, budget=1000, **scored, **self.keys())
        trial = study.trial({}, why="the baseline")
        self.assertEqual((trial.error, len(trial.rewards), self.vllms()), (None, 2, first))
        print("the study has taken its steps", flush=True)

        def play(episode: starling.Episode) -> dict[str, float]:
            episode.chat(episode.task["prompt"])
            episode.chat(episode.task["prompt"], model="solver")
            return {"planner": random.random(), "solver": random.random()}

        for copy in ("planner", "solver", "student"):
            self.node.command("model", "copy", "base", copy)
        (self.out / "solver.toml").write_text(SOLVER)
        self.node.command("job", "submit", str(self.out / "solver.toml"))
        roles = {role: {"model": role} for role in ("planner", "solver")}
        self.assertEqual(len(list(starling.train(model="planner", agent=play, roles=roles, **self.keys()))), 2)
        until(lambda: self.node.request("/starling/v1/models/solver")["version"] == 2, 300)
        self.assertEqual(len(self.vllms()), 1)
        print("both roles have taken their steps", flush=True)

        steps = list(starling.train(model="student", teacher=teacher, reward=noise, **self.keys()))
        self.assertEqual(["train/teacher_kl" in step.metrics for step in steps], [True, True])
        self.assertTrue(self.vllms())


if __name__ == "__main__":
    unittest.main()
