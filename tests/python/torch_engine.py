"""PyTorch without vLLM as a node's engine. Most classes run in the engines' Python, which a script's node then uses."""

import json
import os
import random
import signal
import subprocess
import sys
import unittest
from unittest import mock

from harness import REPOSITORY, Node, acceptance, needs, starling, until
from local_pool import MODEL, Pool, model_of, reach, steps_of
from pools import AGENT, chats, tasks, trained_by
from small_jobs import NODE, ROOT, ROWS, Case

TORCH = ["--engine", "torch", "--engine-python", sys.executable, "--engine-dtype", "f32"]
COLOURS = {"type": "json_schema", "json_schema": {"name": "colour", "strict": True, "schema": {"enum": ["red", "green", "blue", "pink"]}}}
TEN_FAMILIES = [
    "falcon_h1",
    "gemma3_text",
    "gemma4_text",
    "gpt2",
    "gpt_oss",
    "granitemoehybrid",
    "lfm2",
    "qwen3_5_text",
    "qwen3_moe",
    "smollm3",
]


def tiny(family):
    import tiny_families

    tiny_families.write(ROOT / family, family)
    return str(ROOT / family)


def by_chance(completions, **kwargs):
    return [random.random() for _ in completions]


def engine_processes(node, is_sampler):
    return [pid for pid in node.children("--devices") if (pid in node.children("--sample")) == is_sampler]


def doctor(*options, **variables):
    words = ["starling", "--data", ROOT / "examined", "doctor", *options]
    return subprocess.run(words, capture_output=True, text=True, env=os.environ | variables).stdout


class Jobs(Case):
    def start_node(self, *options):
        with mock.patch.dict(os.environ, STARLING_SCRIPT_PYTHON=sys.executable):
            return Node(self, ROOT / f"{self.name}-node", "node", "run", *options)

    def assert_agrees(self, steps, count):
        self.assertEqual(len(steps), count)
        for step in steps:
            self.assertGreater(step.metrics["train/grad_norm"], 0)
            self.assertLess(abs(step.metrics["train/mismatch_kl"]), 1e-6)


@needs("engines")
class Scripts(Jobs):
    def test_a_scripts_own_python_takes_only_the_families_that_the_built_in_engine_lacks(self):
        self.assertEqual(len(list(self.train(tasks=ROWS, reward=by_chance))), 1)
        self.assertNotIn("samples and trains with PyTorch", self.told.getvalue())
        self.assertFalse((NODE["data"] / "engine").exists())

        model = tiny("lfm2")
        job = self.train(model=model, tasks=ROWS, reward=by_chance, steps=2, trainer={"lora": {"rank": 4}})
        self.assertEqual(len(list(job)), 2)
        self.assert_told(r"PyTorch 2.\d+ on the CPU in (f32|bf16) \(bf16 takes .*\), as the built-in engine does not know this family")
        self.assertEqual([step.number for step in starling.resume(job, steps=1, reward=by_chance, **NODE)], [3])
        subprocess.run([sys.executable, REPOSITORY / "tests/python/load_export.py", model, job.export(self.out)], check=True)
        self.assertRegex(
            doctor("--model", f"m={model}", "--verbose", STARLING_SCRIPT_PYTHON=sys.executable), "serving m, .* the sampler takes"
        )


@needs("engines")
class Failures(Jobs):
    def test_a_hybrid_trains_under_a_grammar_although_each_process_is_killed(self):
        node = self.start_node("--engine-dtype", "f32")

        def agent(episode):
            episode.chat(episode.task["prompt"], response_format=COLOURS, max_tokens=12)
            return random.random()

        job = starling.train(
            model=tiny("qwen3_5_text"), tasks=ROWS, agent=agent, steps=5, groups_per_step=2, staleness_max=0, data=node.data
        )
        steps = []
        for step in job:
            steps.append(step)
            if step.number in (1, 3):
                os.kill(engine_processes(node, is_sampler=step.number == 1)[0], signal.SIGKILL)
        self.assert_agrees(steps, 5)
        self.assertEqual({step.unscored for step in steps}, {0})


