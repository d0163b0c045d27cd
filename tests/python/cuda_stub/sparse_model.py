"""sparse_model.py DIRECTORY: writes a checkpoint in the shapes of its `config.json`, as a sparse file of zeros."""

import json
import math
import pathlib
import sys

import tokenizers
import torch
import transformers

directory = pathlib.Path(sys.argv[1])
config = transformers.AutoConfig.from_pretrained(directory)
with torch.device("meta"):
    model = getattr(transformers, config.architectures[0])(config)
header, end = {"__metadata__": {"format": "pt"}}, 0
for name, tensor in sorted(model.state_dict().items()):
    parts = [("", "BF16", 2, list(tensor.shape))] if name != "lm_head.weight" or not config.tie_word_embeddings else []
    if hasattr(config, "quantization_config") and name.endswith("_proj.weight"):
        rows, columns = tensor.shape
        parts = [("_packed", "I32", 4, [rows, columns // 8]), ("_scale", "BF16", 2, [rows, columns // 32]), ("_shape", "I64", 8, [2])]
    for ending, dtype, size, shape in parts:
        header[name + ending] = {"dtype": dtype, "shape": shape, "data_offsets": [end, end := end + size * math.prod(shape)]}
encoded = json.dumps(header).encode()
encoded += b" " * (-len(encoded) % 8)
with open(directory / "model.safetensors", "wb") as file:
    file.write(len(encoded).to_bytes(8, "little") + encoded)
    file.truncate(8 + len(encoded) + end)
if config.model_type == "qwen3_5":
    # With a processor vLLM loads the vision tower, and reserves memory for the largest image.
    named = {"image": "<|image_pad|>", "video": "<|video_pad|>", "vision_start": "<|vision_start|>", "vision_end": "<|vision_end|>"}
    special = {getattr(config, f"{name}_token_id"): text for name, text in named.items()}
    vocabulary = {special.get(number, f"t{number}"): number for number in range(max(special) + 1)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "t1"))
    words.add_special_tokens(list(named.values()))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="t2")
    images = transformers.Qwen2VLImageProcessor(size={"shortest_edge": 256**2, "longest_edge": 4096**2}, patch_size=16)
    transformers.Qwen3VLProcessor(images, tokenizer, transformers.Qwen3VLVideoProcessor()).save_pretrained(directory)
