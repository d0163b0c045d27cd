"""Where a model's parameters are in its checkpoint. transformers renames tensors when it loads them, and fuses experts."""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors import safe_open
from transformers import PreTrainedModel
from transformers.core_model_loading import revert_weight_conversion

from calls import Unsupported


@dataclass
class Piece:
    """A tensor of the checkpoint, which is a parameter or a part of one."""

    # More than one for tied parameters.
    names: list[str]
    shape: list[int]
    # The place of each of its values in the flattened parameter; `None` if it is the parameter.
    places: Callable[[], torch.Tensor] | None = None

    def extent(self) -> tuple[range, torch.Tensor | None]:
        """The stretch of the flattened parameter that holds its values, and their places in it unless they fill it in order."""
        if self.places is None:
            return range(math.prod(self.shape)), None
        places = self.places().reshape(-1)
        first = int(places.min())
        return range(first, int(places.max()) + 1), places - first


class CheckpointNames:
    """Made before adapters change the names of the model's parameters."""

    def __init__(self, model: PreTrainedModel, directory: str) -> None:
        self.model = model
        self.shapes = {name: tensor.shape for name, tensor in model.state_dict().items()}
        self.stored: dict[str, list[int]] = {}
        self.files: dict[str, Path] = {}
        for path in Path(directory).glob("*.safetensors"):
            with safe_open(path, "pt") as file:
                names = file.keys()
                self.stored.update((name, file.get_slice(name).get_shape()) for name in names)
                self.files.update(dict.fromkeys(names, path))
        for name in [name for name, shape in self.stored.items() if name.endswith(".weight_packed") and len(shape) == 2]:
            rows, words = self.stored[name]
            self.stored[name.removesuffix("_packed")] = [rows, 8 * words]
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

    def packed(self, parameter: str) -> tuple[torch.Tensor, torch.Tensor] | None:
        """The codes and the scales of a 4-bit matrix, flattened."""
        piece = self.whole(parameter)
        if not piece or f"{piece.names[0]}_packed" not in self.files:
            return None
        return self._stored(f"{piece.names[0]}_packed"), self._stored(f"{piece.names[0]}_scale")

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
                    "got none; save the model again with transformers, or train adapters on one GPU"
                )
        return pieces

    def read(self, aliases: Sequence[str], dtype: torch.dtype) -> torch.Tensor:
        """The values of the parameter with these names, flattened."""
        values = torch.empty(self.shapes[aliases[0]].numel(), dtype=dtype)
        for piece in self.pieces(aliases):
            first, *copies = (self._stored(name).to(dtype) for name in piece.names if self.stored.get(name) == piece.shape)
            if not all(first.equal(copy) for copy in copies):
                remedy = "set `tie_word_embeddings` to false"
                raise Unsupported(f"tensors {piece.names}: expected equal values, as config.json ties them, got others; {remedy}")
            values[slice(None) if piece.places is None else piece.places().reshape(-1)] = first
        return values

    def _stored(self, name: str) -> torch.Tensor:
        # The file is mapped, and would count as this process's memory for as long as it is open.
        with safe_open(self.files[name], "pt") as file:
            return file.get_tensor(name).reshape(-1)
