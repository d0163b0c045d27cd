"""The types of a job's settings, by which editors complete and check the arguments of `train`.

They are ordinary dicts at run time, with the keys of a job file. A key that is left out, or is `None`, keeps its default.
"""

import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, Optional, TypedDict, Union

if sys.version_info >= (3, 11):
    from typing import Unpack as Unpack
elif TYPE_CHECKING:
    from typing_extensions import Unpack as Unpack
else:
    # It is used only in annotations, and the package needs nothing but the standard library.
    Unpack = Optional

Path = Union[str, os.PathLike[str]]

Preset = Literal[
    "grpo",
    "dr_grpo",
    "rloo",
    "reinforce_plus_plus",
    "reinforce++",
    "ppo",
    "dapo",
    "gspo",
    "cispo",
    "decoupled_ppo",
    "dppo",
    "supervised",
]
Advantage = Literal["grpo", "mean_only", "leave_one_out", "batch", "group_mean_batch_std"]
# A function that is traced into a formula, or the formula's expressions by the names of its lines.
Formula = Union[Callable[..., Any], Mapping[str, Union[str, float]]]
LoraTarget = Literal["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj", "all-linear"]

# `from` is a keyword of Python, so tables with that key cannot be written as classes.
_ModelOrigin = TypedDict("_ModelOrigin", {"from": Literal["mesh", "embedded"]}, total=False)
_RampStart = TypedDict("_RampStart", {"from": float})


class ModelSettings(_ModelOrigin, total=False):
    """A model and its source. In place of `path`, the key `from` may be `"mesh"` or `"embedded"`."""

    name: str
    """The model's name in the mesh. The default follows from `path`."""
    version: Union[int, str]
    """A step, `"best"`, `"peak"` or a pin of the model or the job that `name` means."""
    path: Path
    """A Hugging Face directory, a GGUF file or a name on the Hub. Every job that names it starts from these weights."""
    adapter: Path
    """A PEFT adapter that is merged into the model when it is imported."""
    quantize: Literal["int4"]
    """Imports the model as a 4-bit base, on which jobs train LoRA adapters."""
    image_processor: Mapping[str, Any]
    """Settings that replace those of the model's image processor."""


class SourceSettings(TypedDict, total=False):
    """Where tasks come from. It has one of `path`, `command` and `url`."""

    path: Path
    """A file, a dataset's directory, or a dataset's name on the Hub."""
    subset: str
    """The dataset's subset."""
    split: str
    """The dataset's split."""
    command: Sequence[str]
    """A program that writes the tasks as JSON lines, and its arguments."""
    url: str
    """A service that answers `GET` with the tasks."""


Model = Union[Path, ModelSettings]
Source = Union[Path, SourceSettings, Iterable[Mapping[str, Any]]]


class SamplingSettings(TypedDict, total=False):
    """The sampling parameters of requests that do not set their own."""

    temperature: float
    """The sampling temperature."""
    top_p: float
    """Nucleus sampling; 1 keeps all tokens."""
    top_k: int
    """Keeps only so many of the likeliest tokens; 0 keeps all."""
    max_tokens: int
    """The most tokens of one completion."""


class LoraSettings(TypedDict, total=False):
    """Trains LoRA adapters instead of all weights."""

    rank: int
    """The rank of the adapters. It is required."""
    alpha: float
    """The adapters are scaled by `alpha / rank`."""
    targets: Union[LoraTarget, Sequence[LoraTarget]]
    """The modules that get adapters."""


class ScheduleSettings(TypedDict, total=False):
    """The schedule of the learning rate."""

    shape: Literal["constant", "linear", "cosine"]
    """How the rate decays after the warmup."""
    warmup_steps: int
    """The number of steps over which the rate rises linearly to its peak."""
    final_fraction: float
    """The rate at the job's end, as a fraction of the peak."""


