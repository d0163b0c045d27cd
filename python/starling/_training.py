"""The package's functions: previewing, submitting, resuming, evaluating and listing jobs, and copying and dropping models."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import json
import os
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from ._agent import Environment
from ._errors import EpisodeError, Error, notify
from ._formulas import with_formulas
from ._hardware import describe, install_engines, tell_fit
from ._job import Job, entry_named, listed_jobs
from ._job_file import JobFiles, TaskSet, as_json, model_table, teacher_table
from ._loop import ARGUMENTS, TOOLS_NEED_REWARD, Loop
from ._metrics import Evaluation, Step
from ._node import Node
from ._ownership import abandoned
from ._rewards import RewardFunction
from ._solver import Agent, Solver
from ._tool_use import EMPTY_PROMPT, EnvironmentFactory, Tools
from .settings import EvaluationSettings, Formula, JobSettings, Model, PreviewSettings, Source, TeacherSettings, TranscriptsSettings, Unpack

__all__ = ["EpisodeError", "Error", "Evaluation", "Job", "Preview", "Step", "TaskSet"]
__all__ += ["attach", "copy_model", "drop_model", "evaluate", "install_engines", "jobs", "preview", "resume", "train"]

_SOURCES = ("model", "tasks", "heldout", "transcripts", "teacher")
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
    steps: int | None = None,
    tasks: Source | Sequence[TaskSet] | None = None,
    heldout: Source | None = None,
    transcripts: Source | TranscriptsSettings | None = None,
    teacher: Model | TeacherSettings | Literal[False] | None = None,
    reward: RewardFunction | Sequence[RewardFunction] | None = None,
    reward_weights: Sequence[float] | None = None,
    batch_rewards: bool = False,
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
    change_functions: bool = False,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
    **keys: Unpack[JobSettings],
) -> Job:
    """Submits a job and returns it. Its episodes run in this process while you iterate over it or call its `wait`.

    Args:
        model: The weights from which the job starts: a name on the Hugging Face Hub, a directory, a GGUF file, a model of the mesh,
            a job's version such as `"sums@best"`, or a job file's `model` as a dict. If that model is busy, the job trains a copy.
        steps: The number of training steps; 0 only evaluates. Only a job on `"feedback"` may leave it out.
        tasks: Rows as dicts, a dataset's name on the Hub, another source that a job file accepts, or a list of `TaskSet`.
            `"feedback"` trains on the rated calls of the model in `serve`; `reward` or `agent` then scores only `heldout`.
        heldout: Tasks that are evaluated before the first and after the last step, unless `evaluate` says otherwise.
        transcripts: Conversations for supervised training, or a job file's `transcripts` as a dict. With `tasks` they are
            a warm start. Without `tasks` the job is supervised, and `steps` and `heldout` apply to the transcripts.
        teacher: The model to distil, or a job file's `teacher` as a dict. Without `reward`, `agent` or `environment`,
            the model learns from the teacher only.
        reward: One or several reward functions as TRL calls them, for tasks with a column `prompt`.
        reward_weights: The weight of each reward function.
        batch_rewards: Gives each reward function all waiting groups in one call, in place of one group. The job does not remember it.
        agent: In place of `reward`, a function or coroutine function that takes an `Episode` and returns its reward.
        environment: In place of `agent`, a class or function that makes an `Environment` for each episode. It needs no `tasks`.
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
        change_functions: With `resume=True`, confirms that the functions may be others than the job's.
        data: The node's data directory. The default is `STARLING_DATA`, or else `~/.starling`.
        node_options: Options of `starling node run`, used if no node runs on `data`.
        keys: The job's other settings, such as `group_size=4` or `trainer={"lora": {"rank": 16}}`.
    """
    return submit({name: value for name, value in locals().items() if name != "keys"} | keys)


def submit(arguments: Mapping[str, Any], *options: str) -> Job:
    """Submits a job with the `arguments` of `train` and further `options` of `job submit`."""
    given = {name: value for name, value in arguments.items() if value is not None}
    of_loop = _loop_arguments({name: value for name, value in given.items() if name != "max_error_rate" or value})
    loop, resumes = Loop(**of_loop), bool(given.get("resume"))
    model, tasks, heldout, transcripts, teacher = (given.pop(name, None) for name in _SOURCES)
    data, node_options = given.pop("data", None), given.pop("node_options", ())
    options += ("--beside", *(["--change-functions"] if given.pop("change_functions", False) else []))
    if "script" in given:
        raise TypeError("script: expected none, as `train` writes this key of the job from its other arguments")
    is_feedback = _is_feedback(tasks)
    if given.setdefault("steps", None) is None and not is_feedback:
        raise TypeError("steps: expected the number of training steps, got none")
    inherits = resumes or (given["steps"] == 0 and "--own-settings" not in options)
    if tasks is None and given["steps"] == 0 and transcripts is None:
        tasks, heldout = heldout, None
    elif tasks is None and callable(loop.environment_factory) and not inherits:
        tasks = [{"prompt": EMPTY_PROMPT}]
    elif tasks is None and transcripts is None and loop.environment is not None and not inherits:
        # Each group has its own seed, from which the environment makes its level.
        tasks = [{"id": "level"}]
    tool_use = loop.tool_use()
    has_reward = loop.has_agent or loop.reward not in (None, [], ()) or bool(tool_use and tool_use.rewarding_classes())
    if tasks is None and transcripts is None and heldout is not None:
        raise TypeError("heldout: expected `tasks` or `transcripts` beside it, got neither")
    if is_feedback and has_reward != (heldout is not None):
        raise TypeError('with `tasks="feedback"`, expected both or neither of `heldout` and a `reward` or `agent` that scores it')
    if not (is_feedback or (inherits and tasks is None and transcripts is None)):
        _check_sources(tasks, transcripts, teacher or (True if resumes else None), tool_use is not None, has_reward)
    if tasks is not None and not has_reward and not is_feedback:
        loop = dataclasses.replace(loop, reward=[])
    solver = loop.solver(tool_use)
    table = model_table(model)
    settings = {name: value for name, value in given.items() if name not in ARGUMENTS}
    settings["teacher"] = None if teacher is None else teacher_table(teacher, has_reward)
    needs_prompt = not loop.has_agent and loop.environment_factory is None
    checked: dict[str, Any] = {}

    def tell_check(check: dict[str, Any]) -> None:
        checked.update(check)
        describe(node, check["torch"])
        tell_fit(check["fit"], {"model": model, "trainer": given.get("trainer"), "node_options": node_options})
        for warning in check.get("warnings", ()):
            notify(warning)

    script = loop.changes(of_loop) if inherits else loop.table()
    with _job_files(table, tasks, heldout, transcripts, {**settings, "script": script}, needs_prompt) as files:
        node = Node(data, node_options)
        options += _make_way(node, table)
        report = _run_on_job(node, ["submit", "--show-check", *options], files, needs_prompt, tell_check)
    told = [*checked.get("warnings", ())]
    if checked["fit"]["verdict"] == "too_large" and not checked["fit"]["other_servers"]:
        told.append(report.get("capacity_warning"))
    return _submitted(node, report, loop, solver, told, inherits=inherits)


def _is_feedback(tasks: object) -> bool:
    """Arrays and data frames compare element by element."""
    return isinstance(tasks, str) and tasks == "feedback"


def _check_sources(tasks: object, transcripts: object, teacher: object, has_tools: bool, has_reward: bool) -> None:
    if has_tools and tasks is None:
        raise TypeError("with `tools` or several environments, expected `tasks`, got none")
    if has_tools and not has_reward and teacher is None:
        raise TypeError(TOOLS_NEED_REWARD)
    if tasks is None and (transcripts is None or has_reward):
        raise TypeError("expected `tasks`, or `transcripts` without a reward, an agent or an environment")
    if tasks is not None and not has_reward and teacher is None:
        raise TypeError("expected `reward`, `agent`, `environment` or `teacher`, got none of them")


def _submitted(
    node: Node, report: Mapping[str, Any], loop: Loop, solver: Solver | None, told: Collection[str] = (), *, inherits: bool
) -> Job:
    """The job that this process has just submitted. If it `inherits` values, the node has merged them with those of `loop`."""
    for remark in [*report.get("notes", ()), *report.get("warnings", ())]:
        if remark not in told:
            notify(remark)
    entry = entry_named(node, report["submission"], report["model"])
    if inherits and (remembered := loop.resuming(entry["script"], ())) != loop:
        loop, solver = remembered, remembered.solver(remembered.tool_use())
    job = Job(node, entry, solver, loop.policy())
    job._ownership.take(has_submitted=True)
    job._number = job._steps.skipped = report.get("resumes", {}).get("steps", 0)
    return job


def _loop_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {name: arguments[name] for name in ARGUMENTS if arguments.get(name, REMEMBERED) is not REMEMBERED}


def _make_way(node: Node, table: Mapping[str, Any]) -> tuple[str, ...]:
    """Stops the scripts' jobs on this model that no server can start, and returns the options that name the abandoned jobs."""
    listed, model = listed_jobs(node), table.get("name")
    for job in listed:
        # Quantizing is one of the corrections, and gives the model another name. A job file's job may wait for a larger server.
        is_same_model = model in (job["model"], f"{job['model']}-{table.get('quantize')}")
        if job["end"] is None and job.get("shortage") and job["script"] and is_same_model:
            node.command("job", "stop", job["job"])
            notify(f"this job replaces job {job['job'][:8]}, which no server could start")
    ended = {submission for job in listed for submission in job["submissions"][: None if job["end"] else -1]}
    return tuple(f"--abandoned={submission}" for submission in abandoned(node.data, ended))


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
    settings = {"steps": 1, **of_file, "script": loop.table()}
    with _job_files(model_table(model), tasks, heldout, transcripts, settings, needs_prompt) as files:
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
    batch_rewards: bool = False,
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
    change_functions: bool = False,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
) -> Job:
    """Returns the newest job with this name, id or id prefix. The other arguments mean what they mean in `train`.

    The job remembers the plain values that `train` got, but you must pass its functions again. Others are refused, unless you
    pass `change_functions=True`.
    Without functions, iterating only watches the episodes of other clients. `reward=[]` samples completions for a job that
    learns from its teacher only.
    """
    given = _loop_arguments(locals())
    loop = Loop(**given)
    if isinstance(job, Job):
        data, job = data or job._node.data, job.id
    node = Node(data, node_options)
    entry = entry_named(node, job)
    if entry["script"]:
        if not change_functions:
            loop.check_functions(entry["name"], entry["script"])
        loop = loop.resuming(entry["script"], given)
    solver = loop.solver(loop.tool_use())
    attached = Job(node, entry, solver, loop.policy())
    if solver is not None and entry["end"] is None:
        describe(node)
        attached._ownership.take()
    return attached


