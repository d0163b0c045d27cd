"""lm-evaluation-harness: log-likelihoods, perplexity and answers, with no file of the model and nothing from the network."""

import json
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path

# Before the import: otherwise the package looks for data sets and metrics elsewhere.
os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1", OPENAI_API_KEY="")

import lm_eval
import requests
from harness import BASE_URL, HTTP, MODEL, check, main, raised, wait_for_answers
from lm_eval.api.instance import Instance
from lm_eval.api.registry import get_model
from lm_eval.tasks import TaskManager

TASKS = Path(__file__).parent / "tasks"
COMPLETIONS = {"model": MODEL, "base_url": f"{BASE_URL}/completions", "max_retries": 1}
CHAT = {"model": MODEL, "base_url": f"{BASE_URL}/chat/completions", "max_retries": 1}


def evaluate(*tasks, model="local-completions", arguments=COMPLETIONS, **more):
    manager = TaskManager(include_path=str(TASKS), include_defaults=False)
    return lm_eval.simple_evaluate(model=model, model_args=arguments, tasks=list(tasks), task_manager=manager, bootstrap_iters=0, **more)


def request(kind, *arguments):
    return Instance(request_type=kind, doc={}, arguments=arguments, idx=0)


@check
def loglikelihood():
    """The number is that of torch and mlx, -0.2581."""
    model = get_model("local-completions")(**COMPLETIONS)
    context = "The capital of France is"
    pairs = [request("loglikelihood", context, choice) for choice in (" Paris", " London", " the capital")]
    (paris, is_greedy), (london, is_second), _ = model.loglikelihood(pairs, disable_tqdm=True)
    assert abs(paris + 0.2581) < 1e-3 and abs(london + 4.3844) < 1e-3, (paris, london)
    assert is_greedy and not is_second


@check
def reference():
    """Ten texts as mlx-lm has them from the same weights. Alone each has the numbers it has among others."""
    goldens = json.loads((Path(__file__).parents[2] / "goldens/smollm2.json").read_text())["continuations"]

    def score(prompts):
        asked = {"model": MODEL, "prompt": prompts, "max_tokens": 1, "logprobs": 0, "echo": True, "temperature": 0}
        answer = requests.post(f"{BASE_URL}/completions", json=asked, timeout=300).json()
        return [choice["logprobs"]["token_logprobs"] for choice in answer["choices"]]

    texts = [text["prompt"] + text["tokens"] for text in goldens]
    scores = score(texts)
    assert scores == [score([text])[0] for text in texts]
    off = [
        abs(theirs - ours)
        for text, own in zip(goldens, scores, strict=True)
        for theirs, ours in zip(text["logprobs"], own[len(text["prompt"]) : -1], strict=True)
    ]
    assert sum(off) / len(off) < 1e-4, off


@check
def multiple_choice():
    """Several at a time, in whichever way, are as one by one."""
    alone = evaluate("choose_capital")["results"]["choose_capital"]
    assert alone["acc,none"] >= 0.75, alone
    for more in ({"batch_size": 16}, {"num_concurrent": 8}, {"tokenized_requests": False}):
        together = evaluate("choose_capital", arguments={**COMPLETIONS, **more})["results"]["choose_capital"]
        assert together == alone, (more, together, alone)


@check
def generation():
    result = evaluate("name_capital")["results"]["name_capital"]
    assert result["exact_match,word"] >= 0.75, result


@check
def perplexity():
    """Of windows, where a text is longer than the context that is asked for."""
    whole = evaluate("read_capitals")["results"]["read_capitals"]["byte_perplexity,none"]
    cut = evaluate("read_capitals", arguments={**COMPLETIONS, "max_length": 6})["results"]["read_capitals"]
    assert 1 < whole < cut["byte_perplexity,none"] < math.inf, (whole, cut)


@check
def command_line():
    """As docs/training/evaluation.md has it."""
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, "-m", "lm_eval", "run", "--model", "local-completions", "--tasks", "choose_capital"]
        arguments = f"model={MODEL},base_url={BASE_URL}/completions,num_concurrent=8"
        command += ["--include_path", str(TASKS), "--output_path", out, "--model_args", arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0 and "|choose_capital|" in done.stdout, done
        assert list(Path(out).rglob("results*.json")), done.stdout


@check
def chat():
    result = evaluate("name_capital", model="local-chat-completions", arguments=CHAT, apply_chat_template=True)
    answers = [sample["resps"][0][0] for sample in result["samples"]["name_capital"]]
    assert len(answers) == 8 and all(answers), answers


@check
def errors():
    """What is wrong is said to whoever asks: the package logs an answer's text, and raises its status."""
    unknown = get_model("local-completions")(**{**COMPLETIONS, "model": "nobody"})
    asked = [request("loglikelihood", "a", " b")]
    raised(requests.HTTPError, lambda: unknown.loglikelihood(asked, disable_tqdm=True), "404")
    long = {"model": MODEL, "prompt": [1] * 9000, "max_tokens": 1, "logprobs": 1, "echo": True}
    error = requests.post(f"{BASE_URL}/completions", json=long, timeout=60).json()["error"]
    assert error["code"] == "context_length_exceeded" and "8192" in error["message"], error


@check
def cancellation():
    """A client that gives up scoring a long text ends the computing at the server."""
    model = get_model("local-completions")(**{**COMPLETIONS, "max_length": 8192, "timeout": 2})
    text = " ".join(str(n) for n in range(2500))
    raised(requests.Timeout, lambda: model.loglikelihood([request("loglikelihood", text, " 1")], disable_tqdm=True))
    wait_for_answers(0)


@check
def tokenizer():
    """What the package reads in place of the model's files."""
    info = requests.get(f"{HTTP}/tokenizer_info", timeout=60).json()
    assert (info["bos_token"], info["eos_token"]) == ("<|im_start|>", "<|im_end|>"), info
    asked = {"prompt": "The capital of France is", "add_special_tokens": False}
    tokens = requests.post(f"{HTTP}/tokenize", json=asked, timeout=60).json()["tokens"]
    assert tokens == [504, 3575, 282, 4649, 314], tokens
    assert requests.post(f"{HTTP}/detokenize", json={"tokens": tokens}, timeout=60).json()["prompt"] == asked["prompt"]


main("lm_eval", without=["stream", "tools", "structured_output"])
