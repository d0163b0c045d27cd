"""One run of TRL's GRPOTrainer."""

import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import datasets
import torch
import transformers
import trl.trainer.utils

from accuracy import accuracy_of
from banking import Banking, correct
from run import BETAS, GROUP_SIZE, GROUPS_PER_STEP, MAX_TOKENS, Point, Settings

# Without a GPU, TRL would compute the logits of the prompt's tokens too. That module uses the function for no other choice.
trl.trainer.utils._use_triton = lambda _: True


def train(model: Path, banking: Banking, settings: Settings) -> list[Point]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    # With bf16, autocast computes with rounded copies of these weights, as Starling does.
    policy = transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    rewards: list[float] = []

    def reward(**arguments: Any) -> list[float]:
        rewards[:] = correct(**arguments)
        return list(rewards)

    def accuracy() -> float:
        with torch.autocast("cpu", torch.bfloat16, enabled=settings.dtype == "bf16"):
            return accuracy_of(banking.heldout, policy, tokenizer)

    points = [Point(0, 0, 0, accuracy=accuracy())]

    class Clock(transformers.TrainerCallback):
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            self.wall, self.cpu = time.perf_counter(), time.process_time()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            last = points[-1]
            point = Point(last.step + 1, last.wall_s + time.perf_counter() - self.wall, last.cpu_s + time.process_time() - self.cpu)
            point.reward = statistics.mean(rewards)
            point.accuracy = accuracy() if settings.is_evaluated(point.step) else None
            points.append(point)
            print(point, flush=True)

    # datasets 5.2 cannot compute the fingerprint of a table of pyarrow 27.
    table = datasets.table.InMemoryTable.from_pylist(banking.tasks(settings.seed, settings.steps * GROUPS_PER_STEP))
    with tempfile.TemporaryDirectory() as output:
        # TRL's defaults are Starling's for the rest: temperature 1, a mean over tokens, advantages that are scaled in each
        # group, clipping at 0.2, no KL penalty, no weight decay, and gradients of norm 1 at most.
        config = trl.GRPOConfig(
            output_dir=output,
            seed=settings.seed,
            max_steps=settings.steps,
            learning_rate=settings.learning_rate,
            lr_scheduler_type="constant",
            adam_beta1=BETAS[0],
            adam_beta2=BETAS[1],
            num_generations=GROUP_SIZE,
            per_device_train_batch_size=GROUP_SIZE,
            gradient_accumulation_steps=GROUPS_PER_STEP,
            max_completion_length=MAX_TOKENS,
            # Both defaults suit GPUs, and cost time on a CPU.
            activation_checkpointing=False,
            pad_to_multiple_of=None,
            bf16=settings.dtype == "bf16",
            use_cpu=True,
            logging_strategy="no",
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        )
        dataset = datasets.Dataset(table, fingerprint="tasks")
        trl.GRPOTrainer(policy, reward, config, train_dataset=dataset, processing_class=tokenizer, callbacks=[Clock()]).train()
    return points