def jobs(*, data: str | os.PathLike[str] | None = None, node_options: Sequence[str] = ()) -> list[Job]:
    """Returns the mesh's jobs, the oldest first. Evaluations are left out. To run a job's episodes, pass it to `attach` or `resume`."""
    node = Node(data, node_options)
    return [Job(node, entry) for entry in listed_jobs(node) if entry["of"] > 0]


def evaluate(
    model: Model | Job,
    *,
    version: int | str | None = None,
    tasks: Source | Sequence[TaskSet] | None = None,
    samples: int | None = None,
    greedy: int | None = None,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
    **keys: Unpack[EvaluationSettings],
) -> Evaluation:
    """Scores a version under the settings that trained it. This changes neither its job nor what its model serves.

    Args:
        model: A job, or what `train` takes, such as `"sums@best"`.
        version: A step's number, `"best"`, `"peak"` or a pin's name. The default is the newest.
        tasks: The default is the job's held-out tasks.
        samples: The number of sampled episodes. Without this and `greedy`, both are as in the job.
        greedy: The number of episodes at temperature 0.
        keys: The functions, such as `reward`, and the settings that differ from the job's, as for `train`.
    """
    if isinstance(model, Job):
        data, model = data or model._node.data, {"name": model.id, "from": "mesh"}
    table = {**model_table(model), **({} if version is None else {"version": version})}
    sizes = {name: size for name, size in {"samples": samples, "greedy": greedy}.items() if size is not None}
    settings = {**(keys.get("evaluate") or {}), **sizes}
    arguments = {"name": "evaluation", **keys, "model": table, "steps": 0, "tasks": tasks, "evaluate": settings}
    job = submit({**arguments, "data": data, "node_options": node_options})
    try:
        entry = job._entry(evaluations=False)
        if job._solver is None and entry["group_size"] is not None:
            raise TypeError("expected `reward`, `agent` or `environment`, got none; `starling job evaluate` uses the clients' agents")
        scores = job.wait().evaluations
    finally:
        # Nobody else waits for the scores.
        job.stop()
    if not scores:
        raise Error(f"the evaluation {job.id[:8]} was stopped before its end")
    return scores[0]


