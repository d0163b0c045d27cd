#!/usr/bin/env python3
"""Golden numbers for the loss at sampling temperatures, from TRL's `GRPOTrainer` and from numpy in float64.

    python3 -m venv /tmp/trlvenv && /tmp/trlvenv/bin/pip install torch trl
    /tmp/trlvenv/bin/python tests/goldens/make_temperature_goldens.py > tests/goldens/temperature.json

TRL computes the loss of a `transformers` Llama with its own code, at one temperature for the batch. The numpy model of
`make_algorithm_goldens.py` computes the same cases, and those that TRL lacks: a temperature for each turn, with and
without adapters. Read by `node/engine/tests/temperature.rs`.
"""

import contextlib
import json
import pathlib
import sys
import tempfile
from typing import Any

import datasets
import numpy as np
import tokenizers
import torch
import transformers
import trl

import make_algorithm_goldens as base
import make_lora_goldens as lora

Json = dict[str, Any]
Weights = dict[str, Any]

CONFIG = json.loads((pathlib.Path(__file__).parent / "engine.json").read_text())["config"]
SPEC = {**base.BASE, "kl": {"estimator": "k3", "coefficient": 0.1}, "entropy_bonus": 0.05}
LORA = {"rank": 3, "alpha": 6.0, "targets": lora.ALL}
PROMPT = [3, 14, 15, 9, 26, 5]
# Each episode has two turns of five tokens, with two tokens of a tool between them.
TURN_OF_TOKEN = [None] * len(PROMPT) + [0] * 5 + [None] * 2 + [1] * 5
MASK = np.array([turn is not None for turn in TURN_OF_TOKEN])
ADVANTAGES = [1.25, -0.75, 0.5, -1.0]


def weights(shift: float) -> Weights:
    return {name: base.formula(i + shift, shape) for i, (name, shape) in enumerate(base.shapes(CONFIG).items())}


def samples(w: Weights, of_turns: list[tuple[float, float]]) -> list[Json]:
    """The episodes of one prompt. Their behaviour policy is off by enough that the clip cuts on both sides."""
    out = []
    for n, (advantage, of_turn) in enumerate(zip(ADVANTAGES, of_turns)):
        tokens = PROMPT + [(7 * t + 5 * n + t * t) % CONFIG["vocab_size"] for t in range(len(MASK) - len(PROMPT))]
        temperatures = [1.0 if turn is None else of_turn[turn] for turn in TURN_OF_TOKEN]
        logprobs = np.concatenate([[0.0], base.forward(w, CONFIG, tokens, temperatures)[0]])
        behaviour = base.f32(np.minimum(logprobs + 0.4 * np.sin(2.3 * np.arange(len(tokens)) + n), -0.01) * MASK)
        out.append({
            "tokens": tokens, "loss_mask": MASK.tolist(), "temperatures": temperatures, "advantage": advantage,
            "behaviour_logprobs": [base.number(x) for x in behaviour], "staleness": [], "episode": n,
        })
    return out


def by_numpy(batch: list[Json], trained: Weights, model_of: Any) -> Json:
    """`model_of` makes the model's weights of the `trained` tensors."""

    def of_tokens(w: Weights) -> list[Any]:
        parts = [[x[MASK[1:]] for x in base.forward(w, CONFIG, s["tokens"], s["temperatures"])] for s in batch]
        return [np.concatenate(x) for x in zip(*parts)]

    lp, entropy = of_tokens(model_of(trained))
    mu = np.concatenate([np.array(s["behaviour_logprobs"])[MASK] for s in batch])
    t = {
        "mu": mu, "old": lp, "ref": of_tokens(weights(0.05))[0], "advantage": np.repeat(ADVANTAGES, MASK.sum()),
        "sequence": np.repeat(np.arange(len(batch)), MASK.sum()), "behind": np.zeros(len(lp)),
    }
    assert min(np.abs(np.exp(lp - mu) - edge).min() for edge in (0.8, 1.3)) > 1e-4, "a ratio sits on an edge of the clip"
    loss, (by_logprob, by_entropy) = base.by_complex_steps(lambda a, b: base.loss(SPEC, t, a, b)[0], lp, entropy)
    tensors = {}
    for name, value in trained.items():
        at = np.arange(1, value.size + 1).reshape(value.shape)
        moves = [of_tokens(model_of({**trained, name: value + 1j * base.H * wave(at)})) for wave in (np.sin, np.cos)]
        tensors[name] = [base.number((by_logprob @ np.imag(a) + by_entropy @ np.imag(b)) / base.H) for a, b in moves]
    x, p, q = t["ref"] - lp, np.exp(mu), np.exp(lp)
    figures = {
        "loss": loss, "entropy": entropy.mean(), "reference_kl": (np.exp(x) - x - 1).mean(),
        "mismatch_kl": (p * np.log(p / q) + (1 - p) * np.log((1 - p) / (1 - q))).mean(),
    }
    return {"figures": {name: base.number(value) for name, value in figures.items()}, "tensors": tensors}


