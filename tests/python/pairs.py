"""Every pair of features trains a step and exports what the node serves, or is refused by name.

It needs the engines' Python, and `starling` in PATH. The acceptance part `slow` runs `Builtin`, and the part `pairs` runs `Images`.
"""

import itertools
import json
import random
import sys
import time
import unittest

from harness import acceptance, needs, starling
from hub_stand_in import Repository

# It points the libraries to the stand-in for the Hub, so it comes before them.
from small_jobs import EMBEDDED, HUB, ROWS, Case, chats

# isort: split
import safetensors.torch
import torch
from harness import Node, until
from servers import llama_server_in_f32, post
from sources import write
from transformers_logprobs import load

SWITCH = [False, True]
FEATURES = {
    "source": ["directory", "hub", "gguf", "hub gguf", "mesh", "embedded"],
    "int4": SWITCH,
    "adapter": SWITCH,
    "targets": ["default", "some", "all-linear", "full"],
    "warm start": SWITCH,
    "teacher": SWITCH,
    "grammar": SWITCH,
    "volunteers": SWITCH,
    "roles": SWITCH,
    "export": ["safetensors", "safetensors adapter", "gguf", "gguf adapter"],
}
PLAIN = {name: values[0] for name, values in FEATURES.items()}
REFUSED = [
    ({"int4": True, "targets": "full"}, "trainer.lora: expected adapters on a 4-bit base"),
    ({"teacher": True, "volunteers": True}, "strangers.*teacher|teacher.*strangers"),
    # Only files are quantized, and the embedded model has no path.
    ({"source": "embedded", "int4": True}, "model.quantize: expected a `model.path`"),
    # The format is chosen after the job, so these are refused at the export.
    ({"targets": "full", "export": "safetensors adapter"}, "expected adapters"),
    ({"targets": "full", "export": "gguf adapter"}, "expected adapters"),
]
TARGETS = {"default": {}, "some": {"targets": ["q_proj", "v_proj", "down_proj"]}, "all-linear": {"targets": "all-linear"}}
GRAMMAR = {"type": "json_schema", "json_schema": {"name": "sum", "strict": True, "schema": {"enum": list(range(10, 200))}}}
# The embedded model is unsure of this one, so its probabilities show small changes of the weights.
PROMPT = [{"role": "user", "content": "7*?"}]


def covering(features, strength):
    """A few jobs that together have every allowed combination of `strength` values."""
    jobs = [dict(zip(features, values)) for values in itertools.product(*features.values())]
    jobs = [job for job in jobs if not any(pair.items() <= job.items() for pair, _ in REFUSED)]
    random.Random(1).shuffle(jobs)
    jobs = [(job, set(itertools.combinations(job.items(), strength))) for job in jobs]
    missing = set().union(*(combinations for _, combinations in jobs))
    while missing:
        job, combinations = max(jobs, key=lambda candidate: len(candidate[1] & missing))
        missing -= combinations
        yield job