def resume(
    job: str | Job,
    *,
    steps: int | None = None,
    fork: str | None = None,
    version: int | str | None = None,
    change_functions: bool = False,
    data: str | os.PathLike[str] | None = None,
    node_options: Sequence[str] = (),
    **keys: Any,
) -> Job:
    """Goes on with `job`, with its tasks, settings, adapters and optimizer state, and returns it. Iterating yields the new steps.

    Args:
        job: A job, or its name, id or id prefix. If it still runs, it is stopped first, unless a new job begins from it.
        steps: The number of further steps. The default is the rest of the job's steps.
        fork: The name of a new model on which a new job trains beside this one.
        version: An earlier version from which a new job begins: a step's number, `"best"`, `"peak"` or a pin's name.
        change_functions: Confirms that the functions may be others than the job's.
        keys: The job's functions, such as `reward`, as for `attach`, and the settings that change, as for `train`.
    """
    if source := next((name for name in ("model", "tasks", "heldout", "transcripts") if name in keys), None):
        raise TypeError(f"{source}: expected none; to resume with other tasks, call `train` with them and `resume=True`")
    of_loop = _loop_arguments(keys)
    # A mistake in these arguments must not stop the running job.
    loop = Loop(**of_loop)
    solver = loop.solver(loop.tool_use())
    if isinstance(job, Job):
        data, job = data or job._node.data, job.id
    node = Node(data, node_options)
    entry = entry_named(node, job)
    changes = with_formulas({key: value for key, value in keys.items() if key not in ARGUMENTS and value is not None})
    if entry["script"] or solver is not None:
        changes["script"] = loop.changes(of_loop)
    options = [f"--set={key}={as_json(value, key)}" for key, value in changes.items()]
    options += [f"--{name}={value}" for name, value in {"steps": steps, "fork": fork, "from": version}.items() if value is not None]
    options += [*(["--change-functions"] if change_functions else []), *_make_way(node, {})]
    if solver is not None:
        describe(node)
    report = node.command("job", "resume", entry["job"], *options)
    return _submitted(node, report, loop, solver, inherits="script" in changes)


