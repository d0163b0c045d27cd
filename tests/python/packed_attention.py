"""FlexAttention against SDPA on prefix trees. A CPU has its forward pass only, which is traced as on a GPU but gets no kernel."""

import functools
import os
import pathlib
import sys
import types

import torch

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "node/external/src/torch/worker"))

from prefix_tree import PrefixTree, attend, attend_in_f32  # noqa: E402

LAYER = types.SimpleNamespace(num_key_value_groups=2)


def both(prompt, completions, window, needs_gradient=False):
    length = prompt + sum(completions)
    positions, ends = [*range(prompt)], [length] * prompt
    for own in completions:
        positions += range(prompt, prompt + own)
        ends += [len(positions)] * own
    query, key, value = (torch.randn(1, length, heads, 32, requires_grad=needs_gradient).transpose(1, 2) for heads in (4, 2, 2))
    outputs = []
    for PrefixTree.uses_flex in (False, True):
        tree = PrefixTree(torch.device("cpu"), positions, ends)
        outputs.append(attend(LAYER, query, key, value, None, tree, scaling=0.3, sliding_window=window)[0])
    torch.testing.assert_close(*outputs, atol=1e-5, rtol=1e-4)


# The tests' plugin for vLLM turns compilation off.
os.environ.pop("TORCHDYNAMO_DISABLE", None)
torch.compile = functools.partial(torch.compile, backend="aot_eager")
torch.manual_seed(0)
for case in [(150, [40, 200, 1], None), (150, [40, 200, 1], 16), (300, [130, 130, 70], 200)]:
    both(*case)
    assert PrefixTree.uses_flex, case
both(150, [40, 200, 1], None, needs_gradient=True)
assert not PrefixTree.uses_flex

# What a GPU without bf16 computes: the same attention and gradients, with and without a mask.
tree = PrefixTree(torch.device("cpu"), [*range(30), *range(20, 40)], [50] * 20 + [30] * 10 + [50] * 20)
for mask in (None, tree.dense_mask(None, torch.bfloat16)):
    states = [torch.randn(1, heads, 50, 32).bfloat16().requires_grad_() for heads in (4, 2, 2)]
    outputs = [function(LAYER, *states, mask, scaling=0.3)[0] for function in (attend_in_f32, attend)]
    found, expected = ([output, *torch.autograd.grad(output.square().sum(), states)] for output in outputs)
    torch.testing.assert_close(found, expected, atol=0.15, rtol=0.03)