class Pairs(Case):
    FULL_FINE_TUNING = {"learning_rate": 1e-4}

    def start(self, directory, *engine):
        self.directory = directory
        self.engine = engine
        self.node = Node(self, self.out / "owner", "node", "run", "--trust-strangers", "--election-timeout", "1s", *engine)
        self.numbers = itertools.count()
        HUB.repositories["models", "org/tiny"] = Repository({file.name: file.read_bytes() for file in directory.iterdir()})

    def train(self, **keys):
        return super().train(**{"tasks": ROWS, "agent": lambda _: 0, "data": self.node.data, "node_options": [], **keys})

    def adapter(self, name, *endings):
        """An adapter as PEFT saves it, on the language model's matrices whose names have one of the `endings`."""
        torch.manual_seed(0)
        factors = {}
        for matrix, values in safetensors.torch.load_file(self.directory / "model.safetensors").items():
            if (module := matrix.removesuffix(".weight")).endswith(endings) and "vision" not in module:
                factors[f"base_model.model.{module}.lora_A.weight"] = torch.randn(2, values.shape[1]) / 10
                factors[f"base_model.model.{module}.lora_B.weight"] = torch.randn(values.shape[0], 2) / 10
        config = {"peft_type": "LORA", "r": 2, "lora_alpha": 4, "base_model_name_or_path": str(self.directory)}
        files = {"adapter_config.json": json.dumps(config).encode(), "adapter_model.safetensors": safetensors.torch.save(factors)}
        return write(self.out / f"{name}-adapter", files)

    def model(self, name, job):
        paths = {"hub": "org/tiny", "gguf": self.out / "gguf", "hub gguf": "org/tiny-GGUF:F32"}
        model = {"from": "embedded"} if job["source"] == "embedded" else {"path": paths.get(job["source"], self.directory)}
        if job["int4"]:
            model["quantize"] = "int4"
        if job["adapter"]:
            model["adapter"] = self.adapter(name, "0.self_attn.q_proj", "v_proj")
        if job["source"] != "mesh":
            return {"name": name, **model}
        self.train(model={"name": f"original-{name}", **model}, trainer={"lora": {"rank": 2}}).stop()
        self.node.command("model", "copy", f"original-{name}", name)
        self.node.command("model", "drop", f"original-{name}")
        return name

    def check(self, job, messages=PROMPT):
        def agent(episode):
            if job["roles"]:
                episode.chat(PROMPT, model="helper", max_tokens=2)
            episode.chat(messages, **({"response_format": GRAMMAR} if job["grammar"] else {}))
            return episode.seed % 7

        name = f"pair-{next(self.numbers)}"
        begun = time.monotonic()
        running = self.train(
            model=self.model(name, job),
            agent=agent,
            steps=500,
            group_size=8,
            staleness_max=0,
            trainer=self.FULL_FINE_TUNING if job["targets"] == "full" else {"lora": {"rank": 4, **TARGETS[job["targets"]]}},
            transcripts={"train": chats(ROWS), "steps": 1, "batch_size": 2} if job["warm start"] else None,
            teacher="helper" if job["teacher"] else None,
            roles={"helper": {"model": "helper", "frozen": True}} if job["roles"] else None,
            strangers="checked" if job["volunteers"] else "off",
        )
        try:
            if job["volunteers"]:
                until(lambda: self.node.request(f"/starling/v1/models/{name}").get("volunteers"), 300)
            for step in running:
                metrics = running._records_from()[step.number - 1].summary["metrics"]
                self.assertEqual(sum(tokens["refused"] for tokens in metrics["volunteers"].values()), 0)
                if metrics["grad_norm"] > 0 and job["volunteers"] == any(tokens["trained"] for tokens in metrics["volunteers"].values()):
                    break
            else:
                self.fail("no step has trained as the job asks")
            running.stop()
            self.assertLess(abs(metrics["mismatch_kl"]), 0.01)
            seen = [metrics[key] is not None for key in ("grammar", "teacher_kl", "images")]
            self.assertEqual(seen, [job["grammar"], job["teacher"], messages is not PROMPT])
            difference = self.compare_export(running, job["export"])
            features = [name if value is True else value for name, value in job.items() if value]
            print(f"{time.monotonic() - begun:4.1f} s, {difference:.0e} nats:", ", ".join(features), flush=True)
        finally:
            self.node.command("model", "drop", name)

    def compare_export(self, job, kind):
        version = job._records_from()[-1].summary["version"]
        until(lambda: any((it["model"], it["version"]) == (job.model, version) for it in self.node.status()["serving"]), 300)
        question = {"messages": PROMPT, "temperature": 0, "max_tokens": 1, "logprobs": True, "top_logprobs": 3}
        served = self.node.insist("/v1/chat/completions", {"model": job.model, "return_token_ids": True, **question})
        export = job.export(self.out / job.model, format=kind.split()[0], adapter="adapter" in kind)
        if kind.startswith("gguf"):
            sources = dict(line.split() for line in (export / "Modelfile").read_text().splitlines() if line.startswith(("FROM", "ADAPTER")))
            adapter = ["--lora", export / sources["ADAPTER"]] if "adapter" in kind else []
            with llama_server_in_f32(export / sources["FROM"], *adapter) as address:
                exported = likeliest(post(f"{address}/v1/chat/completions", question))
        else:
            config = export / "adapter_config.json"
            if config.exists():
                config.write_text(config.read_text().replace('"org/tiny"', json.dumps(str(self.directory))))
            exported = load(export)(input_ids=torch.tensor([served["prompt_token_ids"]])).logits[0, -1].log_softmax(-1).topk(3).values
        difference = (likeliest(served) - exported).abs().max().item()
        self.assertLess(difference, self.tolerance(kind))
        return difference

    def add_volunteer(self):
        Node(self, self.out / "volunteer", "join", self.node.command("ticket", "--strangers")["ticket"], *self.engine)