class TrainerSettings(TypedDict, total=False):
    """The optimizer, and what it trains."""

    learning_rate: Optional[float]
    """AdamW's peak learning rate. The default depends on the model's size."""
    update_kl_target: Optional[float]
    """Steers the learning rate so that each update changes the policy by this KL divergence, such as 0.005."""
    schedule: ScheduleSettings
    """The warmup and the decay of the learning rate."""
    weight_decay: float
    """AdamW's weight decay, which applies to matrices only."""
    betas: Sequence[float]
    """AdamW's two betas."""
    max_grad_norm: float
    """The threshold for gradient clipping."""
    minibatches: int
    """The number of optimizer updates in a step."""
    lora: Optional[LoraSettings]
    """Trains LoRA adapters instead of all weights."""
    dtype: Literal["f32", "bf16"]
    """The data type of the published weights, and the lowest precision of the computation."""
    gradient_checkpointing: bool
    """Always uses gradient checkpointing. Otherwise it is used only when memory requires it."""
    mismatch_kl_alarm: float
    """The alarm threshold for the divergence between the trained policy and the policy that sampled."""


class ClipSettings(TypedDict, total=False):
    """PPO's clipping of the importance ratio to between `1 - low` and `1 + high`. `ratio_max` makes the clipping two-sided."""

    low: float
    high: float
    ratio_max: Optional[float]


class Bounds(TypedDict, total=False):
    """A lower and an upper bound."""

    low: float
    high: float


class CispoSettings(TypedDict, total=False):
    """The bounds of CISPO's importance weight."""

    ratio_min: float
    ratio_max: float


class ObjectiveSettings(TypedDict, total=False):
    """A policy loss with its parameters. It has exactly one key."""

    clip: ClipSettings
    gspo: Bounds
    cispo: CispoSettings
    formula: Mapping[str, Union[str, float]]


class AdvantageSettings(TypedDict):
    """An advantage estimator of your own, as the lines of a formula."""

    formula: Mapping[str, Union[str, float]]


class TisSettings(TypedDict, total=False):
    """Truncated importance sampling, with the highest weight `cap`."""

    cap: float
    level: Literal["token", "sequence"]


class DecoupledSettings(TypedDict, total=False):
    """The decoupled loss, which masks tokens whose importance weight is above `cap`."""

    cap: float


class DppoMaskSettings(TypedDict, total=False):
    """Masks tokens whose probability has moved by more than `threshold` in the direction of their advantage."""

    threshold: float


class CorrectionSettings(TypedDict, total=False):
    """An off-policy correction with its parameters. It has exactly one key."""

    tis: TisSettings
    ice_pop: Bounds
    decoupled: DecoupledSettings
    dppo_mask: DppoMaskSettings


class SequenceSumSettings(TypedDict):
    """The constant that each sequence's summed loss is divided by."""

    divisor: float


class AggregationSettings(TypedDict):
    """The aggregation of the loss that has a parameter."""

    sequence_sum: SequenceSumSettings


class KlSettings(TypedDict, total=False):
    """The KL penalty against the reference policy."""

    estimator: Literal["k1", "k2", "k3"]
    coefficient: float


class AlgorithmSettings(TypedDict, total=False):
    """The parts in which the job differs from a preset, or from its default algorithm if it names none."""

    preset: Preset
    """The algorithm whose parts are the defaults."""
    advantage: Union[Advantage, AdvantageSettings]
    """The advantage estimator."""
    objective: Union[Literal["ratio", "reinforce", "supervised"], ObjectiveSettings]
    """The policy loss."""
    old_policy: Literal["sampler", "recomputed", "shortcut"]
    """The policy in the denominator of the importance ratio."""
    correction: Union[Literal["none"], CorrectionSettings]
    """The off-policy correction for tokens that older weights sampled."""
    aggregation: Union[Literal["token_mean", "sequence_mean"], AggregationSettings]
    """How the losses of tokens are averaged."""
    kl: KlSettings
    """The KL penalty."""
    outlier_guard: Optional[Bounds]
    """Masks a sequence in which any importance weight lies outside these bounds."""
    mismatch_penalty: float
    """The coefficient of the penalty on the divergence from the policy that sampled."""
    entropy_bonus: float
    """The coefficient of the entropy bonus."""


class EvaluateSettings(TypedDict, total=False):
    """When and how the held-out tasks are evaluated."""

    at_start: bool
    """Evaluates before the first step."""
    at_end: bool
    """Evaluates after the last step."""
    every: int
    """Evaluates after every n-th step; 0 means never."""
    samples: int
    """The number of sampled episodes for each task set."""
    greedy: int
    """The number of episodes at temperature 0 for each task set."""
    pass_reward: float
    """The lowest reward that counts as a pass in pass@k and pass^k."""
    patience: int
    """Stops the job after so many evaluations in a row without an improvement; 0 means never."""
    heldout: str
    """The gate's tasks, which `train` sets from its own `heldout`."""


