"""recipes.py FOLDER [TEST...]: the README's example and those of examples/python on SmolLM2, and their export in other programs.

FOLDER has TRL and Optuna in `site-packages`, and keeps the export of `Recipes` for `Exports`. `starling` must be in PATH.
"""

import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
import unittest

from harness import REPOSITORY, acceptance
from readme import SCRIPT

EXAMPLES = REPOSITORY / "examples/python"
FOLDER = pathlib.Path(sys.argv.pop(1)).absolute()
sys.path += [str(EXAMPLES), str(FOLDER / "site-packages")]

import starling  # noqa: E402
import stock  # noqa: E402
import torch  # noqa: E402
import transformers as hf  # noqa: E402
from servers import post, server  # noqa: E402
from starling import _node  # noqa: E402

TOOLS = [starling.Tool.of(stock.stock).schema]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# The nodes end before this directory is removed, because exit handlers run in reverse order.
TEMPORARY = tempfile.TemporaryDirectory()
ROOT = pathlib.Path(TEMPORARY.name)


def run(*arguments):
    """Runs a script with a node of its own, and returns what it printed."""
    with tempfile.TemporaryDirectory() as folder:
        environment = {**os.environ, "STARLING_DATA": f"{folder}/node", "PYTHONPATH": f"{REPOSITORY}/python:{FOLDER}/site-packages"}
        begun = time.monotonic()
        out = subprocess.run([sys.executable, *map(str, arguments)], cwd=folder, env=environment, stdout=subprocess.PIPE, check=True).stdout
    print(*out.decode().splitlines()[-12:], f"{time.monotonic() - begun:.0f} s", sep="\n")
    return out.decode()


@acceptance
class Recipes(unittest.TestCase):
    def test_the_readme_example_gains_20_points_in_10_minutes(self):
        self.assertLessEqual(len(SCRIPT.splitlines()), 15)
        begun = time.monotonic()
        before, after = map(float, re.findall(r"reward=([\d.]+)", run("-c", SCRIPT)))
        self.assertGreaterEqual(after - before, 0.2)
        self.assertLess(time.monotonic() - begun, 600)

    def test_a_loss_that_is_written_in_python_gains_30_points(self):
        before, after = map(float, re.search(r"([\d.]+) before, ([\d.]+) after", run(EXAMPLES / "own_loss.py")).groups())
        self.assertGreaterEqual(after - before, 0.3)

    def test_a_warm_start_and_grpo_teach_a_tool_on_three_seeds(self):
        for seed in (1, 2, 3):
            shutil.rmtree(FOLDER / "stock", ignore_errors=True)
            out = run(EXAMPLES / "stock.py", "--seed", seed, "--out", FOLDER / "stock")
            first, warm, trained = map(float, re.findall(r"(?:at first|warm start|GRPO): ([\d.]+)", out))
            with self.subTest(seed):
                self.assertTrue(first < 0.2 and trained - warm >= 0.1 and trained > 0.8, (first, warm, trained))

    def test_the_kl_divergence_from_a_teacher_falls_by_a_fifth(self):
        before, after = map(float, re.search(r"([\d.]+) at first, ([\d.]+) at the end", run(EXAMPLES / "distill.py")).groups())
        self.assertLessEqual(after, 0.8 * before)

    def test_a_sweep_prunes_and_judges_its_winner(self):
        with tempfile.TemporaryDirectory() as out:
            self.assertRegex(run(EXAMPLES / "sweep.py", "--out", out), r"of which [1-9] were pruned\n(better|worse|not shown): trial-")

    def test_the_supervised_loss_is_that_of_sft_trainer(self):
        import datasets
        import trl

        rows = [stock.transcript(task) for task in stock.tasks(stock.TRAINED, 0)[:4]]
        job = starling.train(model=MODEL, transcripts=rows, steps=3, groups_per_step=4, trainer={"learning_rate": 1e-4}, data=ROOT / "sft")
        ours = [step.metrics["train/loss"] for step in job]
        tokenizer = hf.AutoTokenizer.from_pretrained(job.export(ROOT / "sft-export"))

        def tokens(messages, is_prompt):
            return tokenizer.apply_chat_template(messages, tools=TOOLS, add_generation_prompt=is_prompt)["input_ids"]

        def masked(messages):
            # The line break after an answer's end token is the template's.
            answers = [range(len(tokens(messages[:at], True)), len(tokens(messages[: at + 1], False)) - 1) for at in (1, 3)]
            ids = tokens(messages, False)
            return {"input_ids": ids, "labels": [token if any(at in it for it in answers) else -100 for at, token in enumerate(ids)]}

        settings = {"max_steps": 3, "per_device_train_batch_size": 4, "learning_rate": 1e-4, "lr_scheduler_type": "constant"}
        config = trl.SFTConfig(ROOT / "trl", **settings, adam_beta2=0.95, bf16=False, use_cpu=True, logging_steps=1, save_strategy="no")
        model = hf.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        # datasets 5.2 cannot compute the fingerprint of a table of pyarrow 27.
        table = datasets.table.InMemoryTable.from_pylist([masked(row["messages"]) for row in rows])
        dataset, config.dataset_kwargs = datasets.Dataset(table, fingerprint="rows"), {"skip_prepare_dataset": True}
        trainer = trl.SFTTrainer(model, config, train_dataset=dataset, processing_class=tokenizer)
        trainer.train()
        theirs = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
        print("losses:", ours, "SFTTrainer's:", theirs)
        torch.testing.assert_close(ours, theirs, rtol=1e-3, atol=0)


