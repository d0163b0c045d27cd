"""The peer of `starling bench step`: TRL's GRPOTrainer on a CPU.

Arguments: the model's directory, bf16 or f32, and the workload's shape as JSON. It prints `ready`, and answers each line, which
lists a step's episodes, with the JSON of that step. Given the directory alone, it answers one line with the faster precision.
"""

import inspect
import json
import os
import sys
import tempfile
import time
from typing import Any

# The libraries print on standard output too.
answers = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)
os.environ.update(HF_HUB_OFFLINE="1", DO_NOT_TRACK="1")

import datasets  # noqa: E402
import peft  # noqa: E402
import torch  # noqa: E402
import transformers  # noqa: E402
import trl.trainer.utils  # noqa: E402

# Without a GPU, TRL would compute the logits of the prompt's tokens too. That module uses the function for no other choice.
trl.trainer.utils._use_triton = lambda _: True
# More than `--runs` allows.
STEPS_MAX = 64


def faster_dtype(path: str) -> str:
    model = transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32).model

    def seconds(dtype: str) -> float:
        begin = time.perf_counter()
        with torch.autocast("cpu", torch.bfloat16, enabled=dtype == "bf16"):
            hidden = model(torch.arange(128).repeat(4, 1), use_cache=False).last_hidden_state
        hidden.sum().backward()
        return time.perf_counter() - begin

    return min(("bf16", "f32"), key=lambda dtype: min(seconds(dtype), seconds(dtype)))


class Steps(transformers.TrainerCallback):
    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        print("ready", file=answers)

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.episodes = json.loads(sys.stdin.readline())
        self.begin = time.perf_counter()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        print(json.dumps({**self.step, "whole_s": time.perf_counter() - self.begin}), file=answers)

    def rewards(self, **_: Any) -> list[float]:
        return [episode["reward"] for episode in self.episodes]

    def rollout(self, _: list[str], trainer: Any) -> dict[str, Any]:
        """Samples each turn as TRL's own tool loop does, which would run only if the model wrote valid tool calls."""
        prompts = self.tokenizer.apply_chat_template([e["messages"] for e in self.episodes], add_generation_prompt=True)["input_ids"]
        completions: list[list[int]] = [[] for _ in prompts]
        masks: list[list[int]] = [[] for _ in prompts]
        # TRL 1.20 requires this argument, and 1.21 does not have it.
        takes_fields = "multimodal_fields" in inspect.signature(trainer._generate_single_turn).parameters
        fields: dict[str, Any] = {"multimodal_fields": {}} if takes_fields else {}
        for turn in range(len(self.episodes[0]["results"]) + 1):
            contexts = [prompt + completion for prompt, completion in zip(prompts, completions)]
            sampled = trainer._generate_single_turn(contexts, images=None, num_generations=1, **fields)[0]
            for episode, ids, completion, mask in zip(self.episodes, sampled, completions, masks):
                result = self.after_answer(episode["results"][turn]) if turn < len(episode["results"]) else []
                completion += ids + result
                mask += [1] * len(ids) + [0] * len(result)
        tokens, trained_tokens = sum(map(len, prompts + completions)), sum(map(sum, masks))
        self.step = {"generation_s": time.perf_counter() - self.begin, "tokens": tokens, "trained_tokens": trained_tokens}
        return {"prompt_ids": prompts, "completion_ids": completions, "logprobs": None, "env_mask": masks}

    def after_answer(self, message: dict[str, str]) -> list[int]:
        messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": "ANSWER"}, message]
        text = self.tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        return self.tokenizer.encode(text.partition("ANSWER")[2], add_special_tokens=False)


def train(path: str, dtype: str, shape: dict[str, Any], output: str) -> None:
    rank, steps = shape["lora_rank"], Steps(transformers.AutoTokenizer.from_pretrained(path))
    config = trl.GRPOConfig(
        output_dir=output,
        max_steps=STEPS_MAX,
        learning_rate=shape["learning_rate"],
        num_generations=shape["group_size"],
        per_device_train_batch_size=shape["micro_batch"],
        gradient_accumulation_steps=shape["groups"] * shape["group_size"] // shape["micro_batch"],
        max_completion_length=shape["new_tokens"],
        generation_kwargs={"min_new_tokens": shape["new_tokens"]},
        # Weights that are trained stay in f32, because bf16 would round most updates away. PEFT sees to that for adapters.
        model_init_kwargs={"dtype": "bfloat16" if rank and dtype == "bf16" else "float32"},
        bf16=dtype == "bf16",
        # Both defaults suit GPUs, and cost time on a CPU.
        activation_checkpointing=False,
        pad_to_multiple_of=None,
        use_cpu=True,
        logging_strategy="no",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    # The rows only count the steps. datasets 5.2 cannot compute the fingerprint of a table of pyarrow 27.
    table = datasets.table.InMemoryTable.from_pydict({"prompt": ["?"] * STEPS_MAX * shape["groups"]})
    trl.GRPOTrainer(
        model=path,
        args=config,
        reward_funcs=steps.rewards,
        rollout_func=steps.rollout,
        train_dataset=datasets.Dataset(table, fingerprint="steps"),
        processing_class=steps.tokenizer,
        peft_config=peft.LoraConfig(r=rank, lora_alpha=rank, target_modules="all-linear") if rank else None,
        callbacks=[steps],
    ).train()


if len(sys.argv) == 2:
    print("ready", file=answers)
    sys.stdin.readline()
    print(faster_dtype(sys.argv[1]), file=answers)
else:
    # The benchmark kills this process, so the directory must not need a cleanup. Nothing is written to it.
    train(sys.argv[1], sys.argv[2], json.loads(sys.argv[3]), tempfile.gettempdir())