class EpisodeSettings(TypedDict, total=False):
    """The limits of an episode, and what becomes of one that reaches them."""

    max_turns: int
    """The most completions in an episode."""
    max_tokens: int
    """The most sampled tokens in all turns together."""
    time_limit_s: int
    """The seconds that an agent has for an episode on every client, not counting its waits for the model."""
    limit_reward: Optional[float]
    """The reward if the agent fails, or gives none at a limit. The default is the lower of 0 and the group's lowest reward."""
    mask: Sequence[Literal["max_turns", "max_tokens", "context", "truncated"]]
    """The ends whose episodes get no gradient."""


class TimelineSettings(TypedDict, total=False):
    """When a call of a multi-turn episode continues the tokens of an earlier call."""

    compare_level: Literal["exact", "text"]
    """Whether the earlier messages must be equal exactly, or only in their text."""
    ignore_tools: bool
    """Continues even if the list of tools has changed."""


class RoleSettings(TypedDict, total=False):
    """Another model that agents may call."""

    model: str
    """The model's name in the mesh, or at the service. It is required."""
    frozen: bool
    """Uses the model for inference only."""
    service: str
    """An external service that serves the model, by the name that the clients gave it with `--service`."""


class JudgeSettings(TypedDict, total=False):
    """An additional reward function. It has one of `program`, `rubric` and `compare`."""

    name: str
    """The name under which metrics report the judge's scores. It is required."""
    weight: float
    """The factor by which the score is multiplied before it is added to the reward."""
    program: str
    """A program that scores an episode, by the name that the servers gave it with `--judge`."""
    rubric: str
    """The criteria by which a judge model scores an episode."""
    compare: str
    """The question by which a judge model compares two episodes of a group."""
    model: str
    """The judge model, by its name in the mesh or at the service."""
    service: str
    """An external service that serves the judge model."""


class TeacherSettings(TypedDict, total=False):
    """The model that is distilled into the trained one."""

    model: Model
    """The teacher. It is required."""
    weight: float
    """The coefficient of the teacher's term in each token's advantage."""
    alone: bool
    """Learns from the teacher only, and not from rewards."""


class TranscriptsSettings(TypedDict, total=False):
    """Conversations for supervised training."""

    train: Source
    """The training transcripts. They are required."""
    heldout: Optional[Source]
    """The transcripts on which the loss is evaluated."""
    batch_size: int
    """The number of transcripts in a step."""
    steps: int
    """The number of steps of a warm start. The default is one pass over the transcripts."""
    learning_rate: float
    """The learning rate of supervised training."""


class RampSettings(_RampStart, total=False):
    """A weight that goes from the value of the key `from` at step `start` to the value `to` at step `end`."""

    to: float
    start: int
    end: int


class BySuccessSettings(TypedDict):
    """A weight that follows the set's recent mean reward, between its values at a reward of 0 and of 1."""

    at_0: float
    at_1: float


class WeightSettings(TypedDict, total=False):
    """A task set's weight over the course of the job. It has exactly one key."""

    constant: float
    linear: RampSettings
    cosine: RampSettings
    by_success: BySuccessSettings


class TaskSetSettings(TypedDict, total=False):
    """The settings of one `TaskSet`."""

    weight: Union[float, WeightSettings]
    """The set's share of the groups, relative to the other sets."""
    sampling: SamplingSettings
    """The sampling parameters in which the set differs from the job."""
    advantage: Union[Advantage, AdvantageSettings]
    """The advantage estimator, if it differs from the job's."""
    scale: float
    """The factor by which the set's advantages are multiplied."""


