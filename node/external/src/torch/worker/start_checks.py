"""The checks at a trainer's start that its faster ways to compute give the same states and gradients as the plain one."""

from collections.abc import Sequence

import torch

import fusion
import logprobs
from calls import is_out_of_memory
from language_model import LanguageModel, Pass

# Of the mean relative error of a token's state or gradient. In bf16 rounding moves the gradients of SmolLM2 by 0.03, and
# samples that see each other by 0.7.
TOLERANCES = {torch.float32: 2e-3, torch.bfloat16: 0.25}


def choose_fusion(model: LanguageModel, probe: list[int]) -> None:
    """Turns the fused kernels on unless they fail or differ. It may leave gradients."""
    length = min(192, getattr(model.config, "max_position_embeddings", 192))
    batch, tokens = Pass(model.device, [(probe * length)[:length]], [*range(length)], [], [], []), [[*range(length)]]
    expected = states_and_gradients(model, batch, tokens)
    fusion.turn_on()
    if why := fusion.obstacle(model.device, model.dtype):
        fusion.turn_off(why)
        return
    try:
        why = _mismatch(model, states_and_gradients(model, batch, tokens), expected) or _logprobs_mismatch(model)
        why = why and f"they give other {why}"
    except Exception as error:
        if is_out_of_memory(error):
            raise
        why = f"{error!r:.300}"
        model.reshard()
    if why:
        fusion.turn_off(why)


def _logprobs_mismatch(model: LanguageModel) -> str | None:
    rows, vocab_size = torch.arange(5, device=model.device), model.config.vocab_size
    logits = (4 * torch.arange(len(rows) * vocab_size, device=model.device).sin()).view(len(rows), -1).to(model.dtype)
    targets, derivatives = logprobs.Targets(rows, 0.5 + rows / 4), torch.ones(len(rows), 2, device=model.device)

    def both() -> tuple[torch.Tensor, torch.Tensor]:
        with torch.no_grad():
            found = fusion.of_function(logprobs.scores)(logits, targets)
        return found, fusion.of_function(logprobs.gradient)(logits, targets, found, derivatives).float()

    with fusion.paused():
        expected = both()
    return _mismatch(model, both(), expected, "log-probabilities")


def packing_difference(model: LanguageModel, probe: list[int]) -> str | None:
    """Computes two samples with a common prefix and a third one in both ways, and says how they differ. It may leave gradients."""
    # On a GPU the row spans several blocks of FlexAttention.
    unit = min(1 if model.device.type == "cpu" else 8, max(1, getattr(model.config, "max_position_embeddings", 512) // 18))
    prefix, first, second, length = (unit * end for end in (10, 16, 24, 28))
    tokens = (probe * length)[:length]
    paths = [[*range(first)], [*range(prefix), *range(first, second)], [*range(second, length)]]
    width = max(map(len, paths))

    def batch(rows: list[list[int]], places: list[int], tree: dict[str, list[int]] | None = None) -> Pass:
        return Pass(model.device, [[tokens[i] for i in row] for row in rows], places, [], [], [], tree)

    padded = [path + path[-1:] * (width - len(path)) for path in paths]
    apart = batch(padded, [row * width + i for row, path in enumerate(paths) for i in range(len(path))])
    positions = [*range(first), *range(prefix, prefix + second - first), *range(length - second)]
    ends = [second] * prefix + [first] * (first - prefix) + [second] * (second - first) + [length] * (length - second)
    packed = batch([[*range(length)]], [i for path in paths for i in path], {"positions": positions, "ends": ends})
    # The smallest memory plan has no room for all activations of these rows.
    with fusion.paused(), model.checkpointed():
        expected = states_and_gradients(model, apart, padded)
    found = states_and_gradients(model, packed, [[*range(length)]])
    # The samples are shorter than most windows.
    kinds = getattr(model.config, "layer_types", None)
    has_window = "sliding_attention" in kinds if kinds else getattr(model.config, "sliding_window", None)
    if has_window and not (packed.tree and any(window for window, _ in packed.tree.masks)):
        return "the model does not tell its attention function of its sliding window"
    why = _mismatch(model, found, expected)
    return why and f"packed samples have other {why}"


def _mismatch(model: LanguageModel, found: Sequence[torch.Tensor], expected: Sequence[torch.Tensor], values: str = "states") -> str | None:
    for name, own, other in zip((values, "gradients"), found, expected):
        error = ((own - other).norm(dim=1) / other.norm(dim=1).clamp(min=1e-20)).mean().item()
        if not error <= TOLERANCES[model.dtype]:
            return f"{name}, by {error:.2g} of their norm"
    return None


def states_and_gradients(model: LanguageModel, batch: Pass, tokens: list[list[int]]) -> tuple[torch.Tensor, torch.Tensor]:
    """The gradient is that by the embeddings, summed over the copies of a token. It has passed the attention of every layer."""
    embeddings = model.module.get_input_embeddings()
    places = torch.tensor(tokens, device=model.device)
    offsets = torch.zeros(max(map(max, tokens)) + 1, embeddings.weight.shape[1], device=model.device, requires_grad=True)
    hook = embeddings.register_forward_hook(lambda _module, _ids, output: output + offsets[places].to(output.dtype))
    try:
        states = model.states(batch)
    finally:
        hook.remove()
    weights = torch.arange(states.numel(), device=model.device).view(states.shape).sin()
    states.backward(weights.to(states.dtype), inputs=[offsets])
    model.reshard()
    return states.detach().float(), torch.zeros_like(offsets) if offsets.grad is None else offsets.grad
