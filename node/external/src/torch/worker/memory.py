"""The memory of passes, as `Activations` of `../calls.rs` describes it."""

import torch

from calls import is_out_of_memory
from int4 import Int4Linear
from language_model import CHUNK_BYTES, LanguageModel, Pass, is_sharded
from prefix_tree import attention_dtype

# A logit with its copies and their gradients, for a model that computes all logits of a pass at once.
LOGIT_BYTES = 24
# Tokens of the pass whose saved tensors are counted. Linear attention pads shorter ones.
COUNTED_TOKENS = 128
# Tokens of the two passes whose peaks a GPU's allocator reports.
CALIBRATION_TOKENS = (1024, 2048)
# For the rounding of allocations, and for what does not grow with the tokens.
MARGIN = 1.04


def _pass(model: LanguageModel, probe: list[int], length: int) -> Pass:
    return Pass(model.device, [(probe * length)[:length]], [*range(length)], [], [], [])


def _saved_bytes(model: LanguageModel, probe: list[int], length: int) -> int:
    """What a token leaves in all layers for the backward pass."""
    kept: dict[int, torch.UntypedStorage] = {}

    def keep(tensor: torch.Tensor) -> None:
        kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda _: torch.empty(0)):
        model.states(_pass(model, probe, length))
    # The layers that FSDP has gathered are empty again by now.
    weights = {p.untyped_storage().data_ptr() for p in model.module.parameters() if type(p) is torch.nn.Parameter}
    saved = sum(storage.nbytes() for place, storage in kept.items() if place not in weights) // length
    kept.clear()
    model.reshard()
    return saved


def _allocated(model: LanguageModel, probe: list[int], length: int) -> tuple[int, int]:
    """What a checkpointed pass through the layers holds between its two halves, and at its peak."""
    inputs: list[torch.Tensor] = []

    # The parameters get no gradients, which would hide the peak of a short pass.
    def as_leaf(_module: torch.nn.Module, _ids: object, output: torch.Tensor) -> torch.Tensor:
        inputs.append(output.detach().requires_grad_())
        return inputs[-1].clone()

    hook = model.module.get_input_embeddings().register_forward_hook(as_leaf)
    try:
        torch.cuda.reset_peak_memory_stats()
        with model.checkpointed():
            states = model.states(_pass(model, probe, length))
            held = torch.cuda.memory_allocated()
            states.backward(torch.ones_like(states), inputs=inputs)
        return held, torch.cuda.max_memory_allocated()
    finally:
        hook.remove()
        model.reshard()


def _calibrated(model: LanguageModel, probe: list[int]) -> tuple[int, int] | None:
    """The growth of `_allocated` with each token of a checkpointed pass, if the GPU has room to measure it."""
    short, long = CALIBRATION_TOKENS
    try:
        # The first pass may compile kernels, and try out several of each.
        _, first, second = (_allocated(model, probe, length) for length in (short, short, long))
    except Exception as error:
        if not is_out_of_memory(error) or is_sharded():
            raise
        return None
    held, peak = (int(MARGIN * (b - a)) // (long - short) for a, b in zip(first, second))
    return held, peak


def logits_bytes(model: LanguageModel) -> int:
    """The most that a chunk of logits takes. A trained output layer gets a whole gradient from each chunk."""
    weight = model.module.get_output_embeddings().weight if model.has_own_head else None
    gradient = weight.numel() * model.dtype.itemsize if weight is not None and weight.requires_grad else 0
    # The margin also covers a grammar's bit for each logit.
    return int(MARGIN * (CHUNK_BYTES + gradient))


def measure(model: LanguageModel, probe: list[int]) -> dict[str, int]:
    config, layers = model.config, max(1, len(model.layers))
    context_len = getattr(config, "max_position_embeddings", COUNTED_TOKENS)
    state = config.hidden_size * model.dtype.itemsize
    saved = _saved_bytes(model, probe, min(COUNTED_TOKENS, context_len))
    # The backward pass of a layer holds gradients of about twice its activations.
    estimated = layers * state + 3 * saved // layers + (0 if model.has_own_head else LOGIT_BYTES * config.vocab_size)
    can_calibrate = model.device.type == "cuda" and model.has_own_head and context_len >= CALIBRATION_TOKENS[-1]
    held, peak = (can_calibrate and _calibrated(model, probe)) or (estimated, estimated)
    # A boolean mask, its negation, and the additive mask that SDPA makes of it.
    mask = 2 + attention_dtype(model.device, model.dtype).itemsize if getattr(config, "sliding_window", None) else 0
    packed = [layer.weight.numel() for layer in model.module.modules() if isinstance(layer, Int4Linear)]
    # MPS has no fused backward pass for attention.
    keeps_scores = config._attn_implementation == "eager" or model.device.type == "mps"
    return {
        "token_bytes": saved + max(0, peak - layers * state),
        # The gradient by the last states is there twice while it is joined.
        "checkpointed_token_bytes": peak + state,
        "held_token_bytes": held + 2 * state,
        # The inputs of two layers may be on the GPU at a time.
        "offloaded_token_bytes": max(0, layers - 2) * state,
        "expanded_bytes": 2 * max(packed, default=0) * model.dtype.itemsize,
        "pair_bytes": 12 * getattr(config, "num_attention_heads", 0) if keeps_scores else mask,
        "logits_token_bytes": logits_bytes(model) // model.chunk_rows(),
        "logits_bytes_max": logits_bytes(model),
    }
