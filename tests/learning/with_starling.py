"""One run of a Starling job, whose versions are scored afterwards in the same way as TRL's."""

import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import psutil
import starling
import torch
import transformers

from accuracy import accuracy_of
from banking import Banking, correct
from run import BETAS, GROUP_SIZE, GROUPS_PER_STEP, MAX_TOKENS, Point, Settings


def train(model: Path, banking: Banking, settings: Settings, **keys: int) -> list[Point]:
    """`keys` are further keys of the job."""
    with tempfile.TemporaryDirectory() as folder:
        data, export = Path(folder) / "node", Path(folder) / "export"
        with (Path(folder) / "node.log").open("w") as log:
            node = psutil.Popen(["starling", "--data", data, "node", "run", "--http", "127.0.0.1:0"], stderr=log)
        try:
            while subprocess.run(["starling", "--data", data, "status"], capture_output=True).returncode:
                if node.poll() is not None:
                    raise RuntimeError(f"the node did not start:\n{Path(log.name).read_text()}")
                time.sleep(0.1)
            job = starling.train(
                model=model,
                tasks=banking.tasks(settings.seed, settings.steps * GROUPS_PER_STEP),
                reward=correct,
                data=data,
                seed=settings.seed,
                steps=settings.steps,
                groups_per_step=GROUPS_PER_STEP,
                group_size=GROUP_SIZE,
                sampling={"max_tokens": MAX_TOKENS},
                trainer={"learning_rate": settings.learning_rate, "betas": list(BETAS), "dtype": settings.dtype},
                **keys,
            )

            def cpu_s() -> float:
                """Of the node, and of this process, which runs the episodes."""
                return sum(node.cpu_times()[:2]) + sum(os.times()[:2])

            points, wall, cpu = [Point(0, 0, 0)], time.perf_counter(), cpu_s()
            for step in job:
                points.append(Point(step.number, time.perf_counter() - wall, cpu_s() - cpu, step.reward))
                print(points[-1], flush=True)
                if settings.is_evaluated(step.number):
                    job.pin(f"step-{step.number}", step.version)
            tokenizer = transformers.AutoTokenizer.from_pretrained(model)
            for point in filter(lambda point: settings.is_evaluated(point.step), points):
                path = job.export(export / str(point.step), version=f"step-{point.step}") if point.step else model
                policy = transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
                with torch.autocast("cpu", torch.bfloat16, enabled=settings.dtype == "bf16"):
                    point.accuracy = accuracy_of(banking.heldout, policy, tokenizer)
                shutil.rmtree(export, ignore_errors=True)
            return points
        finally:
            node.terminate()
            node.wait()
