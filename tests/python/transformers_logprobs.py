"""Loads models as a user would, and prints the log-probabilities of some tokens under each as JSON.

    transformers_logprobs.py TOKENS_AS_JSON DIRECTORY...

A directory has whole weights, or a PEFT adapter that names its base.
"""

import json
import sys
import warnings
from pathlib import Path

import peft
import torch
import transformers as hf


def load(directory):
    if (directory / "adapter_config.json").exists():
        base = load(Path(peft.PeftConfig.from_pretrained(directory).base_model_name_or_path))
        if hasattr(base.config, "quantization_config"):
            # PEFT needs unpacked matrices. The first pass unpacks them exactly, whereas `dequantize=True` rounds them to 16 bits.
            base(input_ids=torch.tensor([[0]]))
        with warnings.catch_warnings():
            warnings.filterwarnings("error", message=".*missing adapter keys.*")
            return peft.PeftModel.from_pretrained(base, directory)
    is_wrapper = "text_config" in json.loads((directory / "config.json").read_text())
    kind = hf.AutoModelForImageTextToText if is_wrapper else hf.AutoModelForCausalLM
    model, found = kind.from_pretrained(directory, dtype=torch.float32, output_loading_info=True)
    assert not any(found.values()), found
    return model


@torch.no_grad()
def logprobs(model, tokens):
    return model(input_ids=tokens[None]).logits[0, :-1].log_softmax(-1).gather(1, tokens[1:, None])[:, 0].tolist()


hf.logging.disable_progress_bar()
if __name__ == "__main__":
    print(json.dumps([logprobs(load(Path(directory)), torch.tensor(json.loads(sys.argv[1]))) for directory in sys.argv[2:]]))
