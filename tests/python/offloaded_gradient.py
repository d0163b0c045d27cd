"""A gradient that is made while the trainer is offloaded follows its parameter back to the device."""

import pathlib
import sys

import torch

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "node/external/src/torch/worker"))

import adamw  # noqa: E402

slot = adamw.Slot(torch.nn.Parameter(torch.ones(2, 2)), torch.bfloat16)
slot.part("gradient")
# The meta device stands in for a GPU: PyTorch refuses to mix its tensors with those of the CPU.
slot.parameter = torch.nn.Parameter(slot.parameter.to("meta"))
slot.follow_parameter()
assert slot.part("gradient").is_meta
adamw.update([slot], [1.0] * 7, [1.0] * 7)
