"""Trains SmolLM2 on a part of the Berkeley Function Calling Leaderboard, and scores it on functions that it has never seen.

A warm start and GRPO run in a mesh of three nodes on this machine. The exports then answer in transformers, and the
leaderboard's own checker scores them. It needs `pip install torch transformers && pip install --no-deps bfcl-eval==2026.3.23`.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import importlib.resources
import itertools
import json
import math
import random
import statistics
import subprocess
import sys
import tempfile
import time
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import starling
import torch
import transformers

# The checker imports the SDK of every provider, only to look up how a model spells the dots in names. Ours have none.
sys.modules["bfcl_eval.constants.model_config"] = types.SimpleNamespace(MODEL_CONFIG_MAPPING={})  # type: ignore[assignment]
from bfcl_eval.constants.enums import Language  # noqa: E402
from bfcl_eval.eval_checker.ast_eval.ast_checker import ast_checker  # noqa: E402

Task = dict[str, Any]
TEST_QUESTIONS, VALIDATION_QUESTIONS, TOKENS_MAX, SCORING_BATCH = 300, 40, 96, 16
STARLING = [sys.executable, "-m", "starling"]
JSON_TYPES = {"dict": "object", "float": "number", "tuple": "array", "any": "string"}


def questions(category: str) -> Iterator[Task]:
    def rows(directory: str) -> Iterator[Task]:
        file = importlib.resources.files("bfcl_eval") / directory / f"BFCL_v4_{category}.json"
        return map(json.loads, file.read_bytes().splitlines())

    answers = {row["id"]: row["ground_truth"][0] for row in rows("data/possible_answer")}
    for row in rows("data"):
        (function,), (allowed,) = row["function"], answers[row["id"]].values()
        # OpenAI's API allows no dots in names.
        function["name"] = function["name"].replace(".", "_")
        yield {"id": row["id"], "messages": row["question"][0], "function": function, "allowed": allowed}


def split() -> tuple[list[Task], list[Task], list[Task]]:
    """Training, validation and test questions, which share no function. The split depends on no option."""

    def key(task: Task) -> str:
        return hashlib.sha256(task["function"]["name"].lower().replace("_", "").encode()).hexdigest()

    def take(pool: list[Task], count: int) -> list[Task]:
        last = sorted(map(key, pool))[count - 1]
        return [task for task in pool if key(task) <= last]

    def without(pool: list[Task], taken: list[Task]) -> list[Task]:
        keys = set(map(key, taken))
        return [task for task in pool if key(task) not in keys]

    simple = list(questions("simple_python"))
    test = take(simple, TEST_QUESTIONS)
    validation = take(without(simple, test), VALIDATION_QUESTIONS)
    rest = sorted(without([*simple, *questions("live_simple")], test + validation), key=key)
    # A few live functions have dozens of questions, and would take most of the training.
    return [task for _, same in itertools.groupby(rest, key) for task in itertools.islice(same, 2)], validation, test


def tools(task: Task) -> list[dict[str, Any]]:
    def schema(node: Any) -> Any:
        if not isinstance(node, dict):
            return node
        return {key: JSON_TYPES.get(own, own) if key == "type" and isinstance(own, str) else schema(own) for key, own in node.items()}

    return [{"type": "function", "function": schema(task["function"])}]


def is_right(task: Task, calls: list[dict[str, Any]]) -> bool:
    if not all(isinstance(call["name"], str) and isinstance(call["arguments"], dict) for call in calls):
        return False
    made, expected = [{call["name"]: call["arguments"]} for call in calls], [{task["function"]["name"]: task["allowed"]}]
    try:
        return ast_checker([task["function"]], made, expected, Language.PYTHON, "simple_python", "")["valid"]
    except (AttributeError, TypeError):
        # The checker raises these for some nested values of a wrong type.
        return False


def right_call(task: Task) -> dict[str, Any]:
    def chosen(value: Any) -> Any:
        """Each argument has a list of allowed values, in which "" makes it optional."""
        if isinstance(value, dict):
            options = {name: own if isinstance(own, list) else [own] for name, own in value.items()}
            return {name: chosen(own[0]) for name, own in options.items() if own and "" not in own}
        return [chosen(item) for item in value] if isinstance(value, list) else value

    return {"name": task["function"]["name"], "arguments": chosen(task["allowed"])}


def transcript(task: Task) -> dict[str, Any]:
    answer = {"role": "assistant", "tool_calls": [{"type": "function", "function": right_call(task)}]}
    return {"messages": [*task["messages"], answer], "tools": tools(task)}


def solve(episode: starling.Episode) -> float:
    calls = [call["function"] for call in episode.chat(episode.task["messages"], tools=tools(episode.task)).get("tool_calls") or []]
    try:
        return float(is_right(episode.task, [{**call, "arguments": json.loads(call["arguments"])} for call in calls]))
    except json.JSONDecodeError:
        return 0.0


def command(data: Path, *words: str) -> Any:
    return json.loads(subprocess.check_output([*STARLING, "--data", str(data), "--json", *words]))


@contextlib.contextmanager
def node(data: Path, logs: Path, *words: str) -> Iterator[Path]:
    program = [*STARLING, "--data", str(data)]
    with (logs / f"{data.name}.log").open("w") as log:
        words += ("--http", "127.0.0.1:0", "--stop-on-stdin-eof")
        process = subprocess.Popen([*program, *words], stdin=subprocess.PIPE, stdout=log, stderr=log)
    try:
        while subprocess.run([*program, "status"], capture_output=True).returncode:
            if process.poll() is not None:
                sys.exit(f"a node did not start: see {log.name}")
            time.sleep(0.2)
        yield data
    finally:
        process.terminate()
        process.wait()


def train(options: argparse.Namespace, tasks: list[Task], seed: int, out: Path) -> None:
    # For a few questions, the first allowed values do not pass the checker.
    teachable = [task for task in tasks if is_right(task, [right_call(task)])]
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=out)))
        owner = stack.enter_context(node(root / "owner", out, "node", "run", "--role", "server"))
        public, private = (command(owner, "ticket", *kind)["ticket"] for kind in (["--strangers"], []))
        stack.enter_context(node(root / "volunteer", out, "join", public, "--role", "server"))
        # The agent only compares the model's calls and runs none, so it needs no sandbox for a volunteer's completions.
        client = stack.enter_context(node(root / "client", out, "join", private, "--role", "client", "--trust-strangers"))
        job = starling.train(
            model=options.model,
            transcripts=map(transcript, random.Random(seed).sample(teachable, options.transcripts)),
            tasks=tasks,
            agent=solve,
            steps=options.steps,
            groups_per_step=4,
            seed=seed,
            strangers="checked",
            sampling={"max_tokens": TOKENS_MAX},
            # The published scores were measured with these settings.
            algorithm="grpo",
            trainer={"lora": {"rank": 16, "alpha": 16}, "schedule": {"shape": "constant"}},
            data=owner,
        )
        assert job.warm_start is not None
        job.warm_start.wait().export(out / "warm-start")
        for step in starling.attach(job.id, agent=solve, data=client):
            print(f"step {step.number}: reward {step.reward:.3f}", flush=True)
        job.export(out / "rl")
        command(owner, "job", "report", job.id, "--out", str(out / "report"))


def calls_in(text: str) -> Iterator[dict[str, Any]]:
    """Any JSON object of a call's form counts, so the base model loses nothing by words around it."""
    at = 0
    while (at := text.find("{", at)) >= 0:
        try:
            value, at = json.JSONDecoder().raw_decode(text, at)
            if value.keys() >= {"name", "arguments"}:
                yield value
        except json.JSONDecodeError:
            at += 1