class MissingPackages(Jobs):
    """The tests' own Python has no PyTorch."""

    def other_family(self):
        self.out.mkdir()
        for file in (REPOSITORY / "node/embedded").iterdir():
            (self.out / file.name).write_bytes(file.read_bytes().replace(b'"llama"', b'"smollm3"').replace(b"LlamaFor", b"SmolLM3For"))
        return str(self.out)

    def test_the_job_and_doctor_name_the_pip_command(self):
        model, command = self.other_family(), f'{sys.executable} -m pip install "torch>='
        self.train(model=model, tasks=ROWS, reward=by_chance).stop()
        self.assertIn(command, self.told.getvalue())
        self.assertIn(command, " ".join(doctor("--model", f"m={model}", STARLING_SCRIPT_PYTHON=sys.executable).split()))

    def test_a_named_python_must_work_and_a_hint_need_not(self):
        words = ["starling", "--data", self.out, "node", "run", "--engine-python", sys.executable]
        self.assertIn("has no torch, no transformers", subprocess.run(words, capture_output=True, text=True, timeout=60).stderr)
        with mock.patch.dict(os.environ, STARLING_SCRIPT_PYTHON="/no/such/python"):
            node = Node(self, self.out, "node", "run")
        self.assertIn("/no/such/python", node.status()["engine"]["without_torch"])


@acceptance
class Families(Jobs):
    def test_ten_families_train_and_export_through_a_node(self):
        node = self.start_node("--engine-dtype", "f32")
        for number, family in enumerate(TEN_FAMILIES):
            with self.subTest(family):
                model, trainer = tiny(family), {"lora": {"rank": 4}} if number % 2 == 0 else {"learning_rate": 1e-4}
                settings = {"steps": 2, "groups_per_step": 2, "staleness_max": 0, "sampling": {"max_tokens": 20}, "trainer": trainer}
                job = starling.train(model=model, tasks=ROWS, reward=by_chance, data=node.data, **settings)
                self.assert_agrees(list(job), 2)
                export = job.export(self.out / family)
                subprocess.run([sys.executable, REPOSITORY / "tests/python/load_export.py", model, export], check=True)
                starling.drop_model(job.model, data=node.data)


@acceptance
class Members(unittest.TestCase):
    MODEL_AND_LORA = f"steps = 10000\ntrainer.lora.rank = 8\nmodel = {{ name = '{MODEL}', from = 'embedded' }}\n"

    def test_it_contributes_to_shared_steps(self):
        with Pool() as pool:
            servers = [pool.server(*TORCH), pool.server(*TORCH)]
            pool.submit(self.MODEL_AND_LORA + "transcripts = { train = 'rows.jsonl', batch_size = 128 }", chats(6))
            until(lambda: any(all(trained_by(step, it) for it in servers) for step in steps_of(servers[0])), 600)

    def test_it_takes_over_from_each_other_engine(self):
        job = "groups_per_step = 4\ngroup_size = 2\nsampling.max_tokens = 16\ntasks = [{ name = 'tasks', train = 'rows.jsonl' }]"
        for engine in (["--engine", "builtin"], ["--engine", "vllm", *TORCH[2:]]):
            with self.subTest(engine[1]), Pool() as pool:
                owner = pool.server(*engine)
                # Stale samples would add to the mismatch.
                pool.submit(f"{self.MODEL_AND_LORA}staleness_max = 0\n{job}", tasks(1))
                pool.client(AGENT, 8)
                reach(owner, 1)
                friend, witness = pool.server(*TORCH), pool.add("--role", "witness")
                until(lambda friend=friend: friend.get("status")["serving"], 600)
                until(lambda witness=witness: len(model_of(witness).get("voters", ())) == 3)
                owner.kill()
                last = reach(friend, model_of(friend)["version"] + 8)[0]["metrics"]
                self.assertRegex(json.dumps(last["engines"]), r'"trainer": "torch-.*"samplers": {"torch-')
                self.assertLess(max(step["metrics"]["mismatch_kl"] for step in steps_of(friend)), 1e-4)


if __name__ == "__main__":
    unittest.main()
