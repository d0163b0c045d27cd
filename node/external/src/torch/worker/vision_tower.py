"""The frozen vision tower, which only rank 0 has. The features of a step wait in files, as they may exceed the memory."""

import contextlib
import functools
import inspect
import io
import itertools
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import transformers
from PIL import Image, ImageOps
from safetensors.torch import load_file, save_file

from checkpoint_names import CheckpointNames
from image_inputs import POSITION_INPUTS
from language_model import LanguageModel, empty, replace_parameter


def decode(file: bytes, pixels_max: int) -> Image.Image:
    """The pixels that vLLM takes: upright, and on white where they are transparent."""
    image: Image.Image = Image.open(io.BytesIO(file), formats=["PNG", "JPEG", "WEBP"])
    if image.width * image.height > pixels_max:
        raise ValueError(f"expected at most {pixels_max} pixels, got {image.width} by {image.height}")
    with contextlib.suppress(Exception):
        image = ImageOps.exif_transpose(image)
    if not image.has_transparency_data:
        return image.convert("RGB")
    layer, white = image.convert("RGBA"), Image.new("RGB", image.size, "white")
    white.paste(layer, mask=layer)
    return white


@dataclass
class Encoded:
    # The indexes of the tokens that get features, among those of the image.
    places: list[int]
    position_inputs: dict[str, list[Any]]


class VisionTower:
    """It is loaded for the first image, and is on the GPU only while it encodes."""

    def __init__(self, path: str, config: dict[str, Any], names: CheckpointNames, device: torch.device, dtype: torch.dtype) -> None:
        self.path, self.config, self.names, self.device, self.dtype = path, config, names, device, dtype
        self.directory = Path(tempfile.mkdtemp(prefix="features-", dir=Path(__file__).parent))
        self.encoded: dict[str, Encoded] = {}

    @functools.cached_property
    def processor(self) -> Any:
        return transformers.AutoProcessor.from_pretrained(self.path, local_files_only=True, trust_remote_code=False)

    @functools.cached_property
    def module(self) -> Any:
        model = LanguageModel(empty(self.config, self.dtype, takes_images=True), self.device, self.dtype)
        of_language = {*itertools.chain(*model.language_parameters().values())}
        for name, parameter in [*model.module.named_parameters(remove_duplicate=False)]:
            is_needed = name not in of_language and "audio" not in name
            values = self.names.read([name], parameter.dtype).view(parameter.shape) if is_needed else torch.empty(0, dtype=self.dtype)
            replace_parameter(model.module, name, values)
        for name, buffer in model.module.named_buffers():
            if name in self.names.shapes and self.names.whole(name):
                buffer.view(-1).copy_(self.names.read([name], torch.float32))
        return model.module.base_model

    @torch.no_grad()
    def encode(self, name: str, file: bytes, pixels_max: int) -> list[int]:
        """Returns the tokens that replace the image's placeholder."""
        module, token = self.module.to(self.device), self.module.config.image_token_id
        placeholder = self.processor.tokenizer.convert_ids_to_tokens(token)
        inputs = self.processor(text=[placeholder], images=[[decode(file, pixels_max)]], add_special_tokens=False, return_tensors="pt")
        inputs, tokens = inputs.to(self.device, self.dtype), inputs["input_ids"][0].tolist()
        arguments = {key: inputs[key] for key in inspect.signature(module.get_image_features).parameters if key in inputs}
        features = torch.cat([*module.get_image_features(**arguments, return_dict=True).pooler_output]).flatten(0, -2)
        places = [at for at, own in enumerate(tokens) if own == token]
        if len(features) != len(places) or not features.isfinite().all():
            raise ValueError(f"expected finite features for {len(places)} tokens, got {len(features)} rows")
        save_file({"features": features.to("cpu", self.dtype).contiguous()}, self.directory / name)
        self.encoded[name] = Encoded(places, {key: inputs[key].tolist() for key in POSITION_INPUTS if key in inputs})
        return tokens

    def keep(self, names: list[str]) -> None:
        for name in self.encoded.keys() - names:
            del self.encoded[name]
            (self.directory / name).unlink()
        if "module" in vars(self):
            self.module.cpu()

    def arguments(self, images: dict[str, str]) -> dict[str, Any]:
        """What a rank needs for a pass that has these images, by the ascending indexes of their first tokens."""
        own = [self.encoded[name] for name in images.values()]
        places = [int(start) + at for start, image in zip(images, own) for at in image.places]
        position_inputs = {key: [row for image in own for row in image.position_inputs[key]] for key in own[0].position_inputs}
        features = torch.cat([load_file(self.directory / name)["features"] for name in images.values()])
        return {"images": {"places": places, "position_inputs": position_inputs}, "payload": features}
