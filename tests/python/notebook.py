"""Notebooks in a real kernel: the example, a long job, and one whose curve W&B and MLflow receive. See scripts/acceptance.sh.

notebook.py FOLDER [NAME...] saves them in that folder.
"""

import os
import pathlib
import sys
import tempfile

import nbclient
import nbformat

CELLS = [
    """
import asyncio, pathlib, re
import mlflow, starling, wandb
from trl.rewards import get_soft_overlong_punishment, think_format_reward

assert asyncio.get_running_loop()
rows = [{"prompt": [{"role": "user", "content": f"{a}+{b}"}], "answer": str(a + b)} for a in range(21, 60) for b in (17, 28, 39)]

async def correct(completions, answer, **kwargs):
    return [float(c[0]["content"] == a) for c, a in zip(completions, answer)]

rewards = [correct, think_format_reward, get_soft_overlong_punishment(max_completion_len=8, soft_punish_cache=4)]
job = starling.train(
    model="starling-byte", tasks=rows[20:], heldout=rows[:20], reward=rewards, steps=5, groups_per_step=4,
    sampling={"max_tokens": 8}, data="node", node_options=["--threads", "1", "--no-port-mapping"],
)
""",
    """
curve = []
with wandb.init() as wandb_run, mlflow.start_run() as mlflow_run:
    for step in job:
        wandb.log(step.metrics, step=step.number)
        mlflow.log_metrics(step.metrics, step=step.number)
        curve.append(step.metrics["metrics/correct"])
assert len(curve) == 5 and step.metrics["metrics/think_format_reward"] == 0
assert (job.export("trained") / "model.safetensors").is_file()
print("curve", curve, job.evaluations)
""",
    """
history = mlflow.MlflowClient().get_metric_history(mlflow_run.info.run_id, "metrics/correct")
assert [point.value for point in sorted(history, key=lambda point: point.step)] == curve

# W&B has no reader for an offline run. Its log holds each value as JSON text, right behind the key.
(log,) = pathlib.Path("wandb").glob("offline-run-*/*.wandb")
logged = [float(value) for value in re.findall(rb"metrics/correct\\x82\\x01.([0-9.]+)", log.read_bytes(), re.DOTALL)]
assert logged[:5] == curve, logged
print("W&B and MLflow have the curve")
""",
]

LONG_JOB = """
import starling
rows = [{"prompt": [{"role": "user", "content": f"{a}+{b}"}], "answer": str(a + b)} for a in range(21, 60) for b in (17, 28, 39)]

def correct(completions, answer, **kwargs):
    return [float(c[0]["content"] == a) for c, a in zip(completions, answer)]

starling.train(
    model="starling-byte", tasks=rows[20:], heldout=rows[:20], reward=correct, steps=1000, groups_per_step=1, group_size=4,
    sampling={"max_tokens": 4}, trainer={"lora": {"rank": 2}}, evaluate={"at_start": True, "every": 100, "samples": 20},
    node_options=["--threads", "1", "--no-port-mapping"],
).wait()
"""


def of_cells(cells):
    return nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])


# Each with the last step that its one live output must show.
NOTEBOOKS = {
    "trackers": (of_cells(CELLS), 5),
    "example": (nbformat.read(pathlib.Path(__file__).parents[2] / "examples/python/first_gpu.ipynb", 4), 4),
    "long": (of_cells([LONG_JOB]), 1000),
}

for name in sys.argv[2:] or NOTEBOOKS:
    notebook, steps = NOTEBOOKS[name]
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(HOME=folder, WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", DO_NOT_TRACK="true")
        os.environ.update(MLFLOW_TRACKING_URI=f"file://{folder}/mlruns", MLFLOW_ALLOW_FILE_STORE="true", MLFLOW_DISABLE_TELEMETRY="true")
        nbclient.execute(notebook, cwd=folder, timeout=3600, kernel_name="python3")
    saved = pathlib.Path(sys.argv[1], f"{name}.ipynb")
    nbformat.write(notebook, saved)
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    print("".join(output.get("text", "") for output in outputs), f"{saved} has {saved.stat().st_size} bytes", sep="")
    (panel,) = [page for output in outputs if "<progress" in (page := output.get("data", {}).get("text/html", ""))]
    assert all(part in panel for part in (f"step {steps}/{steps}", "training reward", "held-out reward", "recent completion")), panel
    assert saved.stat().st_size < 1_000_000