class _CommonSettings(TypedDict, total=False):
    seed: int
    """The seed for the order of tasks and for sampling."""
    groups_per_step: int
    """The number of groups, and thus of prompts, in a step."""
    group_size: int
    """The number of episodes of one task whose rewards are compared."""
    algorithm: Union[Preset, AlgorithmSettings]
    """The RL algorithm."""
    trainer: TrainerSettings
    """The optimizer, and LoRA."""
    sampling: SamplingSettings
    """The sampling parameters."""
    episode: EpisodeSettings
    """The limits on an episode's turns and tokens."""
    evaluate: Optional[EvaluateSettings]
    """When and how the held-out tasks are evaluated."""
    collection: Literal["groups", "informative_groups", "episodes", "any_client_agrees", "all_clients_agree"]
    """When a batch is complete. `"informative_groups"` is dynamic sampling.

    The last three values are for job files with `tasks = "callers"`, in which the agents bring their own tasks.
    """
    draw_by_difficulty: bool
    """Samples tasks less often if their groups had equal rewards."""
    staleness_max: int
    """How many policy versions a rollout may lag behind the trained policy; 0 is on-policy."""
    straggler_timeout_s: int
    """For how many seconds a slow group may keep the trainer idle."""
    timelines: TimelineSettings
    """When a call of a multi-turn episode continues an earlier call."""
    judges: Sequence[JudgeSettings]
    """Additional reward functions."""
    reward_weight: float
    """The weight of the agent's own reward beside the judges' scores."""
    clients: Literal["own", "any"]
    """With `"any"`, clients' own agents and bundles that were deployed earlier run the job's episodes too."""
    strangers: Literal["off", "checked", "trusted"]
    """Whether the job uses work from untrusted nodes."""
    share_gated_weights: bool
    """Confirms that untrusted nodes may get weights that are gated or private on the Hub."""
    deployers: Sequence[str]
    """The ids of the nodes that may deploy agents."""
    replication: int
    """The number of nodes that store a replica of each rollout."""
    lease_ttl_s: int
    """For how many seconds a client may be silent before its episode is given to another client."""
    keep_every: int
    """Keeps every n-th version with its optimizer state, up to the newest eight."""
    optimizer_state_every: int
    """Replicates the optimizer state after every n-th step; 0 means never."""


# `as` is a keyword, so a class cannot have it.
ServeSettings = TypedDict("ServeSettings", {"as": str, "margin": float}, total=False)


class FeedbackSettings(TypedDict, total=False):
    """How long the calls of applications wait, as times such as `"90s"` or `"7d"`."""

    keep: str
    """How long a call is kept for its rating, and a sealed one for training."""
    settle: str
    """How long a rating can be changed."""
    wait: str
    """With `unrated`, the age at which every call is sealed."""
    unrated: float
    """The reward of calls without a rating, for applications that have only a thumbs-down button."""


class JobSettings(_CommonSettings, total=False):
    """The keyword arguments of `train` beyond those that it names."""

    name: str
    """The job's display name. The default is the model's name."""
    roles: Mapping[str, RoleSettings]
    """Other models that agents may call, by the names under which they call them."""
    serve: Union[str, ServeSettings]
    """With `tasks="feedback"`, the name of the model that applications call, or that name as `as` with the gate's `margin`."""
    feedback: FeedbackSettings
    """With `tasks="feedback"`, how calls wait for their ratings."""
    resume: bool
    """Resumes the job with this `name`, or else the model's current one. Settings that you leave out keep their values."""


class _EpisodeArguments(TypedDict, total=False):
    teacher: Union[Model, TeacherSettings, None]
    reward: Union[Callable[..., Any], Sequence[Callable[..., Any]], None]
    reward_weights: Optional[Sequence[float]]
    batch_rewards: bool
    agent: Optional[Callable[..., Any]]
    environment: Optional[Callable[[], Any]]
    tools: Optional[Sequence[Any]]
    environment_factory: Union[Callable[[], Any], Mapping[str, Callable[[], Any]], None]
    max_tool_calling_iterations: Optional[int]
    tool_timeout: Optional[float]
    chat_template_kwargs: Optional[Mapping[str, Any]]
    generation_kwargs: Optional[Mapping[str, Any]]
    min_p: Optional[float]
    repetition_penalty: Optional[float]
    concurrency: Optional[int]
    episode_timeout: Optional[float]
    max_error_rate: float
    loss: Optional[Formula]
    advantage: Optional[Formula]


class PreviewSettings(JobSettings, _EpisodeArguments, total=False):
    """The arguments of `train` that `preview` takes without naming them."""

    steps: int


class EvaluationSettings(JobSettings, _EpisodeArguments, total=False):
    """The arguments of `train` that `evaluate` takes without naming them."""

    transcripts: Union[Source, TranscriptsSettings]


class StudySettings(_CommonSettings, _EpisodeArguments, total=False):
    """The arguments of `train` that `study` takes without naming them."""

    data: Optional[Path]
    node_options: Sequence[str]
