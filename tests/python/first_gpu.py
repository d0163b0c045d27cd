"""The script of docs/getting-started/first-gpu.md on the CUDA stub. It runs with the Python of this test, which needs the wheel.

STARLING_TEST_CUDA_STUB names the stub, STARLING_TEST_QWEN3 a folder with Qwen3's tokenizer,
and STARLING_TEST_TRL_TEMPLATES has its template.
"""

import json
import os
import pathlib
import random
import re
import shutil
import subprocess
import sys
import tempfile
import unittest

from harness import REPOSITORY, acceptance

STUB = pathlib.Path(os.environ["STARLING_TEST_CUDA_STUB"])
EQUIPMENT = REPOSITORY / "tests/python/cuda_stub"
(SCRIPT,) = re.findall(r"```python\n(.*?)```", (REPOSITORY / "docs/getting-started/first-gpu.md").read_text(), re.DOTALL)
TEMPORARY = tempfile.TemporaryDirectory(dir=STUB)
ROOT = pathlib.Path(TEMPORARY.name)
# A directory of this name goes before the Hub.
MODEL = ROOT / "Qwen/Qwen3-1.7B"
# It stands in for the download, and gives the installer the packages that the stub already has.
UV = f"""#!/bin/sh
[ "$1" = venv ] || exit 0
for last; do :; done
mkdir -p "$last/bin" && cp "{ROOT}/python" "$last/bin/python"
"""
# The installer's self-test compares the GPU's values with the CPU's, and the stub computes none.
PYTHON = f"""#!/usr/bin/env bash
[[ "$*" != *"expected a gradient"* ]] || set -- "${{@:1:$#-1}}" cpu
exec "{STUB}/python" "$@"
"""
# The node starts before the installation. Without CUDA graphs, vLLM starts in one minute instead of five.
BEFORE = """
import starling
keys = dict(model="starling-byte", tasks=[{"prompt": "1+1"}], reward=lambda **row: [], steps=1)
starling.train(**keys, node_options=["--no-port-mapping", "--vllm-flag=--enforce-eager"]).stop()
starling.drop_model("starling-byte")

def noise(completions, **row):
    "The stub always draws the same token, and equal rewards would train nothing."
    return [random.random() for _ in completions]
"""
JOB_FILE = """
name = "long"
steps = 1
model = { name = "again", path = "Qwen/Qwen3-1.7B" }
transcripts = { train = "rows.jsonl", batch_size = 1 }
trainer.lora.rank = 16
"""
LONG_SAMPLE = """
import starling, sys
transcripts = {"train": [{"prompt": "a", "completion": " a" * (int(sys.argv[1]) - 2)}], "batch_size": 1}
model = {"name": "again", "path": "Qwen/Qwen3-1.7B"}
options = ["--no-port-mapping", "--vllm-flag=--enforce-eager"]
starling.train(model=model, transcripts=transcripts, steps=1, trainer={"lora": {"rank": 16}}, node_options=options).wait()
"""


def setUpModule():
    MODEL.mkdir(parents=True)
    shutil.copy(EQUIPMENT / "models/qwen3-1.7b.json", MODEL / "config.json")
    subprocess.run([STUB / "python", EQUIPMENT / "sparse_model.py", MODEL], check=True)
    with open(MODEL / "model.safetensors", "r+b") as weights:
        start, end = 8 + int.from_bytes(weights.read(8), "little"), weights.seek(0, os.SEEK_END)
        # In bf16 these are numbers between -0.03 and 0.03.
        block = bytearray(random.Random(0).randbytes(1_000_002))
        block[1::2] = bytes(0x3C | byte & 0x80 for byte in block[1::2])
        for offset in range(weights.seek(start), end, len(block)):
            weights.write(block[: end - offset])
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(pathlib.Path(os.environ["STARLING_TEST_QWEN3"]) / name, MODEL)
    shutil.copy(pathlib.Path(os.environ["STARLING_TEST_TRL_TEMPLATES"]) / "qwen3.jinja", MODEL / "chat_template.jinja")
    for name, text in {"uv": UV, "python": PYTHON}.items():
        (ROOT / name).write_text(text)
        (ROOT / name).chmod(0o700)


def replaced(text, old, new):
    assert text.count(old) == 1, old
    return text.replace(old, new)