def grpo_trainer(folder: str, temperature: float) -> Any:
    config = transformers.LlamaConfig(**{k: v for k, v in CONFIG.items() if k != "model_type"})
    model = transformers.LlamaForCausalLM(config)
    # TRL loads the reference model from the policy's directory, so that holds the reference weights.
    model.load_state_dict({name: torch.tensor(w, dtype=torch.float32) for name, w in weights(0.05).items()})
    model.save_pretrained(folder)
    words = tokenizers.models.WordLevel({str(i): i for i in range(CONFIG["vocab_size"])}, unk_token="0")
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizers.Tokenizer(words), eos_token="2", pad_token="0")
    args = trl.GRPOConfig(
        output_dir=folder, use_cpu=True, bf16=False, gradient_checkpointing=False, report_to="none",
        per_device_train_batch_size=len(ADVANTAGES), num_generations=len(ADVANTAGES), temperature=temperature,
        loss_type="dapo", epsilon=0.2, epsilon_high=0.3, beta=0.1, use_bias_correction_kl=False, entropy_coef=0.05,
    )
    trainer = trl.GRPOTrainer(
        model=folder, args=args, processing_class=tokenizer, reward_funcs=lambda completions, **_: [0.0] * len(completions),
        train_dataset=datasets.Dataset.from_dict({"prompt": ["3"]}),
    )
    trainer.model.load_state_dict({name: torch.tensor(w, dtype=torch.float32) for name, w in weights(0.0).items()})
    trainer.model.train()
    trainer.current_gradient_accumulation_steps = 1
    return trainer


def by_trl(batch: list[Json], temperature: float) -> Json:
    with tempfile.TemporaryDirectory() as folder:
        trainer = grpo_trainer(folder, temperature)
    ids, start = torch.tensor([s["tokens"] for s in batch]), len(PROMPT)
    ones = torch.ones_like(ids)
    with torch.no_grad():
        reference = trainer._get_per_token_logps_and_entropies(trainer.ref_model, ids, ones, len(MASK) - start)[0]
    loss = trainer.compute_loss(trainer.model, {
        "prompt_ids": ids[:, :start], "prompt_mask": ones[:, :start],
        "completion_ids": ids[:, start:], "completion_mask": ones[:, start:],
        "tool_mask": torch.tensor([s["loss_mask"][start:] for s in batch]).long(),
        "old_per_token_logps": torch.tensor([s["behaviour_logprobs"][start:] for s in batch]),
        "ref_per_token_logps": reference, "advantages": torch.tensor(ADVANTAGES),
        "num_items_in_batch": torch.tensor(MASK.sum() * len(batch)),
    })
    loss.backward()
    gradients = {name: p.grad.double().numpy().ravel() for name, p in trainer.model.named_parameters()}
    logged = trainer._metrics["train"]
    figures = {
        "loss": loss.item(), "entropy": logged["entropy"][0], "reference_kl": logged["kl"][0],
        "clip_fraction": logged["clip_ratio/region_mean"][0], "grad_norm": np.sqrt(sum(g @ g for g in gradients.values())),
    }
    along = lambda g: [base.number(g @ wave(np.arange(1, g.size + 1))) for wave in (np.sin, np.cos)]
    tensors = {name: along(g) for name, g in gradients.items()}
    return {"figures": {name: base.number(value) for name, value in figures.items()}, "tensors": tensors}


def cases() -> Json:
    w, out = weights(0.0), {}
    for temperature in (0.6, 1.0, 1.3):
        batch = samples(w, [(temperature, temperature)] * len(ADVANTAGES))
        references = {"numpy": by_numpy(batch, w, lambda w: w), "trl": by_trl(batch, temperature)}
        out[f"temperature {temperature}"] = {"samples": batch, "references": references}
    mixed = [(0.6, 1.3), (1.0, 0.6), (1.3, 1.0), (0.6, 0.6)]
    batch = samples(w, mixed)
    out["a temperature for each turn"] = {"samples": batch, "references": {"numpy": by_numpy(batch, w, lambda w: w)}}
    factors = lora.factors(CONFIG, LORA["rank"], LORA["targets"])
    adapted = lambda f: lora.adapted(w, f, LORA["alpha"] / LORA["rank"])
    batch = samples(adapted(factors), mixed)
    out["adapters"] = {"lora": LORA, "samples": batch, "references": {"numpy": by_numpy(batch, factors, adapted)}}
    return out


if __name__ == "__main__":
    with contextlib.redirect_stdout(sys.stderr):
        versions = {package.__name__: package.__version__ for package in (trl, transformers, torch)}
        golden = {"versions": versions, "config": CONFIG, "spec": SPEC, "cases": cases()}
    print(json.dumps(golden, separators=(",", ":")))
