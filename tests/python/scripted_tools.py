"""Three scripts for TRL's `GRPOTrainer`, and a model that says what a test wants."""

import asyncio
import contextlib
import json
import math
import signal
import struct
from typing import Literal, Optional
from unittest import mock

from harness import starling
from small_jobs import EMBEDDED

TEMPLATE = (
    "{% if tools %}<|im_start|>system\n{{ tools | tojson }}<|im_end|>{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}"
    "{% for c in m.tool_calls %}<tool_call>\n{{ c.function | tojson }}\n</tool_call>{% endfor %}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
END = 257
QUESTION = [{"role": "user", "content": "Go."}]


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def multiply(a: int, b: float = 2, rounding: Optional[Literal["up", "down"]] = None) -> float:  # noqa: UP045
    """
    Multiplies two numbers.

    Args:
        a: The first factor,
            which is whole.
        b (float): The second one.
        rounding: Not used.

    Returns:
        The product.
    """
    # This works only on the main thread.
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    return a * b


def lengths(words: list[str]) -> dict[str, int]:
    """Counts letters.

    Args:
        words: The words.
    """
    return {word: len(word) for word in words}


async def fetch(page: str) -> str:
    """Fetches a page.

    Args:
        page: Its name. (choices: ["home", "gone"])
    """
    await asyncio.sleep(0.01)
    if page == "gone":
        raise LookupError("no such page")
    return "Welcome."


class Counter:
    def reset(self, target, **kwargs):
        self.value = 0
        self.target = target
        return f" Count to {target}."

    def increment(self, step: int) -> int:
        """Adds to the counter.

        Args:
            step: How much.
        """
        self.value += step
        return self.value

    def get_reward(self):
        return float(self.value == self.target)


# The trainer's arguments, and the model's completion in each turn.
SCRIPTS = {
    "functions": (
        {"tools": [multiply, lengths]},
        ["Well.\n" + call("multiply", a=3) + "\n" + call("lengths", words=["ab"]), call("divide"), call("multiply", c=1), "Six!"],
    ),
    "async": ({"tools": [fetch]}, [call("fetch", page="gone") + "\n" + call("fetch", page="home"), "Fetched!"]),
    "environment": ({"environment_factory": Counter}, [call("increment", step=2), call("increment", step=1), "Three!"]),
}


def write_model(directory, completions, template=TEMPLATE, context=2048):
    """A model whose weights are all zero, with one token for each of the completions."""
    tokenizer = json.loads(EMBEDDED["tokenizer.json"])
    texts = ["<|im_start|>", "<|im_end|>", *completions]
    like = tokenizer["added_tokens"][0]
    tokenizer["added_tokens"] = [{**like, "id": id_, "content": text, "special": id_ <= END} for id_, text in enumerate(texts, 256)]
    tokenizer["model"]["vocab"] = {text: id_ for text, id_ in tokenizer["model"]["vocab"].items() if id_ < 256}
    config = {**json.loads(EMBEDDED["config.json"]), "num_hidden_layers": 1, "max_position_embeddings": context}
    assert 256 + len(texts) <= config["vocab_size"]
    (length,) = struct.unpack_from("<Q", EMBEDDED["model.safetensors"])
    tensors = {}
    size = 0
    for name, tensor in json.loads(EMBEDDED["model.safetensors"][8 : 8 + length]).items():
        if "shape" in tensor and ("layers." not in name or "layers.0." in name):
            tensors[name] = {"dtype": "F32", "shape": tensor["shape"], "data_offsets": [size, size + 4 * math.prod(tensor["shape"])]}
            size = tensors[name]["data_offsets"][1]
    header = json.dumps(tensors).encode().ljust(4096)
    about = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|im_end|>", "pad_token": "<|im_start|>"}
    directory.mkdir(parents=True)
    (directory / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bytes(size))
    (directory / "chat_template.jinja").write_text(template)
    for name, content in {"tokenizer": tokenizer, "config": config, "tokenizer_config": about}.items():
        (directory / f"{name}.json").write_text(json.dumps(content))
    return directory


def write_tool_caller(directory, calls):
    """A model that makes the `calls` at once and answers "Done." to their results, without any field in the requests."""
    mark = "{% if before == 'tool' %}<|late|>{% else %}<|early|>{% endif %}"
    template = TEMPLATE.replace("{{ m.role }}\n", "{{ m.role }}\n{% if m.role == 'assistant' %}" + mark + "{% endif %}")
    template = template.replace("{% for m in messages %}", "{% for m in messages %}{% set before = (loop.previtem or m).role %}")
    template = template.replace("assistant\n{% endif %}", "assistant\n{% set before = messages[-1].role %}" + mark + "{% endif %}")
    write_model(directory, ["<|early|>", "<|late|>", "\n".join(calls), "Done."], template)
    config = {**json.loads((directory / "config.json").read_text()), "tie_word_embeddings": False}
    (directory / "config.json").write_text(json.dumps(config))
    content = (directory / "model.safetensors").read_bytes()
    tensors, weights = json.loads(content[8:4104]), bytearray(content[4104:])
    embedding = tensors["model.embed_tokens.weight"]
    tensors["lm_head.weight"] = {**embedding, "data_offsets": [len(weights), len(weights) + 4 * math.prod(embedding["shape"])]}
    weights += bytes(4 * math.prod(embedding["shape"]))
    # The layer adds nothing, so each token decides the next one through a dimension of its own.
    for dimension, (token, following) in enumerate({258: 260, 259: 261, 260: END, 261: END}.items()):
        for name, row, value in [("model.embed_tokens", token, 1), ("model.norm", 0, 1), ("lm_head", following, 4)]:
            start = tensors[f"{name}.weight"]["data_offsets"][0]
            struct.pack_into("<f", weights, start + 4 * (row * config["hidden_size"] + dimension), value)
    (directory / "model.safetensors").write_bytes(content[:8] + json.dumps(tensors).encode().ljust(4096) + weights)
    return directory


def steering(messages):
    """The request fields with which that model says the next completion. The penalty then makes the end the likeliest token."""
    turn = sum(message["role"] == "assistant" for message in messages)
    return {"logit_bias": {END + 1 + turn: 100, END: 99}, "presence_penalty": 2, "temperature": 0.02}


@contextlib.contextmanager
def steered():
    """Makes all requests follow the script, and yields the prompts' tokens."""
    from starling import _completions

    def post(*arguments, **fields):
        if "messages" not in fields:
            return real_post(*arguments, **fields)
        response = real_post(*arguments, **fields, **steering(fields["messages"]))
        prompts.add(tuple(response["prompt_token_ids"]))
        return response

    def chat(episode, messages, **fields):
        return real_chat(episode, messages, **fields, **steering(messages))

    prompts = set()
    real_post = _completions._post
    real_chat = starling.Episode.chat
    with mock.patch.object(_completions, "_post", post), mock.patch.object(starling.Episode, "chat", chat):
        yield prompts
