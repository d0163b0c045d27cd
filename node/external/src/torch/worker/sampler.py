"""The sampler answers the node's calls, which `../sampler/passes.rs` describes. It returns logits, from which the node draws."""

import functools
import gc
import timeit
from collections.abc import Callable
from typing import Any

import safetensors.torch
import torch
import transformers

import cache_check
import devices
import int4
import sequences
from calls import DONE, Reply, Unsupported, as_bytes
from checkpoint_names import CheckpointNames
from language_model import DTYPES, LanguageModel, load, read_config
from sequences import Chunk, Sequences

transformers.AttentionInterface.register("sdpa", sequences.attend)


class OneDnnLinear(torch.nn.Linear):
    def forward(self, values: torch.Tensor) -> torch.Tensor:
        return torch.ops.mkldnn._linear_pointwise(values, self.weight, self.bias, "none", [], "")


def choose_products(model: LanguageModel) -> None:
    """For the few rows of a decode step, oneDNN takes two thirds of the time of PyTorch's usual product on some CPUs."""
    layers = [it for it in model.language_modules if type(it) is torch.nn.Linear and it.weight.dtype == torch.float32]
    if model.device.type != "cpu" or not torch.backends.mkldnn.is_available():
        return
    trials = [(layer, torch.ones(16, layer.in_features)) for layer in sorted(layers, key=lambda it: it.weight.shape)[::8]]

    def seconds(kind: Any) -> float:
        return min(timeit.repeat(lambda: [kind.forward(*trial) for trial in trials], number=1, repeat=3))

    if seconds(OneDnnLinear) < seconds(torch.nn.Linear):
        for layer in layers:
            layer.__class__ = OneDnnLinear


def adapted(forward: Callable[[torch.Tensor], torch.Tensor], a: torch.Tensor, b: torch.Tensor, scale: float, values: torch.Tensor) -> Any:
    """It rounds as PEFT does in the trainer, in a fraction of its time."""
    output = forward(values)
    return output.add_(values.to(a.dtype) @ a @ b, alpha=scale)


class Sampler:
    """Each public method is a call."""

    def __init__(self, device: str) -> None:
        self.device = devices.select(device)
        self.slots: Sequences | None = None
        # By their names in the checkpoint.
        self.linear_layers: dict[str, torch.nn.Module] = {}
        # Whether sequences decode together, and whether a slot can go back. The first load decides both.
        self.abilities: tuple[bool, bool] | None = None

    @torch.no_grad()
    def load(self, path: str, dtype: str, probe: list[int], vocab_size: int, memory_bytes: int | None) -> Reply:
        self.slots, self.linear_layers = None, {}
        gc.collect()
        config, is_int4 = read_config(path)
        device = torch.device("meta") if is_int4 else self.device
        model = LanguageModel(load(path, device, DTYPES[dtype]), device, DTYPES[dtype])
        names = CheckpointNames(model.module, path)
        model.drop_towers()
        pieces = {name: names.whole(f"{name}.weight") for name in model.linear_layers(["all-linear"], matches_fused=True)}
        if is_int4:
            model = int4.load(config, names, self.device, DTYPES[dtype])
        self.linear_layers = {piece.names[0]: model.module.get_submodule(name) for name, piece in pieces.items() if piece}
        choose_products(model)
        self.abilities = stacks, goes_back = self.abilities or cache_check.abilities(model, probe, vocab_size)
        self.slots = Sequences(model, stacks)
        devices.limit(self.device, memory_bytes)
        return {"is_recurrent": not goes_back}, None

    def adapt(self, scale: float, payload: torch.Tensor | None = None) -> Reply:
        assert self.slots
        factors = {} if payload is None else safetensors.torch.load(bytes(as_bytes(payload)))
        for name, layer in self.linear_layers.items():
            vars(layer).pop("forward", None)
            keys = [f"base_model.model.{name.removesuffix('.weight')}.lora_{factor}.weight" for factor in "AB"]
            if keys[0] in factors:
                dtype = self.slots.model.dtype if factors[keys[0]].dtype == torch.bfloat16 else torch.float32
                a, b = (factors.pop(key).to(self.device, dtype).T for key in keys)
                layer.forward = functools.partial(adapted, layer.forward, a, b, scale)
        if factors:
            raise Unsupported(f"expected adapters on the language model's linear layers, got `{min(factors)}`")
        devices.free_cache(self.device)
        return DONE

    @torch.no_grad()
    def compute(self, edits: list[dict[str, Any]], chunks: list[dict[str, Any]]) -> Reply:
        assert self.slots
        for edit in edits:
            if own := edit.get("Truncate"):
                self.slots.truncate(own["slot"], own["len"])
            else:
                self.slots.share(edit["Share"]["from"], edit["Share"]["to"], edit["Share"]["len"])
        logits = self.slots.compute([Chunk(**chunk) for chunk in chunks])
        return None, torch.cat(logits).to(self.slots.model.dtype) if logits else None
