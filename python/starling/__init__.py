"""Starling from Python: `train` and `attach` run a job (docs/training/python.md), `run` serves a node as its agent."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from ._agent import Environment, Episode, Message, ModelError, Result, Tool, ToolRun, Unavailable, run

__all__ = ["Environment", "Episode", "Message", "ModelError", "Result", "Tool", "ToolRun", "Unavailable", "run"]
__all__ += ["EpisodeError", "Error", "Evaluation", "Job", "Preview", "Step", "TaskSet", "Verifiers"]
__all__ += ["attach", "copy_model", "drop_model", "evaluate", "install_engines", "jobs", "preview", "rate", "resume", "train", "where"]
__all__ += ["BudgetExceeded", "Conclusion", "Study", "Trial", "study"]

if TYPE_CHECKING:
    from . import settings as settings
    from ._feedback import rate
    from ._hardware import install_engines
    from ._study import BudgetExceeded, Conclusion, Study, Trial, study
    from ._traced import where
    from ._training import (
        EpisodeError,
        Error,
        Evaluation,
        Job,
        Preview,
        Step,
        TaskSet,
        attach,
        copy_model,
        drop_model,
        evaluate,
        jobs,
        preview,
        resume,
        train,
    )
    from ._verifiers import Verifiers
else:
    # An agent may start once for each episode, and should not pay for importing asyncio and the rest.
    def __getattr__(name):
        if name == "settings":
            return importlib.import_module(".settings", __name__)
        if name == "rate":
            return importlib.import_module("._feedback", __name__).rate
        if name == "where":
            return importlib.import_module("._traced", __name__).where
        if name == "Verifiers":
            return importlib.import_module("._verifiers", __name__).Verifiers
        if name in __all__:
            training = importlib.import_module("._training", __name__)
            return getattr(training if name in training.__all__ else importlib.import_module("._study", __name__), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__():
        return sorted({*globals(), *__all__})