@torch.inference_mode()
def greedy(model: Any, tokens: torch.Tensor, mask: torch.Tensor, end: int) -> list[list[int]]:
    """Unlike `generate`, this drops the answers that have ended from the batch, which matters on a CPU."""
    answers: list[list[int]] = [[] for _ in tokens]
    running, cache = answers, transformers.DynamicCache()
    while running and len(running[0]) < TOKENS_MAX:
        positions = (mask.cumsum(1) - 1).clamp(min=0)[:, -tokens.shape[1] :]
        tokens = model(tokens, mask, positions, cache, logits_to_keep=1).logits.argmax(-1)
        for answer, token in zip(running, tokens):
            answer.append(int(token))
        rows = (tokens[:, 0] != end).nonzero()[:, 0]
        if len(rows) < len(running):
            cache.batch_select_indices(rows)
        running, tokens, mask = [running[row] for row in rows], tokens[rows], torch.nn.functional.pad(mask[rows], (0, 1), value=1)
    return answers


def score(weights: str | Path, tokenizer: Any, tasks: list[Task]) -> dict[str, bool]:
    """Greedy answers by transformers, without a grammar."""
    model = transformers.AutoModelForCausalLM.from_pretrained(weights, dtype=torch.float32)
    model.to("cuda" if torch.cuda.is_available() else "cpu")
    prompts = [tokenizer.apply_chat_template(task["messages"], tools=tools(task), add_generation_prompt=True) for task in tasks]
    by_length, results = sorted(zip(prompts, tasks), key=lambda pair: len(pair[0]["input_ids"])), {}
    for start in range(0, len(tasks), SCORING_BATCH):
        batch, own = zip(*by_length[start : start + SCORING_BATCH])
        inputs = tokenizer.pad(list(batch), padding_side="left", return_tensors="pt").to(model.device)
        answers = greedy(model, inputs["input_ids"], inputs["attention_mask"], tokenizer.eos_token_id)
        results.update({task["id"]: is_right(task, list(calls_in(text))) for task, text in zip(own, tokenizer.batch_decode(answers))})
        print(f"{weights}: {sum(results.values())} of {len(results)} are right", file=sys.stderr)
    return results