def likeliest(completion):
    return torch.tensor([token["logprob"] for token in completion["choices"][0]["logprobs"]["content"][0]["top_logprobs"]])


@needs("engines", "llama.cpp")
class Builtin(Pairs):
    def setUp(self):
        super().setUp()
        torch.set_num_threads(1)
        self.start(write(self.out / "tiny", EMBEDDED), "--device", "cpu")

    def tolerance(self, kind):
        """A GGUF file with adapters merged into a 4-bit base has f16 weights, which costs about 0.002 nats."""
        return 0.03 if kind == "gguf" else 1e-3

    def test_pairs(self):
        self.add_volunteer()
        self.train(model={"name": "helper", "from": "embedded"}).stop()
        self.node.command("checkpoint", "export", "helper", "--format", "gguf", "--out", str(self.out / "gguf"))
        HUB.repositories["models", "org/tiny-GGUF"] = Repository({"tiny-f32.gguf": (self.out / "gguf/model.gguf").read_bytes()})
        for job in covering(FEATURES, 2):
            with self.subTest(job):
                self.check(job)
        for pair, why in REFUSED:
            with self.subTest(pair), self.assertRaisesRegex(starling.Error, why):
                self.check({**PLAIN, **pair})

    def test_a_job_ends_if_its_files_cannot_be_used(self):
        model = {"path": self.directory, "quantize": "int4", "adapter": self.adapter("embeddings", "embed_tokens")}
        with self.assertRaisesRegex(starling.Error, "has failed, because the model's files cannot be used: .*embed_tokens"):
            self.train(model=model, trainer={"lora": {"rank": 2, "targets": "all-linear"}}).wait()
        self.assertNotIn("enough memory", self.told.getvalue())


@acceptance
class Images(Pairs):
    """Only vLLM and PyTorch take images. GGUF files and the embedded model have no vision tower."""

    # vLLM rounds weights to bf16, which would undo most of a small update that an export in f32 keeps.
    FULL_FINE_TUNING = {"learning_rate": 1e-3, "dtype": "bf16"}

    def tolerance(self, kind):
        """vLLM computes a 4-bit base only in bf16."""
        return 0.1

    def test_pairs(self):
        import images

        self.start(
            images.tiny_vision_models.write(self.out / "tiny", "idefics3"), "--engine-python", sys.executable, "--cache-memory", "256MiB"
        )
        self.add_volunteer()
        self.train(model={"name": "helper", "path": self.directory}).stop()
        messages = [images.shown(images.picture(1))]
        features = {**FEATURES, "source": ["directory", "hub", "mesh"], "teacher": [False], "export": FEATURES["export"][:2]}
        for job in covering(features, 1):
            with self.subTest(job):
                self.check(job, messages)
        with self.assertRaisesRegex(starling.Error, "format: .*idefics3"):
            self.node.command("checkpoint", "export", "helper", "--format", "gguf", "--out", str(self.out / "gguf"))
        with self.assertRaisesRegex(starling.Error, "teacher"):
            self.check({**PLAIN, "teacher": True}, messages)


if __name__ == "__main__":
    unittest.main()
