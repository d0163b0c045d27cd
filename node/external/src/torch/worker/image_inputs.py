"""The features of images as arguments of a forward pass."""

import contextlib
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from transformers.modeling_outputs import BaseModelOutputWithPooling

# What the language model needs of a processor's output: Qwen gives the tokens of an image positions in its grid.
POSITION_INPUTS = ["image_grid_thw"]
TOKEN_TYPES = "mm_token_type_ids"


def are_like_text(module: Any) -> bool:
    """Whether the tokens of an image have consecutive positions and causal attention."""
    is_bidirectional = getattr(module.config.get_text_config(), "use_bidirectional_attention", None)
    return not is_bidirectional and inspect.signature(module.base_model.forward).parameters.keys().isdisjoint(POSITION_INPUTS)


def _pads_placeholders(module: Any) -> bool:
    return module.config.model_type == "gemma4"


def _mask(tokens: torch.Tensor, places: list[int]) -> torch.Tensor:
    mask = torch.zeros_like(tokens, dtype=torch.bool)
    mask.view(-1)[places] = True
    return mask


@contextlib.contextmanager
def placeholders_only_at(places: list[int], module: Any, tokens: torch.Tensor) -> Iterator[None]:
    """Gemma 4 would embed any token of an image, a video or a sound as padding. For vLLM, one that the model has sampled is text."""
    with contextlib.ExitStack() as stack:
        if _pads_placeholders(module):
            module.base_model.get_placeholder_mask = lambda *_, **__: (_mask(tokens, places), _mask(tokens, []), _mask(tokens, []))
            stack.callback(delattr, module.base_model, "get_placeholder_mask")
        yield


@dataclass
class ImageInputs:
    # Their bytes, and for each row of them the index of its token among the padded rows.
    features: torch.Tensor
    places: list[int]
    position_inputs: dict[str, list[Any]]

    def arguments(self, module: Any, tokens: torch.Tensor, dtype: torch.dtype) -> dict[str, Any]:
        is_image = _mask(tokens, self.places)
        # transformers wants a row for every placeholder. One that the model has sampled keeps its embedding, as in vLLM.
        is_placeholder = is_image if _pads_placeholders(module) else tokens == module.config.image_token_id
        rows = module.get_input_embeddings()(tokens[is_placeholder])
        rows = rows.masked_scatter(is_image[is_placeholder][:, None], self.features.view(dtype).to(tokens.device))
        arguments: dict[str, Any] = {key: torch.tensor(value, device=tokens.device) for key, value in self.position_inputs.items()}
        if TOKEN_TYPES in inspect.signature(module.base_model.forward).parameters:
            arguments[TOKEN_TYPES] = is_image.int()
        return {**arguments, "mm_encoder_outputs": {"image": BaseModelOutputWithPooling(pooler_output=[rows])}}
