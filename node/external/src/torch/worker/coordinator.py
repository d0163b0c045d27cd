"""Rank 0 answers the node's calls, which `../calls.rs` describes, with the help of all ranks.

Only it reads the checkpoint. The node sees whole tensors under the checkpoint's names, however they are sharded.
"""

import importlib.util
import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

import calls
import devices
import int4
import wire
from calls import DONE, Reply, Unsupported, as_bytes
from checkpoint_names import CheckpointNames, Piece
from group import Group
from image_inputs import are_like_text
from language_model import DTYPES, LanguageModel, load, read_config, targets_of
from prefix_tree import DENSE_PAIR_BYTES
from sharding import span

if TYPE_CHECKING:
    from vision_tower import VisionTower


def joined(replies: Sequence[Reply], dtype: torch.dtype) -> torch.Tensor:
    parts = [numbers.reshape(-1).view(dtype) for _, numbers in replies if numbers is not None]
    return parts[0] if len(parts) == 1 else torch.cat([part.cpu() for part in parts])


class Coordinator:
    """Each public method is a call."""

    def __init__(self, ranks: Group) -> None:
        self.ranks, self.own = ranks, ranks.own
        # The trained tensors, each with the index of its parameter's slot.
        self.tensors: list[tuple[int, Piece]] = []
        # The targets of each rank in the last forward pass.
        self.targets: list[int] = []
        self.tower: VisionTower | None = None

    def load(
        self,
        path: str,
        reference: str | None,
        dtype: str,
        published: str,
        lora: Any,
        probe: list[int],
        memory_bytes: int | None,
        takes_images: bool,
    ) -> Reply:
        paths, is_sharded = [path, reference] if reference else [path], len(self.ranks) > 1
        config, is_int4 = read_config(path)
        if takes_images and not all(map(importlib.util.find_spec, ("PIL", "torchvision"))):
            print("starling warns: samples with images are left out; to train on them, run `pip install pillow torchvision`")
            takes_images = False
        if is_int4 and (is_sharded or not lora):
            raise Unsupported("a 4-bit base: expected `trainer.lora` and one rank, got full fine-tuning or several ranks")
        # On the meta device the loader reads no weights, and still tells where each parameter is in the checkpoint.
        device = torch.device("meta") if is_sharded or is_int4 else self.own.device
        models = [LanguageModel(load(path, device, DTYPES[dtype], takes_images), device, DTYPES[dtype]) for path in paths]
        names = [CheckpointNames(model.module, path) for model, path in zip(models, paths)]
        for model in models:
            model.drop_towers()
        if takes_images:
            from vision_tower import VisionTower

            self.tower = VisionTower(path, config, names[0], self.own.device, DTYPES[dtype])
        if is_sharded:
            for path in paths:
                self.ranks.call("create", config=json.loads(Path(path, "config.json").read_bytes()), dtype=dtype, takes_images=takes_images)
        elif is_int4:
            self.own.models = [int4.load(config, names[0], self.own.device, DTYPES[dtype], takes_images)]
        else:
            self.own.models = models
        if lora:
            # Factors in f32 are not rounded for a pass, whatever the base is computed in.
            trained = self._train_adapters(models[0], names[0], lora, dtype if published == "bf16" else "f32")
        else:
            trained = self._train_weights(models[0], names[0])
        if is_sharded:
            self.ranks.call("shard")
            for index, model in enumerate(models):
                self._send_weights(index, model, names[index], dtype)
        started = [value for value, _ in self.ranks.call("start", published=published, probe=probe, memory_bytes=memory_bytes)]
        loaded = {
            "version": ".".join(torch.__version__.split(".")[:2]),
            "device": devices.kind_of(self.own.device),
            "parameters": sum(parameter.numel() for parameter in models[0].module.parameters()),
            "trained": [{"names": piece.names, "shape": piece.shape} for piece in trained],
            "activations": started[0]["activations"],
            "packs_images": takes_images and are_like_text(models[0].module),
            "free_bytes": min((rank["free_bytes"] for rank in started if rank["free_bytes"] is not None), default=None),
        }
        return loaded, None

    def choose_packing(self, probe: list[int]) -> Reply:
        """FlexAttention has no backward pass on a CPU."""

        def refusal(flex: bool) -> str | None:
            return next((why for why, _ in self.ranks.call("try_packing", flex=flex, probe=probe) if why), None)

        has_flex = self.own.device.type == "cuda"
        why_not_flex = refusal(flex=True) if has_flex else None
        if has_flex and not why_not_flex:
            return "sparse", None
        why = refusal(flex=False)
        return {"refused": why} if why else {"dense": {"pair_bytes": DENSE_PAIR_BYTES, "why_not_flex": why_not_flex}}, None

    def _train_adapters(self, model: LanguageModel, names: CheckpointNames, lora: Any, dtype: str) -> list[Piece]:
        pieces = {name: names.whole(f"{name}.weight") for name in model.linear_layers(lora["targets"], lora["matches_fused"])}
        adapted = {name: piece for name, piece in pieces.items() if piece}
        if not adapted:
            remedy = "train all weights instead" if "all-linear" in lora["targets"] else "try `all-linear`"
            raise Unsupported(f"trainer.lora.targets: expected linear layers of this checkpoint, got {lora['targets']}; {remedy}")
        if unmatched := set(lora["targets"]).difference(["all-linear"], *map(targets_of, adapted)):
            print(f"starling warns: trainer.lora.targets: this model has no {', '.join(sorted(unmatched))}; `all-linear` adapts all it has")
        self.ranks.call("add_adapters", layers=list(adapted), rank=lora["rank"], alpha=lora["alpha"], dtype=dtype)
        self.tensors = [(slot, Piece([], list(factor.shape))) for slot, factor in enumerate(self.own.models[0].trained_parameters())]
        return list(adapted.values())

    def _train_weights(self, model: LanguageModel, names: CheckpointNames) -> list[Piece]:
        aliases = model.language_parameters().values()
        self.tensors = [(slot, piece) for slot, own in enumerate(aliases) for piece in names.pieces(own)]
        return [piece for _, piece in self.tensors]

    def _send_weights(self, index: int, model: LanguageModel, names: CheckpointNames, dtype: str) -> None:
        """One parameter at a time, so that no rank ever holds the model."""
        for parameter, aliases in model.language_parameters().items():
            sent = dtype if parameter.dtype == DTYPES[dtype] else "f32"
            values = names.read(aliases, DTYPES[sent])
            shares = [span(parameter.shape, rank, len(self.ranks)) for rank in range(len(self.ranks))]
            each = [{"payload": values[share.start : share.stop]} if share else None for share in shares]
            self.ranks.call("fill", each, model=index, name=aliases[0], dtype=sent)
        for name in model.stored_buffers():
            if names.whole(name):
                self.ranks.call("fill", model=index, name=name, dtype="f32", payload=names.read([name], torch.float32))

    def encode_image(self, name: str, pixels_max: int, payload: torch.Tensor) -> Reply:
        if not self.tower:
            return {"refused": "the model takes no images"}, None
        try:
            return {"tokens": self.tower.encode(name, bytes(as_bytes(payload)), pixels_max)}, None
        except Exception as error:
            # Decoders raise all kinds, and the next trainer would get the same image.
            return {"refused": f"{type(error).__name__}: {error!s:.200}"}, None

    def keep_images(self, names: list[str]) -> Reply:
        if self.tower:
            self.tower.keep(names)
            self.own.free_cache()
        return DONE

    def _pass(self, name: str, each: list[dict[str, Any]], **shared: Any) -> Reply:
        """The rows of the ranks that have samples, which are the first ones."""
        for own in each:
            if (images := own["samples"].pop("images")) and self.tower:
                own.update(self.tower.arguments(images))
        replies = self.ranks.call(name, each + [dict.fromkeys(each[0])] * (len(self.ranks) - len(each)), **shared)
        return None, joined(replies[: len(each)], torch.float32)

    def logprobs(self, passes: list[Any], of_reference: bool, age: int) -> Reply:
        return self._pass("logprobs", [{"samples": samples} for samples in passes], of_reference=of_reference, age=age)

    def keep(self, versions: int) -> Reply:
        return self.ranks.call("keep", versions=versions)[0]

    def forward(self, passes: list[Any], checkpointing: list[bool], offloading: bool) -> Reply:
        self.targets = [len(samples["targets"]) for samples in passes]
        each = [{"samples": own, "checkpointing": on} for own, on in zip(passes, checkpointing)]
        return self._pass("forward", each, offloading=offloading)

    def backward(self, payload: torch.Tensor) -> Reply:
        each = [{"payload": own} for own in payload.view(torch.float32).split([2 * count for count in self.targets])]
        self.ranks.call("backward", each + [{}] * (len(self.ranks) - len(each)))
        return DONE

    def clear(self) -> Reply:
        return self.ranks.call("clear")[0]

    def norm(self) -> Reply:
        norm = math.hypot(*(own for own, _ in self.ranks.call("norm")))
        return (norm if math.isfinite(norm) else None), None

    def update(self, may_overflow: bool, **scalars: Sequence[float]) -> Reply:
        if may_overflow and not all(own for own, _ in self.ranks.call("stays_finite", **scalars)):
            return False, None
        self.ranks.call("update", **scalars)
        return True, None

    def _shares(self, slot: int, wanted: range) -> list[tuple[dict[str, Any], slice] | None]:
        """For each rank that has some of these places of a parameter: where they are in its share, and among `wanted`."""
        shares: list[tuple[dict[str, Any], slice] | None] = []
        for rank in range(len(self.ranks)):
            own = span(self.own.slots[slot].parameter.shape, rank, len(self.ranks))
            start, stop = max(own.start, wanted.start), min(own.stop, wanted.stop)
            share = {"start": start - own.start, "stop": stop - own.start}, slice(start - wanted.start, stop - wanted.start)
            shares.append(share if start < stop else None)
        return shares

    def _gather(self, slot: int, part: str, wanted: range, dtype: str) -> torch.Tensor:
        each = [share[0] if share else None for share in self._shares(slot, wanted)]
        return joined(self.ranks.call("read", each, slot=slot, part=part, dtype=dtype), DTYPES[dtype])

    def read(self, tensor: int, part: str, dtype: str) -> Reply:
        slot, piece = self.tensors[tensor]
        wanted, places = piece.extent()
        values = self._gather(slot, part, wanted, dtype)
        return None, values if places is None else values.cpu()[places]

    def write(self, tensor: int, part: str, payload: torch.Tensor) -> Reply:
        (slot, piece), values = self.tensors[tensor], payload.view(torch.float32)
        wanted, places = piece.extent()
        if places is not None:
            values = self._gather(slot, part, wanted, "f32").cpu().index_copy(0, places, values)
        each = [{**share[0], "payload": values[share[1]]} if share else None for share in self._shares(slot, wanted)]
        self.ranks.call("write", each, slot=slot, part=part)
        return DONE

    def offload(self) -> Reply:
        return self.ranks.call("offload")[0]

    def limit(self, memory_bytes: int | None) -> Reply:
        return self.ranks.call("limit", memory_bytes=memory_bytes)[0]


def serve(node: wire.Connection, ranks: Group) -> None:
    # Other ranks would be left within a collective operation.
    calls.serve(node, Coordinator(ranks), recover=ranks.own.free_cache if len(ranks) == 1 else None)
