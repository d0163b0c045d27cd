"""Starling from Python: `train` and `attach` run a job (docs/training/python.md), `run` serves a node as its agent."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from ._agent import Episode, Message, ModelError, Unavailable, run

__all__ = ["Episode", "Message", "ModelError", "Unavailable", "run"]
__all__ += ["EpisodeError", "Error", "Evaluation", "Job", "Preview", "Step", "TaskSet"]
__all__ += ["attach", "copy_model", "drop_model", "preview", "train"]

if TYPE_CHECKING:
    from ._training import EpisodeError, Error, Evaluation, Job, Preview, Step, TaskSet, attach, copy_model, drop_model, preview, train
else:
    # An agent may start once for each episode, and should not pay for importing asyncio and the rest.
    def __getattr__(name):
        if name in __all__:
            return getattr(importlib.import_module("._training", __name__), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__():
        return sorted({*globals(), *__all__})
