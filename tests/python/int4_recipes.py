"""Real models in 4 bits: they learn, fit, and run in llama-server. `make acceptance ONLY=int4_recipes` runs this."""

import concurrent.futures
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
import unittest

from harness import REPOSITORY, acceptance
from readme import LORA_SCRIPT

sys.path.append(str(REPOSITORY / "examples/python"))

import stock  # noqa: E402
from servers import llama_server, post  # noqa: E402
from starling import Tool, _node  # noqa: E402

# The nodes end before this directory is removed, because exit handlers run in reverse order.
TEMPORARY = tempfile.TemporaryDirectory()
ROOT = pathlib.Path(TEMPORARY.name)
SMALL = os.environ["STARLING_TEST_SMOLLM2"]


def served(name, path, *options):
    """A node that serves the model in 4 bits with llama.cpp, and the model's export as GGUF."""
    engine = ["--engine", "llama.cpp", "--llama-cpp-lib", os.environ["STARLING_TEST_LLAMA_CPP"], "--device", "cpu"]
    node, job = _node.Node(ROOT / name, [*engine, *options]), ROOT / f"{name}.toml"
    model = f"{{ name = 'm', path = '{path}', quantize = 'int4' }}"
    job.write_text(f"name = 'import'\nsteps = 1\ntasks = 'callers'\ntrainer.lora.rank = 1\nmodel = {model}")
    submitted = node.command("job", "submit", str(job))
    print(*submitted["notes"])
    node.command("job", "stop", submitted["job"])
    while not node.command("status")["serving"]:
        time.sleep(1)
    node.command("checkpoint", "export", "m", "--format", "gguf", "--out", str(ROOT / f"{name}-gguf"))
    return node, ROOT / f"{name}-gguf/model.gguf"


def resident_bytes(data):
    """Of the node with this data directory and of its children."""
    rows = [line.split(None, 3) for line in subprocess.check_output(["ps", "-eww", "-o", "pid=,ppid=,rss=,args="], text=True).splitlines()]
    nodes = {pid for pid, _, _, words in rows if str(data) in words}
    return sum(int(kib) << 10 for pid, parent, kib, _ in rows if nodes & {pid, parent})


