"""The features of images as arguments of a forward pass."""

import inspect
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


@dataclass
class ImageInputs:
    # Their bytes, and for each row of them the index of its token among the padded rows.
    features: torch.Tensor
    places: list[int]
    position_inputs: dict[str, list[Any]]

    def arguments(self, module: Any, tokens: torch.Tensor, dtype: torch.dtype) -> dict[str, Any]:
        is_image = torch.zeros_like(tokens, dtype=torch.bool)
        is_image.view(-1)[self.places] = True
        # transformers wants a row for every placeholder. One that the model has sampled keeps its embedding, as in vLLM.
        is_placeholder = tokens == module.config.image_token_id
        rows = module.get_input_embeddings()(tokens[is_placeholder])
        rows = rows.masked_scatter(is_image[is_placeholder][:, None], self.features.view(dtype).to(tokens.device))
        arguments: dict[str, Any] = {key: torch.tensor(value, device=tokens.device) for key, value in self.position_inputs.items()}
        if TOKEN_TYPES in inspect.signature(module.base_model.forward).parameters:
            arguments[TOKEN_TYPES] = is_image.int()
        return {**arguments, "mm_encoder_outputs": {"image": BaseModelOutputWithPooling(pooler_output=[rows])}}
