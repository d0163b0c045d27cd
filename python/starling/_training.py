"""The package's functions: previewing and submitting a job, attaching to one of the mesh, and copying and dropping models."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ._agent import Environment
from ._errors import EpisodeError, Error, notify
from ._formulas import with_formulas
from ._hardware import describe, install_engines, tell_fit
from ._job import Job, how_to_go_on, listed_jobs
from ._job_file import JobFiles, TaskSet, as_json, model_table, teacher_table
from ._loop import ARGUMENTS, TOOLS_NEED_REWARD, Loop
from ._metrics import Evaluation, Step
from ._node import Node
from ._rewards import RewardFunction
from ._solver import Agent
from ._tool_use import EMPTY_PROMPT, EnvironmentFactory, Tools
from .settings import Formula, JobSettings, Model, PreviewSettings, Source, TeacherSettings, TranscriptsSettings, Unpack

__all__ = ["EpisodeError", "Error", "Evaluation", "Job", "Preview", "Step", "TaskSet"]
__all__ += ["attach", "copy_model", "drop_model", "install_engines", "preview", "resume", "train"]

# A node that has just started needs a moment to hear of the mesh's jobs.
_JOB_KNOWN_WITHIN_S = 10
TOOL_ARGUMENTS = ("tools", "environment_factory", "max_tool_calling_iterations", "tool_timeout")
# The arguments of `train` and `attach` that say how this process runs episodes.
SOLVER_ARGUMENTS = ARGUMENTS


class _Remembered:
    def __repr__(self) -> str:
        return "REMEMBERED"


# The default of `attach` for a value that the job has from `train`. `None` would be a deliberate change.
REMEMBERED: Any = _Remembered()


def train(
    *,
    model: Model,
    steps: int,
    tasks: Source | Sequence[TaskSet] | None = None,
    heldout: Source | None = None,
    transcripts: Source | TranscriptsSettings | None = None,
    teacher: Model | TeacherSettings | None = None,
    reward: RewardFunction | Sequence[RewardFunction] | None = None,
    reward_weights: Sequence[float] | None = None,
    agent: Agent | None = None,
    environment: Callable[[], Environment] | None = None,
    tools: Tools | None = None,
    environment_factory: EnvironmentFactory | None = None,
    max_tool_calling_iterations: int | None = None,
    tool_timeout: float | None = None,
    chat_template_kwargs: Mapping[str, Any] | None = None,
    generation_kwargs: Mapping[str, Any] | None = None,
    min_p: float | None = None,
    repetition_penalty: float | None = None,
    loss: Formula | None = None,
    advantage: Formula | None = None,
    concurrency: int | None = None,
    episode_timeout: float | None = None,
    max_error_rate: float = 0,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
    **keys: Unpack[JobSettings],
) -> Job:
    """Submits a job and returns it. Its episodes run in this process while you iterate over it or call its `wait`.

    Args:
        model: A name on the Hugging Face Hub or in the mesh, a directory, a GGUF file, or a job file's `model` as a dict.
        steps: The number of training steps; 0 only evaluates.
        tasks: Rows as dicts, a dataset's name on the Hub, another source that a job file accepts, or a list of `TaskSet`.
        heldout: Tasks that are evaluated before the first and after the last step, unless `evaluate` says otherwise.
        transcripts: Conversations for supervised training, or a job file's `transcripts` as a dict. With `tasks` they are
            a warm start. Without `tasks` the job is supervised, and `steps` and `heldout` apply to the transcripts.
        teacher: The model to distil, or a job file's `teacher` as a dict. Without `reward`, `agent` or `environment`,
            the model learns from the teacher only.
        reward: One or several reward functions as TRL calls them, for tasks with a column `prompt`.
        reward_weights: The weight of each reward function.
        agent: In place of `reward`, a function or coroutine function that takes an `Episode` and returns its reward.
        environment: In place of `agent`, a class or function that makes an `Environment` for each episode.
        tools: Functions that the model may call before `reward` scores the conversation, as in TRL.
        environment_factory: A class whose public methods are tools, or a dict of such classes, as in TRL. Its `reset` may
            give the prompt in place of `tasks`, and its `get_reward` may take the place of `reward`.
        max_tool_calling_iterations: The most turns of an episode whose tool calls are run.
        tool_timeout: The seconds after which a tool call is abandoned. With it, ordinary functions run on concurrent threads.
        chat_template_kwargs: Variables of the chat template, such as `{"enable_thinking": False}`, for all prompts and transcripts.
        generation_kwargs: Further fields of each request, such as `stop`, `reasoning_effort` or `response_format`.
        min_p: The least probability of a sampled token, as a share of that of the likeliest one.
        repetition_penalty: Above 1, tokens that the prompt or the completion already has become less likely.
        loss: A function that computes the loss of each token from arguments such as `logp`, `old_logp` and `advantage`.
            It is called once, to record a formula. The formula's lines as a dict work too.
        advantage: The same for the advantage of each episode of a group, from `reward`, `length`, `truncated` and `metric`.
        concurrency: The most completions, and the most calls of your functions, that run at once. By default a whole step is
            sampled at once, and 32 agents, environments or calls run at once.
        episode_timeout: The seconds after which an episode fails, not counting its waits for the model.
            With it, ordinary reward functions and tools do not run on the main thread.
        max_error_rate: The share of recent episodes, such as 0.05, that may fail before `EpisodeError` is raised.
        data: The node's data directory. The default is `STARLING_DATA`, or else `~/.starling`.
        node_options: Options of `starling node run`, used if no node runs on `data`.
        keys: The job's other settings, such as `group_size=4` or `trainer={"lora": {"rank": 16}}`.
    """
    loop = Loop(**_loop_arguments(locals()))
    if "script" in keys:
        raise TypeError("script: expected none, as `train` writes this key of the job from its other arguments")
    tool_use = loop.tool_use()
    if tasks is None and callable(environment_factory):
        tasks = [{"prompt": EMPTY_PROMPT}]
    has_reward = loop.has_agent or reward not in (None, [], ()) or bool(tool_use and tool_use.rewarding_classes())
    if tool_use and tasks is None:
        raise TypeError("with `tools` or several environments, expected `tasks`, got none")
    if tool_use and not has_reward and teacher is None:
        raise TypeError(TOOLS_NEED_REWARD)
    if tasks is None and (transcripts is None or has_reward):
        raise TypeError("expected `tasks`, or `transcripts` without a reward, an agent or an environment")
    if tasks is not None and not has_reward and teacher is None:
        raise TypeError("expected `reward`, `agent`, `environment` or `teacher`, got none of them")
    if tasks is not None and not has_reward:
        loop = dataclasses.replace(loop, reward=[])
    solver = None if tasks is None else loop.solver(tool_use)
    table = model_table(model)
    settings = {"steps": steps, "teacher": None if teacher is None else teacher_table(teacher, has_reward), **keys}
    settings.update(loss=loss, advantage=advantage)
    needs_prompt = not loop.has_agent and environment_factory is None
    checked: dict[str, Any] = {}

    def tell_check(check: dict[str, Any]) -> None:
        checked.update(check)
        tell_fit(check["fit"], {"model": model, "trainer": keys.get("trainer"), "node_options": node_options})
        for warning in check.get("warnings", ()):
            notify(warning)

    with _job_files(table, tasks, heldout, transcripts, settings, loop, needs_prompt) as files:
        node = Node(data, node_options)
        _make_way(node, table)
        describe(node)
        report = _run_on_job(node, ["submit", "--show-check"], files, needs_prompt, tell_check)
    told = [*checked.get("warnings", ())]
    if checked["fit"]["verdict"] == "too_large" and not checked["fit"]["other_servers"]:
        told.append(report.get("capacity_warning"))
    for remark in [*report.get("notes", ()), *report.get("warnings", ())]:
        if remark not in told:
            notify(remark)
    if "path" in table and not report["created"] and "resumes" not in report:
        notify(f"the mesh already has {report['model']}, so the job continues from its weights there")
    return Job(node, report["job"], solver, loop.policy())


def _loop_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {name: arguments[name] for name in ARGUMENTS if arguments.get(name, REMEMBERED) is not REMEMBERED}


def _make_way(node: Node, table: Mapping[str, Any]) -> None:
    """The new job would be queued behind one whose episodes nobody may be running, as after a Ctrl-C."""
    model, open_jobs = table.get("name"), [job for job in listed_jobs(node) if job["end"] is None]
    unfinished = [job for job in open_jobs if job["model"] == model]
    if kept := [job for job in unfinished if not _is_replaceable(job)]:
        job = next((job for job in unfinished if job.get("warm_start") == kept[0]["job"]), kept[0])
        raise Error(f"model: job {job['name']} on {model} is not over. {how_to_go_on(node, job)}")
    # Quantizing is one of the corrections, and gives the model another name.
    unquantized = [job for job in open_jobs if f"{job['model']}-{table.get('quantize')}" == model]
    if all(map(_is_replaceable, unquantized)):
        unfinished += unquantized
    warm_starts = {job.get("warm_start") for job in unfinished}
    for job in unfinished:
        if job["job"] not in warm_starts:
            node.command("job", "stop", job["job"])
            notify(f"this job replaces job {job['job'][:8]}, which no server could start")


def _is_replaceable(job: Mapping[str, Any]) -> bool:
    """A job from a job file may be meant to wait for a larger server."""
    return bool(job.get("shortage") and job.get("script"))


@dataclasses.dataclass(frozen=True, repr=False)
class Preview:
    """Prints as `starling job preview` does. `sets` has the same as data, with the token ids."""

    sets: list[dict[str, Any]]
    text: str

    def __repr__(self) -> str:
        return self.text


def preview(
    *,
    model: Model,
    tasks: Source | Sequence[TaskSet] | None = None,
    heldout: Source | None = None,
    transcripts: Source | TranscriptsSettings | None = None,
    rows: int = 3,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
    **keys: Unpack[PreviewSettings],
) -> Preview:
    """Returns the first `rows` of each set as the model will see them, the lengths of all, and the unused columns.

    It takes the arguments of `train`, submits nothing and loads no weights. It calls an environment's `reset` for each row that it shows.
    """
    factory = keys.get("environment_factory")
    loop = Loop(**_loop_arguments(keys))
    tool_use = loop.tool_use()
    if tasks is None and callable(factory):
        tasks = [{"prompt": EMPTY_PROMPT}]
    if tasks is None and transcripts is None:
        raise TypeError("expected `tasks` or `transcripts`, got neither")
    of_file = {key: value for key, value in keys.items() if key not in ("teacher", *SOLVER_ARGUMENTS)}
    needs_prompt = bool(keys.get("reward")) and factory is None
    with _job_files(model_table(model), tasks, heldout, transcripts, {"steps": 1, **of_file}, loop, needs_prompt) as files:
        command = ["preview", f"--rows={rows}"]
        if tool_use:
            schemas = files.job.with_name("tool-schemas.json")
            schemas.write_text(json.dumps(tool_use.schemas))
            command.append(f"--tools={schemas}")
        failure = None
        if tool_use and tool_use.has_environments:
            try:
                files.replace_prompts(max(rows, 0), tool_use.prompt_after_reset)
            except Exception as error:  # Released scripts may preview before their environments can run.
                failure = f"{type(error).__name__}: {error}"
        shown = _run_on_job(Node(data, node_options), command, files, needs_prompt)
    paragraphs = [shown["text"]]
    if isinstance(factory, Mapping):
        paragraphs.append("These prompts have the tools of all environments, whereas an episode gets only those of its own.")
    if failure:
        paragraphs.append(f"Prompts are shown without the text of `reset`, which failed with {failure}")
    elif factory is not None and files.has_external_tasks:
        paragraphs.append("`reset` was not called for the tasks that the node reads itself. To see its text, pass some as a list of dicts.")
    elif factory is not None:
        paragraphs.append("`reset` was called only for the rows that are shown, so the other rows count as shorter than they will be.")
    return Preview(shown["sets"], "\n\n".join(paragraphs))


def attach(
    job: str | Job,
    *,
    reward: RewardFunction | Sequence[RewardFunction] | None = None,
    reward_weights: Sequence[float] | None = REMEMBERED,
    agent: Agent | None = None,
    environment: Callable[[], Environment] | None = None,
    tools: Tools | None = None,
    environment_factory: EnvironmentFactory | None = None,
    max_tool_calling_iterations: int | None = REMEMBERED,
    tool_timeout: float | None = REMEMBERED,
    chat_template_kwargs: Mapping[str, Any] | None = REMEMBERED,
    generation_kwargs: Mapping[str, Any] | None = REMEMBERED,
    min_p: float | None = REMEMBERED,
    repetition_penalty: float | None = REMEMBERED,
    concurrency: int | None = REMEMBERED,
    episode_timeout: float | None = REMEMBERED,
    max_error_rate: float = REMEMBERED,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
) -> Job:
    """Returns the newest job with this name, id or id prefix. The other arguments mean what they mean in `train`.

    The job remembers the plain values that `train` got, but you must pass its functions again; a warning names any that is missing.
    Without functions, iterating only watches the episodes of other clients. `reward=[]` samples completions for a job that
    learns from its teacher only.
    """
    given = _loop_arguments(locals())
    loop = Loop(**given)
    if isinstance(job, Job):
        data, job = data or job._node.data, job.id
    node = Node(data, node_options)
    deadline = time.monotonic() + _JOB_KNOWN_WITHIN_S
    while True:
        jobs = listed_jobs(node)
        named = [entry for entry in jobs if entry["name"] == job]
        found = named[-1:] or [entry for entry in jobs if entry["job"].startswith(job)]
        if len(found) == 1:
            if script := found[0].get("script"):
                loop = loop.resuming(script, set(given))
            solver = loop.solver(loop.tool_use())
            if solver is not None and found[0]["end"] is None:
                describe(node)
            return Job(node, found[0]["job"], solver, loop.policy())
        if found or time.monotonic() > deadline:
            known = ", ".join(f"{entry['name']} ({entry['job'][:8]})" for entry in jobs[-10:]) or "none"
            raise Error(f"job: expected the name or id of one job on {node.data}, got {job!r}; the newest jobs are: {known}")
        time.sleep(0.2)


def resume(
    job: str | Job,
    *,
    steps: int | None = None,
    fork: str | None = None,
    version: int | str | None = None,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
    **keys: Any,
) -> Job:
    """Submits a job that goes on with the tasks, settings, adapters and optimizer state of `job`, and returns it.

    Args:
        job: A job, or its name, id or id prefix. Without `fork`, it is stopped if it still runs.
        steps: The number of further steps. The default is the rest of the job's steps.
        fork: The name of a new model that trains in place of the job's own.
        version: With `fork`, an earlier version to go back to: a number, a pin's name, `"best"` or `"peak"`.
        keys: The job's functions, such as `reward`, as for `attach`, and the settings that change, as for `train`.
    """
    of_loop = _loop_arguments(keys)
    # A mistake in these arguments must not stop the running job.
    loop = Loop(**of_loop)
    changes = with_formulas({key: value for key, value in keys.items() if key not in ARGUMENTS and value is not None})
    options = [f"--set={key}={as_json(value, key)}" for key, value in changes.items()]
    options += [f"--{name}={value}" for name, value in {"steps": steps, "fork": fork, "from": version}.items() if value is not None]
    earlier = attach(job, data=data, node_options=node_options)
    if (script := earlier._entry().get("script")) and loop.table()["functions"]:
        # The new job remembers what this call changes.
        options.append(f"--set=script={as_json(loop.resuming(script, set(of_loop)).table(), 'script')}")
    report = earlier._node.command("job", "resume", earlier.id, *options)
    for remark in [*report.get("notes", ()), *report.get("warnings", ())]:
        notify(remark)
    return attach(report["job"], data=earlier._node.data, **of_loop)


def copy_model(model: str, name: str, *, data: str | os.PathLike[str] | None = None, node_options: Sequence[str] = ()) -> str:
    """Creates the model `name` from `model`, which may name a version as in `"solver@best"`, and returns `name`."""
    Node(data, node_options).command("model", "copy", "--", model, name)
    return name


def drop_model(name: str, *, data: str | os.PathLike[str] | None = None, node_options: Sequence[str] = ()) -> None:
    """Stops the model's jobs and deletes its weights, pinned ones too. Its name cannot be used again."""
    Node(data, node_options).command("model", "drop", "--", name)


@contextlib.contextmanager
def _job_files(
    model: dict[str, Any],
    tasks: Source | Sequence[TaskSet] | None,
    heldout: Source | None,
    transcripts: Source | TranscriptsSettings | None,
    settings: dict[str, Any],
    loop: Loop,
    needs_prompt: bool,
) -> Iterator[JobFiles]:
    """Writes the job and its rows to temporary files."""
    with tempfile.TemporaryDirectory(prefix="starling-") as folder:
        files = JobFiles(Path(folder))
        job = {"name": model.get("name"), "model": model, **with_formulas(settings), "script": loop.table()}
        if transcripts is not None:
            job["transcripts"] = files.transcripts_table(transcripts, heldout if tasks is None else None)
        if tasks is not None:
            job["tasks"] = files.task_tables(tasks, heldout, needs_prompt)
        files.write(job)
        yield files


def _run_on_job(
    node: Node, subcommand: list[str], files: JobFiles, needs_prompt: bool, on_check: Callable[[Any], None] | None = None
) -> Any:
    checks = ["--check-prompts"] if needs_prompt else []
    return node.command("job", *subcommand, str(files.job), *checks, explain=files.explain, on_check=on_check)