def copy_model(model: str, name: str, *, data: str | os.PathLike[str] | None = None, node_options: Sequence[str] = ()) -> str:
    """Creates the model `name` from `model`, which may name a version as in `"solver@best"`, and returns `name`."""
    Node(data, node_options).command("model", "copy", "--", model, name)
    return name


def drop_model(name: str, *, data: str | os.PathLike[str] | None = None, node_options: Sequence[str] = ()) -> None:
    """Stops the model's jobs and deletes its episodes and weights, pinned ones too. Its source gets a numbered name from then on."""
    seconds = Node(data, node_options).command("model", "drop", "--", name)["space_freed_within_s"]
    notify(f"{name} is dropped. Running nodes free its disk space within {seconds} s; on a stopped node, `starling store gc` does.")


@contextlib.contextmanager
def _job_files(
    model: dict[str, Any],
    tasks: Source | Sequence[TaskSet] | None,
    heldout: Source | None,
    transcripts: Source | TranscriptsSettings | None,
    settings: dict[str, Any],
    needs_prompt: bool,
) -> Iterator[JobFiles]:
    """Writes the job and its rows to temporary files."""
    with tempfile.TemporaryDirectory(prefix="starling-") as folder:
        files = JobFiles(Path(folder))
        job = {"model": model, **with_formulas(settings)}
        if transcripts is not None:
            job["transcripts"] = files.transcripts_table(transcripts, heldout if tasks is None else None)
        if _is_feedback(tasks):
            held_out = {} if heldout is None else {"heldout": files.source(heldout, "evaluate.heldout", "heldout", needs_prompt)}
            job.update(tasks=tasks, evaluate={**(job.get("evaluate") or {}), **held_out})
        elif tasks is not None:
            job["tasks"] = files.task_tables(tasks, heldout, needs_prompt)
        files.write(job)
        yield files


def _run_on_job(
    node: Node, subcommand: list[str], files: JobFiles, needs_prompt: bool, on_check: Callable[[Any], None] | None = None
) -> Any:
    checks = ["--check-prompts"] if needs_prompt else []
    return node.command("job", *subcommand, str(files.job), *checks, explain=files.explain, on_check=on_check, variables=_hub_token(files))


def _hub_token(files: JobFiles) -> dict[str, str]:
    """The Hub's own library also knows Colab's secrets, profiles and logins that it must refresh."""
    if "hf://" not in files.job.read_text(encoding="utf-8") or not importlib.util.find_spec("huggingface_hub"):
        return {}
    token = importlib.import_module("huggingface_hub").get_token()
    return {"HF_TOKEN": token} if token else {}