@acceptance
class Bfcl(unittest.TestCase):
    def test_the_recipe_gains_20_points_on_two_seeds(self):
        gains = re.findall(r"RL over the base model: (\S+)", run(EXAMPLES / "bfcl.py", "--seeds", 1, 2))
        self.assertEqual([float(gain) >= 20 for gain in gains], [True, True])


@acceptance
class Exports(unittest.TestCase):
    """Each program gets held-out questions, and then the tool's result."""

    EXPORT = FOLDER / "stock"
    TASKS = stock.tasks(stock.HELD_OUT, 0)[:10]

    @classmethod
    def setUpClass(cls):
        if not cls.EXPORT.is_dir():
            # `Recipes` would have left the export of its last seed.
            run(EXAMPLES / "stock.py", "--seed", 3, "--out", cls.EXPORT)
        cls.node = _node.Node(ROOT / "exports", ["--model", f"stock={cls.EXPORT}"])

    def on_the_mesh(self, messages):
        body = {"model": "stock", "messages": messages, "tools": TOOLS, "temperature": 0, "max_tokens": 24, "return_token_ids": True}
        return self.node.insist("/v1/chat/completions", body)

    def check(self, program, chat):
        """`chat` gets a conversation and the gateway's tokens for it, and returns the assistant's message."""
        solved = 0
        for task in self.TASKS:
            messages = list(task["prompt"])
            reply = chat(messages, self.on_the_mesh(messages)["prompt_token_ids"])
            self.assertEqual(len(reply.get("tool_calls", ())), 1, reply)
            (call,) = reply["tool_calls"]
            self.assertEqual(call["function"]["name"], "stock")
            arguments = call["function"]["arguments"]
            call = {"id": "1", "type": "function", "function": {"name": "stock", "arguments": arguments}}
            messages += [{"role": "assistant", "content": "", "tool_calls": [call]}]
            messages += [{"role": "tool", "tool_call_id": "1", "content": stock.stock(json.loads(arguments).get("item"))}]
            answer = chat(messages, self.on_the_mesh(messages)["prompt_token_ids"])["content"]
            solved += re.findall(r"\d+", answer) == [stock.stock(task["item"])]
        print(f"{program}: calls its tool for all {len(self.TASKS)} questions, and answers {solved}")
        self.assertGreaterEqual(solved, 8)

    def test_transformers(self):
        tokenizer, model = hf.AutoTokenizer.from_pretrained(self.EXPORT), hf.AutoModelForCausalLM.from_pretrained(self.EXPORT)

        def chat(messages, expected):
            prompt = tokenizer.apply_chat_template(messages, tools=TOOLS, add_generation_prompt=True, return_tensors="pt")
            self.assertEqual(prompt["input_ids"][0].tolist(), expected)
            text = tokenizer.decode(model.generate(**prompt, max_new_tokens=24)[0, len(expected) :], skip_special_tokens=True)
            if not text.startswith("{"):
                return {"content": text}
            call = json.loads(text)
            return {"tool_calls": [{"function": {**call, "arguments": json.dumps(call["arguments"])}}]}

        self.check("transformers", chat)

    def test_ollama_and_llama_cpp(self):
        def ask(address, messages):
            body = {"model": "stock", "messages": messages, "tools": TOOLS, "temperature": 0, "max_tokens": 40}
            return post(f"{address}/v1/chat/completions", body)["choices"][0]["message"]

        variables = {"OLLAMA_HOST": "127.0.0.1:{port}", "OLLAMA_MODELS": ROOT / "ollama", "OLLAMA_NO_CLOUD": 1, "HOME": ROOT}
        with server(["ollama", "serve"], "/api/version", **variables) as address:
            environment = {**os.environ, "OLLAMA_HOST": address, "HOME": str(ROOT)}
            subprocess.run(["ollama", "create", "stock"], cwd=self.EXPORT, env=environment, check=True, capture_output=True)
            with self.subTest("Ollama"):
                self.check("Ollama", lambda messages, _: ask(address, messages))

        # conda-forge's llama.cpp has no converter, and Ollama has just made a GGUF file.
        (gguf,) = (blob for blob in (ROOT / "ollama/blobs").iterdir() if blob.read_bytes().startswith(b"GGUF"))
        words = ["llama-server", "--model", gguf, "--port", "{port}", "--chat-template-file", self.EXPORT / "chat_template.jinja"]
        # llama.cpp's converter names SmolLM2's pre-tokenizer, and Ollama's does not.
        words += ["--override-kv", "tokenizer.ggml.pre=str:smollm"]
        with server(words, "/health") as address:

            def chat(messages, expected):
                prompt = post(f"{address}/apply-template", {"messages": messages, "tools": TOOLS})["prompt"]
                # The server keeps only a tool's name, description and parameters. The export says so, and nothing else differs.
                self.assertNotIn('"return"', prompt)
                prompt = prompt.replace("}\nTo call one", ',"return":{"type":"string"}}\nTo call one')
                self.assertEqual(post(f"{address}/tokenize", {"content": prompt, "add_special": True})["tokens"], expected, prompt)
                return ask(address, messages)

            self.check("llama.cpp", chat)
        self.assertIn("leave a tool's `return` schema out", (self.EXPORT / "Modelfile").read_text())


if __name__ == "__main__":
    unittest.main()
