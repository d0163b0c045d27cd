"""The README's script with LoRA runs again, is interrupted, and is resumed from a new process.

Run this with the Python that has the wheel. STARLING_TEST_PYTHON_ENGINE is a Python with transformers.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import unittest

from harness import acceptance
from readme import LORA_SCRIPT

DEFINITIONS = LORA_SCRIPT.partition("job = starling.train")[0]
SCORES = """
import json
print(json.dumps([(it.reward, it.metrics["heldout_greedy/tasks"]) for it in job.evaluations]))
"""
NEXT_DAY = """
import json
jobs = starling.jobs()
states = [job.state for job in jobs]
first = starling.resume(jobs[0], steps=2, reward=correct)
numbers = [step.number for step in first]
first.export("best", version="best")
score = starling.evaluate(first, version="best", reward=correct, samples=0, greedy=300).reward
print(json.dumps([states, numbers, score]))
"""
IN_TRANSFORMERS = """
from transformers import AutoModelForCausalLM, AutoTokenizer
tokenizer, model = AutoTokenizer.from_pretrained("best", padding_side="left"), AutoModelForCausalLM.from_pretrained("best", dtype="float32")
prompts = tokenizer([row["prompt"] for row in rows[:300]], return_tensors="pt", padding=True)
tokens = model.generate(**prompts, max_new_tokens=3, do_sample=False)[:, prompts.input_ids.shape[1] :]
print(sum(correct(tokenizer.batch_decode(tokens, skip_special_tokens=True), [row["answer"] for row in rows[:300]])) / 300)
"""


@acceptance
class SecondRun(unittest.TestCase):
    def start(self, code, python=sys.executable):
        environment = {**os.environ, "STARLING_DATA": str(self.root / "data")}
        process = subprocess.Popen([python, "-u", "-c", code], cwd=self.root, env=environment, stdout=subprocess.PIPE, text=True)
        self.addCleanup(process.kill)
        return process

    def result(self, process):
        printed = process.communicate()[0]
        self.assertEqual(process.returncode, 0)
        return json.loads(printed.splitlines()[-1])

    def data_bytes(self):
        return sum(path.stat().st_size for path in (self.root / "data").rglob("*") if path.is_file())

    def test_each_run_starts_from_the_same_weights_and_keeps_its_results(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = pathlib.Path(directory.name)
        script = LORA_SCRIPT.replace('"samples": 300', '"samples": 300, "greedy": 300') + SCORES
        first = self.result(self.start(script))

        script, before = script.replace("3e-4", "2e-4"), self.data_bytes()
        # A test in the background would pass on that it ignores Ctrl-C.
        interrupted = self.start(f"import signal\nsignal.signal(signal.SIGINT, signal.default_int_handler)\n{script}")
        interrupted.stdout.readline()
        written_mib = (self.data_bytes() - before) / 2**20
        interrupted.send_signal(signal.SIGINT)
        interrupted.communicate()
        second = self.result(self.start(script))
        print(f"sampled and greedy scores: {first} and {second}; {written_mib:.0f} MiB were added until the first step", flush=True)
        self.assertLess(written_mib, 100)
        self.assertEqual(first[0][1], second[0][1])
        for scores in (first, second):
            self.assertGreaterEqual(scores[-1][0] - scores[0][0], 0.3)
        stopped = "print(starling.jobs()[1].evaluations[0].metrics['heldout_greedy/tasks'])"
        self.assertEqual(self.result(self.start(DEFINITIONS + stopped)), first[0][1])

        states, numbers, score = self.result(self.start(DEFINITIONS + NEXT_DAY))
        self.assertEqual((states, numbers), (["finished", "stopped", "finished"], [25, 26]))
        code = DEFINITIONS.replace(", starling", "") + IN_TRANSFORMERS
        reference = self.result(self.start(code, os.environ["STARLING_TEST_PYTHON_ENGINE"]))
        print(f"the best version's greedy score is {score:.3f}, and {reference:.3f} in transformers")
        self.assertAlmostEqual(score, reference, delta=0.01)


if __name__ == "__main__":
    unittest.main()
