"""The peer of `starling bench size` and `gpu`: TRL's GRPOTrainer with LoRA of rank 16, and vLLM in the same process.

Arguments: the model's directory, bf16 or f32, the tokens of the prompt, those of a completion, and the number of steps. It
prints `ready`, and answers each line with the JSON of one step on two completions. Without a GPU, transformers samples.
A further argument may be JSON with the conversations of all steps, the size of a group, and the samples of a backward pass.
"""

import json
import os
import sys
import tempfile
import time
from typing import Any

# The libraries print on standard output too.
answers = os.fdopen(os.dup(1), "w", buffering=1)
os.dup2(2, 1)
os.environ.update(HF_HUB_OFFLINE="1", VLLM_NO_USAGE_STATS="1", VLLM_HOST_IP="127.0.0.1", DO_NOT_TRACK="1", USE_HUB_KERNELS="0")
os.environ.update(VLLM_USE_FLASHINFER_SAMPLER="0", PATH=os.path.dirname(sys.executable) + os.pathsep + os.environ.get("PATH", ""))

import torch  # noqa: E402
from datasets import Dataset, table  # noqa: E402
from peft import LoraConfig  # noqa: E402
from transformers import AutoTokenizer, TrainerCallback  # noqa: E402
from trl import GRPOConfig, GRPOTrainer  # noqa: E402

model, dtype = sys.argv[1:3]
prompt_tokens, sampled_tokens, steps = map(int, sys.argv[3:6])
has_gpu = torch.cuda.is_available()
step = {"tokens": 0.0, "completions_s": 0.0}


def now() -> float:
    if has_gpu:
        torch.cuda.synchronize()
    return time.perf_counter()


def time_completions(sampler: Any, method: str) -> None:
    generate = getattr(sampler, method)

    def timed(*args: Any, **kwargs: Any) -> Any:
        begin = now()
        result = generate(*args, **kwargs)
        step["completions_s"] = now() - begin
        return result

    setattr(sampler, method, timed)


class Steps(TrainerCallback):
    def on_train_begin(self, *_: Any, **__: Any) -> None:
        print("ready", file=answers)

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        sys.stdin.readline()
        self.begin = now()

    def on_step_end(self, *_: Any, **__: Any) -> None:
        print(json.dumps({**step, "rest_s": now() - self.begin - step["completions_s"]}), file=answers)


def rewards(prompts: list[Any], completion_ids: list[list[int]], **_: Any) -> list[float]:
    encoded = tokenizer(prompts) if isinstance(prompts[0], str) else tokenizer.apply_chat_template(prompts, add_generation_prompt=True)
    step["tokens"] = sum(map(len, [*encoded["input_ids"], *completion_ids]))
    return [float(number % 2) for number in range(len(prompts))]


def prompt(number: int) -> str:
    text = "".join(chr(32 + (number + 7 * i) % 95) for i in range(8 * prompt_tokens))
    return tokenizer.decode(tokenizer(text)["input_ids"][:prompt_tokens])


tokenizer = AutoTokenizer.from_pretrained(model)
groups = json.loads(sys.argv[6]) if sys.argv[6:] else {"size": 2, "micro_batch": 1, "prompts": [prompt(number) for number in range(steps)]}
with tempfile.TemporaryDirectory() as output:
    config = GRPOConfig(
        output_dir=output,
        max_steps=steps,
        learning_rate=1e-4,
        num_generations=groups["size"],
        per_device_train_batch_size=groups["micro_batch"],
        gradient_accumulation_steps=len(groups["prompts"]) // steps * groups["size"] // groups["micro_batch"],
        shuffle_dataset=False,
        gradient_checkpointing=True,
        max_completion_length=sampled_tokens,
        model_init_kwargs={"dtype": {"bf16": "bfloat16", "f32": "float32"}[dtype]},
        bf16=dtype == "bf16",
        use_cpu=not has_gpu,
        use_vllm=has_gpu,
        vllm_mode="colocate",
        vllm_max_model_length=prompt_tokens + sampled_tokens + 16,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = GRPOTrainer(
        model=model,
        args=config,
        reward_funcs=rewards,
        # datasets 5.2 cannot compute the fingerprint of a table of pyarrow 27.
        train_dataset=Dataset(table.InMemoryTable.from_pydict({"prompt": groups["prompts"]}), fingerprint="prompts"),
        processing_class=tokenizer,
        peft_config=LoraConfig(r=16, lora_alpha=16, target_modules="all-linear"),
        callbacks=[Steps()],
    )
    # With vLLM, the trainer's own method also sends it the weights.
    if has_gpu:
        time_completions(trainer.vllm_generation, "generate")
    else:
        time_completions(trainer, "_generate_single_turn")
    trainer.train()
