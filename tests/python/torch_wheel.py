"""Real models in a new environment that has only the wheel and its extra `torch`, whose Python runs this file."""

import json
import pathlib
import random
import subprocess
import sys
import tempfile
import unittest
import urllib.request

import starling
from readme import LORA_SCRIPT

SUBJECTS = ["My neighbour", "The teacher", "A child", "Her brother", "The old man", "Our doctor", "The farmer", "A tourist"]
ACTIONS = ["bought", "counted", "found", "ordered", "carried", "lost", "sold", "needed"]
TIMES = ["Yesterday", "On Monday", "Last year", "This morning", "In May", "At noon"]


def acceptance(tests):
    """As in `harness`, which would import the checkout's package in place of the wheel's."""
    return tests


def has_digit(completions, **kwargs):
    return [float(any(character.isdigit() for character in completion)) for completion in completions]


@acceptance
class RealModels(unittest.TestCase):
    def setUp(self):
        self.directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def run_script(self, script):
        done = subprocess.run([sys.executable, "-c", script], cwd=self.directory, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done

    def test_distilgpt2_gains_on_three_seeds(self):
        rows = [{"prompt": f"{time}, {who.lower()} {did}"} for time in TIMES for who in SUBJECTS for did in ACTIONS]
        random.Random(0).shuffle(rows)
        for seed in (1, 2, 3):
            job = starling.train(
                model="distilbert/distilgpt2",
                tasks=rows[128:],
                heldout=rows[:128],
                reward=has_digit,
                steps=10,
                groups_per_step=8,
                seed=seed,
                sampling={"max_tokens": 6},
                trainer={"learning_rate": 2e-5},
                evaluate={"at_start": True, "at_end": True, "samples": 256},
                data=self.directory / "node",
            ).wait()
            first, *_, last = (evaluation.reward for evaluation in job.evaluations)
            print(f"seed {seed}: {first:.2f} to {last:.2f}")
            self.assertGreater(last, first + 0.2)

    def test_the_readmes_script_gains_as_much_as_with_the_built_in_engine(self):
        gains = {}
        for engine in ("builtin", "torch"):
            options = f"data={engine!r}, node_options=['--engine', {engine!r}], steps="
            own = LORA_SCRIPT.replace("steps=", options).replace('"trained"', f'"trained-{engine}"')
            done = self.run_script(own + "print([it.reward for it in job.evaluations])")
            first, *_, last = json.loads(done.stdout.splitlines()[-1])
            self.assertEqual("samples and trains with PyTorch" in done.stderr, engine == "torch")
            print(f"{engine}: {first:.2f} to {last:.2f}")
            gains[engine] = last - first
        # Twice the standard error of the difference of two gains on 300 samples.
        self.assertGreater(gains["torch"], max(0.3, gains["builtin"] - 0.1))

    def test_smollm2_draws_the_tokens_of_the_built_in_engine(self):
        texts = []
        for options in (["--engine", "builtin"], ["--engine", "torch", "--engine-dtype", "f32"]):
            data, rows = self.directory / options[1], [{"prompt": "1"}]
            settings = {"steps": 0, "evaluate": {"samples": 1}, "sampling": {"max_tokens": 1}, "data": data, "node_options": options}
            job = starling.train(model="HuggingFaceTB/SmolLM2-135M-Instruct", tasks=rows, heldout=rows, reward=has_digit, **settings).wait()
            address = json.loads((data / "node.json").read_text())["http"]
            texts.append([self.completion(address, job.model, seed) for seed in range(10)])
        same = sum(ours == theirs for ours, theirs in zip(*texts))
        print(f"{same} of 10 completions of 32 tokens are equal")
        self.assertGreaterEqual(same, 9)
        self.assertEqual(len(set(texts[0])), 10)

    def completion(self, address, model, seed):
        body = json.dumps({"model": model, "prompt": "Once upon a time", "max_tokens": 32, "seed": seed, "temperature": 1}).encode()
        request = urllib.request.Request(f"{address}/v1/completions", body, {"Content-Type": "application/json"})
        with urllib.request.urlopen(request) as response:
            return json.load(response)["choices"][0]["text"]


if __name__ == "__main__":
    unittest.main()
