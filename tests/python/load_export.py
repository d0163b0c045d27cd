"""load_export.py MODEL EXPORT: transformers loads all tensors of the export, and it computes otherwise than the model."""

import sys

import torch
import transformers as hf


def logits(directory: str) -> torch.Tensor:
    config = hf.AutoConfig.from_pretrained(directory)
    model, found = getattr(hf, config.architectures[0]).from_pretrained(directory, dtype=torch.float32, output_loading_info=True)
    assert not any(found.values()), found
    tokenizer = hf.AutoTokenizer.from_pretrained(directory)
    prompt = tokenizer.apply_chat_template([{"role": "user", "content": "Paint."}], return_tensors="pt")
    with torch.no_grad():
        return model(input_ids=prompt["input_ids"]).logits


difference = (logits(sys.argv[1]) - logits(sys.argv[2])).abs().max().item()
assert 0 < difference < 10, difference
