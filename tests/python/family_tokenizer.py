#!/usr/bin/env python3
"""Gives a tiny random model the special tokens and the chat template of a real family of models.

    family_tokenizer.py MODEL_DIR qwen3_5|qwen3_moe|gemma4 TEMPLATE_FILE

The tokenizer has a token for each byte, the family's special tokens, and the most frequent words of the template.
"""

import argparse
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers, trainers

# The last ids of a vocabulary of 512 stay free for the image and video tokens of a tiny model's configuration.
TOKENS_MAX = 500


@dataclass(frozen=True)
class Family:
    special: list[str]
    # Tokens that the real tokenizer has added without calling them special.
    added: list[str]
    named: dict[str, str]
    ends: list[str]


QWEN = Family(
    special=["<|endoftext|>", "<|im_start|>", "<|im_end|>"],
    added=["<tool_call>", "</tool_call>", "<tool_response>", "</tool_response>", "<think>", "</think>"],
    named={"eos_token": "<|im_end|>", "pad_token": "<|endoftext|>"},
    ends=["<|im_end|>", "<|endoftext|>"],
)
GEMMA = Family(
    special=[
        "<pad>", "<eos>", "<bos>", "<|turn>", "<turn|>", "<|think|>", "<|channel>", "<channel|>", "<|tool>", "<tool|>",
        "<|tool_call>", "<tool_call|>", "<|tool_response>", "<tool_response|>", '<|"|>',
    ],
    added=[],
    named={"bos_token": "<bos>", "eos_token": "<eos>", "pad_token": "<pad>"},
    ends=["<eos>", "<turn|>", "<|tool_response>"],
)
FAMILIES = {"qwen3_5": QWEN, "qwen3_moe": QWEN, "gemma4": GEMMA}


def make_tokenizer(family: Family, template: str) -> Tokenizer:
    """Learns its merges from the template, whose instructions fill most of a prompt with tools."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=TOKENS_MAX - len(family.added), special_tokens=family.special,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(), show_progress=False,
    )
    tokenizer.train_from_iterator(template.replace("\\n", "\n").split(), trainer)
    tokenizer.add_tokens([AddedToken(text, special=False, normalized=False) for text in family.added])
    return tokenizer


def write_json(path: Path, content: dict[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=2) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model_dir", type=Path)
    parser.add_argument("family", choices=FAMILIES)
    parser.add_argument("template_file", type=Path)
    args = parser.parse_args()
    family, template = FAMILIES[args.family], args.template_file.read_text()
    config = json.loads((args.model_dir / "config.json").read_text())

    tokenizer = make_tokenizer(family, template)
    tokenizer.save(str(args.model_dir / "tokenizer.json"))
    write_json(args.model_dir / "tokenizer_config.json", {"tokenizer_class": "PreTrainedTokenizerFast", **family.named})
    (args.model_dir / "chat_template.jinja").write_text(template)

    ids = {f"{name}_id": tokenizer.token_to_id(text) for name, text in family.named.items()}
    ids["eos_token_id"] = [tokenizer.token_to_id(text) for text in family.ends]
    write_json(args.model_dir / "generation_config.json", ids)
    for part in (config, config.get("text_config", {})):
        part.update({"bos_token_id": None, **ids})
    write_json(args.model_dir / "config.json", config)


if __name__ == "__main__":
    main()