@acceptance
class FirstGpu(unittest.TestCase):
    def use_card(self, mib, capability):
        self.data = ROOT / str(capability)
        self.addCleanup(shutil.rmtree, self.data)
        (self.data / "engine").mkdir(parents=True)
        (STUB / "engine/home").mkdir(parents=True, exist_ok=True)
        shutil.rmtree(STUB / "engine/home/sample-limits", ignore_errors=True)
        (self.data / "engine/home").symlink_to(STUB / "engine/home")
        card = {"MIB": mib, "CAPABILITY": capability, "LOG": self.data / "events", "USERS": self.data / "users"}
        self.environment = {
            **os.environ,
            "STARLING_DATA": str(self.data),
            "LD_LIBRARY_PATH": str(STUB / "lib"),
            "PATH": f"{ROOT}:{os.environ['PATH']}",
            **{f"CUDA_STUB_{key}": str(value) for key, value in card.items()},
        }

    def python(self, *arguments):
        """Returns the exit code, and what was printed."""
        with subprocess.Popen(
            [sys.executable, *arguments], cwd=ROOT, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as process:
            told = "".join(print(line, end="", flush=True) or line for line in process.stdout)
        return process.returncode, told

    def train(self, script, *arguments):
        """Returns what the script has printed, and the stub's events so far by their kind."""
        code, told = self.python("-c", script, *arguments)
        log = (self.data / "node.log").read_text()
        print(*re.findall(r"(?:starting vLLM|starting PyTorch|PyTorch trains on).*", log), sep="\n")
        self.assertEqual(code, 0, log[-6000:])
        self.assertNotRegex(log, "started once more|has failed|the trainer fails|r[au]n out of memory")
        self.assertNotRegex(told, "reasons before|does not read|left out|is retried")
        events = {}
        for line in (self.data / "events").read_text().splitlines():
            ((kind, fields),) = json.loads(line).items()
            events.setdefault(kind, []).append(fields)
        return told, events

    def run_page(self, script):
        script = replaced(replaced(script, "steps=50", "steps=2"), "reward=correct", "reward=[correct, noise]")
        script = replaced(script, 'job.export("trained", adapter=True)', f'job.export("{self.data}/trained", adapter=True, base=False)')
        told, events = self.train(BEFORE + script)
        self.assertRegex(told, r"(?s)is NOT USED.*starling\.install_engines\(\).*with vLLM and PyTorch\n.*the job fits.*step 2/2, reward")
        self.assertTrue((self.data / "trained/adapter_model.safetensors").is_file())
        return events

    def promise_of_doctor(self, kind):
        (ROOT / "rows.jsonl").write_text('{"prompt": "a", "completion": " a"}')
        (ROOT / "job.toml").write_text(JOB_FILE)
        # The exit code also depends on this machine's disk, memory and network.
        _, told = self.python("-m", "starling", "doctor", "--verbose", "job.toml")
        promise = re.search(rf"as the job does: .*samples of up to (\d+) tokens.*{kind}", " ".join(told.split()))
        self.assertTrue(promise, told)
        return int(promise[1])

    def test_24_gb_hold_both_engines_and_a_whole_step(self):
        self.use_card(24564, 89)
        # An evaluation has 128 episodes too, and must not pass for a step.
        events = self.run_page(replaced(SCRIPT, '"samples": 128', '"samples": 8'))
        most = max(step["requests"] for step in events["decoded"])
        print(f"{most} requests at once, {len(events['trained'])} passes, {len(events.get('offloaded', ()))} offloads")
        self.assertGreaterEqual(most, 128)
        self.assertNotIn("offloaded", events)

    def test_16_gb_without_bf16_train_the_sample_that_the_doctor_promises(self):
        self.use_card(15360, 75)
        script = replaced(SCRIPT, '"samples": 128},', '"samples": 8}, sampling={"max_tokens": 16},')
        self.run_page(script + "starling.drop_model(job.model)")
        # The page's short samples train beside vLLM. Transcripts take turns with it, for which the trainer measures another limit.
        self.train(LONG_SAMPLE + 'starling.drop_model("again")', "16")
        promised = self.promise_of_doctor("as the trainer has measured here")
        shutil.rmtree(STUB / "engine/home/sample-limits")
        estimated = self.promise_of_doctor("that is an estimate")
        _, events = self.train(LONG_SAMPLE, str(promised))
        print(f"the doctor estimates {estimated} tokens and then promises {promised}:", events["trained"][-1])
        # The last token predicts nothing, so it is not computed.
        self.assertEqual(events["trained"][-1]["tokens"], promised - 1)
        self.assertLessEqual(estimated, promised)
        self.assertEqual({it["attention"] for it in events["trained"]}, {"EFFICIENT_ATTENTION"})


if __name__ == "__main__":
    unittest.main()