def wilson(results: list[bool]) -> str:
    right, count, z = sum(results), len(results), 1.96
    middle, half = right + z**2 / 2, z * math.sqrt(right * (count - right) / count + z**2 / 4)
    return f"{right / count:.1%} ({(middle - half) / (count + z**2):.1%} to {(middle + half) / (count + z**2):.1%})"


def report(scores: dict[str, dict[str, bool]], out: Path) -> None:
    (out / "scores.json").write_text(json.dumps(scores))
    for name, results in scores.items():
        print(f"{name}: {wilson(list(results.values()))}")
    for before in ("base model", "warm start"):
        gains = [100 * (right - scores[before][question]) for question, right in scores["RL"].items()]
        margin = 1.96 * statistics.stdev(gains) / math.sqrt(len(gains))
        print(f"RL over the {before}: {statistics.mean(gains):+.1f} ± {margin:.1f} points")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1], help="trains once for each")
    parser.add_argument("--transcripts", type=int, default=96, help="examples in the warm start")
    parser.add_argument("--steps", type=int, default=24, help="steps of GRPO")
    parser.add_argument("--validate", action="store_true", help="scores the validation questions: tune settings only with this")
    parser.add_argument("--out", type=Path, default="trained-bfcl")
    options = parser.parse_args()
    if options.out.exists():
        parser.error(f"--out: expected a new directory, got {options.out}")
    tasks, validation, test = split()
    print(f"{len(tasks)} training, {len(validation)} validation and {len(test)} test questions", flush=True)
    scored, base = validation if options.validate else test, None
    for seed in dict.fromkeys(options.seeds):
        out, began = options.out / f"seed-{seed}", time.monotonic()
        out.mkdir(parents=True)
        train(options, tasks, seed, out)
        trained = time.monotonic()
        # SmolLM2's own template leaves the tools out, so the base model gets the export's too.
        tokenizer = transformers.AutoTokenizer.from_pretrained(out / "rl")
        base = base or score(options.model, tokenizer, scored)
        warm, final = (score(out / stage, tokenizer, scored) for stage in ("warm-start", "rl"))
        report({"base model": base, "warm start": warm, "RL": final}, out)
        print(f"seed {seed}: trained in {(trained - began) / 60:.0f} minutes, scored in {(time.monotonic() - trained) / 60:.0f}")


if __name__ == "__main__":
    main()
