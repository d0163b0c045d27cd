"""sparse_model.py CONFIG DIRECTORY: writes a checkpoint in the shapes of a `config.json`, as a sparse file of zeros."""

import json
import pathlib
import sys

import torch
import transformers

text, directory = pathlib.Path(sys.argv[1]).read_text(), pathlib.Path(sys.argv[2])
directory.mkdir(parents=True, exist_ok=True)
(directory / "config.json").write_text(text)
config = transformers.AutoConfig.from_pretrained(directory)
with torch.device("meta"):
    model = getattr(transformers, config.architectures[0])(config)
header, end = {"__metadata__": {"format": "pt"}}, 0
for name, tensor in sorted(model.state_dict().items()):
    if name != "lm_head.weight" or not config.tie_word_embeddings:
        header[name] = {"dtype": "BF16", "shape": list(tensor.shape), "data_offsets": [end, end := end + 2 * tensor.numel()]}
encoded = json.dumps(header).encode()
encoded += b" " * (-len(encoded) % 8)
with open(directory / "model.safetensors", "wb") as file:
    file.write(len(encoded).to_bytes(8, "little") + encoded)
    file.truncate(8 + len(encoded) + end)