@acceptance
class FourBits(unittest.TestCase):
    def test_the_readme_example_gains_30_points_in_16_steps(self):
        code = re.sub(r'model="[^"]*"', f"model={dict(path=SMALL, quantize='int4')}", LORA_SCRIPT)
        code = code.replace("steps=24", "steps=16, groups_per_step=8, group_size=8")
        environment = {**os.environ, "STARLING_DATA": str(ROOT / "readme"), "PYTHONPATH": str(REPOSITORY / "python")}
        out = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, env=environment, text=True)
        before, after = map(float, re.findall(r"reward=([\d.]+)", out))
        print(f"held-out reward: {before:.2f} at first, {after:.2f} at the end")
        self.assertGreaterEqual(after - before, 0.3)

    def test_1_7b_fits_into_2_gib_and_its_export_calls_a_tool(self):
        # That KV cache holds 2,048 tokens.
        node, gguf = served("large", "hf://HuggingFaceTB/SmolLM2-1.7B-Instruct", "--cache-memory", "384MiB")
        node.command("checkpoint", "export", "m", "--dtype", "auto", "--out", str(ROOT / "stored"))
        stored = (ROOT / "stored/model.safetensors").stat().st_size
        messages = stock.tasks(stock.HELD_OUT, 0)[0]["prompt"]
        body = {"model": "m", "messages": messages, "tools": [Tool.of(stock.stock).schema], "temperature": 0, "max_tokens": 40}
        ours = node.request("/v1/chat/completions", {**body, "return_token_ids": True}, timeout_s=900)
        resident = resident_bytes(ROOT / "large")
        print(f"stored in {stored / 1e9:.2f} GB; {resident / 2**30:.2f} GiB are resident; {ours['choices'][0]['message']}")
        with llama_server("--model", gguf, "--ctx-size", 2048) as address:
            prompt = post(f"{address}/apply-template", body)["prompt"]
            self.assertEqual(post(f"{address}/tokenize", {"content": prompt, "add_special": True})["tokens"], ours["prompt_token_ids"])
            reply = post(f"{address}/v1/chat/completions", body)["choices"][0]["message"]
        print("llama-server:", reply)
        self.assertEqual([call["function"]["name"] for call in reply["tool_calls"]], ["stock"])
        self.assertTrue(stored <= 1.25e9 and resident < 2 << 30)

    def test_decoding_beside_llama_server(self):
        """A benchmark: it prints its ratios, and checks only that both have done the same work."""
        self.decode("135M", SMALL, 32, range(5))

    def test_overhead_beside_llama_server(self):
        """The same benchmark on a model so small that the node's own work shows."""
        self.decode("embedded", REPOSITORY / "node/embedded", 256, range(128, 264))

    def test_exports_tokenize_as_their_models_do(self):
        models, tool = pathlib.Path(SMALL).parent, pathlib.Path(os.environ["STARLING_TEST_LLAMA_CPP"]).with_name("bin") / "llama-tokenize"
        text = "Grüße, नमस्ते and 你好! I'll pay 1234.50 €.\n\n  def f(x):\n\treturn x  # 🙂"
        for family, source in [("llama3", "llama3"), ("qwen3", "qwen3"), ("qwen3_5", "qwen3"), ("gemma4", "gemma3")]:
            folder, tokenizer = ROOT / f"{family}-model", (models / source / "tokenizer.json").read_text()
            script = REPOSITORY / "tests/python/tiny_models.py"
            size = {"llama3": 128_256, "qwen3": 151_936, "gemma3": 262_208}[source]
            subprocess.run([os.environ["STARLING_TEST_PYTHON_ENGINE"], script, folder, family, f"--vocab-size={size}"], check=True)
            if family == "qwen3_5":
                tokenizer = tokenizer.replace(r"\\p{L}+", r"[\\p{L}\\p{M}]+").replace(r"[^\\s\\p{L}", r"[^\\s\\p{L}\\p{M}")
            (folder / "tokenizer.json").write_text(tokenizer)
            (folder / "tokenizer_config.json").write_bytes((models / source / "tokenizer_config.json").read_bytes())
            encode = "import sys, tokenizers; print(tokenizers.Tokenizer.from_file('tokenizer.json').encode(sys.argv[1]).ids)"
            expected = subprocess.check_output([os.environ["STARLING_TEST_PYTHON_ENGINE"], "-c", encode, text], cwd=folder)
            words = [tool, "--model", served(family, folder)[1], "--prompt", text, "--ids", "--log-disable"]
            with self.subTest(family):
                self.assertEqual(subprocess.check_output(words), expected)

    def decode(self, name, model, tokens, barred):
        node, gguf = served(name, model, "--threads", "1")
        body = {"model": "m", "max_tokens": tokens, "temperature": 1, "logit_bias": dict.fromkeys(barred, -100)}

        def tokens_per_s(ask, count):
            begun = time.monotonic()
            with concurrent.futures.ThreadPoolExecutor(count) as pool:
                answers = list(pool.map(lambda seed: ask({**body, "prompt": [100 + seed], "seed": seed}), range(count)))
            self.assertEqual([answer["usage"]["completion_tokens"] for answer in answers], [tokens] * count)
            return tokens * count / (time.monotonic() - begun)

        with llama_server("--model", gguf, "--threads", 1, "--parallel", 8, "--ctx-size", 8192) as address:
            both = [lambda it: node.insist("/v1/completions", it), lambda it: post(f"{address}/v1/completions", it)]
            for count in (1, 8):
                ours, theirs = map(statistics.median, zip(*([tokens_per_s(ask, count) for ask in both] for _ in range(3))))
                print(f"{count} sequences: {ours:.1f} tokens/s through a node, {theirs:.1f} in llama-server, ratio {ours / theirs:.2f}")


if __name__ == "__main__":
    unittest.main()
