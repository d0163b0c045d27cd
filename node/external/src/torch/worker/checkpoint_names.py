"""Where a model's parameters are in its checkpoint. transformers renames tensors when it loads them, and fuses experts."""

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import safe_open
from transformers import PreTrainedModel
from transformers.core_model_loading import revert_weight_conversion


class Unsupported(Exception):
    """The model cannot be trained in this way, however often it is tried."""


@dataclass
class Piece:
    """A tensor of the checkpoint, which is a parameter or a part of one."""

    # More than one for tied parameters.
    names: list[str]
    shape: list[int]
    # The place of each of its values in the flattened parameter; `None` if it is the parameter.
    places: Callable[[], torch.Tensor] | None = None

    def take(self, whole: torch.Tensor) -> torch.Tensor:
        return whole if self.places is None else whole.take(self.places().to(whole.device))

    def put(self, whole: torch.Tensor, values: torch.Tensor) -> None:
        if self.places is None:
            whole.copy_(values.view(whole.shape))
        else:
            whole.put_(self.places().to(whole.device), values.to(whole.device))


class CheckpointNames:
    """Made before adapters change the names of the model's parameters."""

    def __init__(self, model: PreTrainedModel, directory: str) -> None:
        self.model = model
        self.shapes = {name: parameter.shape for name, parameter in model.named_parameters(remove_duplicate=False)}
        self.stored: dict[str, list[int]] = {}
        for path in Path(directory).glob("*.safetensors"):
            with safe_open(path, "pt") as file:
                names = file.keys()
                self.stored.update((name, file.get_slice(name).get_shape()) for name in names)
        # Files are written in the order of names, in which the pieces of a layer's two fused parameters alternate.
        self.places = functools.lru_cache(maxsize=2)(self._places)

    def _revert(self, parameter: str, values: torch.Tensor) -> dict[str, torch.Tensor]:
        # Some checkpoints, such as GPT-2's, were saved without the prefix of the base model.
        def stored_name(name: str) -> str:
            short = name.removeprefix(f"{self.model.base_model_prefix}.")
            return short if name not in self.stored and short in self.stored else name

        return {stored_name(name): piece for name, piece in revert_weight_conversion(self.model, {parameter: values}).items()}

    def _places(self, parameter: str) -> dict[str, torch.Tensor]:
        """The conversion only moves values, so applied to their indexes it tells where each one goes."""
        shape = self.shapes[parameter]
        return self._revert(parameter, torch.arange(shape.numel()).view(shape))

    def _places_of(self, parameter: str, name: str) -> torch.Tensor:
        return self.places(parameter)[name]

    def _pieces(self, parameter: str) -> list[Piece]:
        whole = torch.empty(self.shapes[parameter], device="meta")
        return [
            Piece([name], list(piece.shape), None if piece is whole else functools.partial(self._places_of, parameter, name))
            for name, piece in self._revert(parameter, whole).items()
        ]

    def _is_stored(self, piece: Piece) -> bool:
        return any(self.stored.get(name) == piece.shape for name in piece.names)

    def whole(self, parameter: str) -> Piece | None:
        """The parameter's tensor, if the checkpoint has it as it is."""
        piece, *others = self._pieces(parameter)
        return piece if not others and piece.places is None and self._is_stored(piece) else None

    def pieces(self, aliases: Sequence[str]) -> list[Piece]:
        """The tensors of a parameter that has these names in the model."""
        pieces = self._pieces(aliases[0])
        for alias in aliases[1:]:
            for piece, same in zip(pieces, self._pieces(alias)):
                piece.names += same.names
        for piece in pieces:
            if not self._is_stored(piece):
                raise Unsupported(
                    f"parameter `{aliases[0]}`: expected a tensor `{piece.names[0]}` of shape {piece.shape} in the checkpoint, "
                    "got none; train adapters instead, or save the model again with transformers"
                )
        return pieces
