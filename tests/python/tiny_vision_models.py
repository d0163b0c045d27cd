"""Tiny vision-language models with random weights, with their tokenizers and processors."""

import dataclasses
import json
import os
import pathlib

import family_tokenizer
import tiny_models
import torch
import transformers as hf

PLAIN_TEMPLATE = (
    "{% for m in messages %}{{ m.role }}: {% if m.content is string %}{{ m.content }}{% else %}{% for part in m.content %}"
    "{{ '<image>' if part.type == 'image' else part.text }}{% endfor %}{% endif %}<end_of_utterance>{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)
TILES = [f"<row_{row}_col_{column}>" for row in (1, 2) for column in (1, 2)]
END = "<end_of_utterance>"
IDEFICS = family_tokenizer.Family(["<pad>", END, "<fake_token_around_image>", "<global-img>", *TILES], [], {"eos_token": END}, [END])
NAMED = {
    "idefics3": {"image": "<image>"},
    "qwen3_5": {"image": "<|image_pad|>", "video": "<|video_pad|>", "vision_start": "<|vision_start|>", "vision_end": "<|vision_end|>"},
    "gemma4": {"image": "<|image|>", "boi": "<|image>", "eoi": "<image|>", "video": "<|video|>"}
    | {"audio": "<|audio|>", "boa": "<|audio>", "eoa": "<audio|>"},
}


def write(out, family):
    torch.manual_seed(0)
    real = {"qwen3_5": "qwen3_5_nothink", "gemma4": "gemma4_v10"}.get(family)
    template = pathlib.Path(os.environ["STARLING_TEST_TRL_TEMPLATES"], f"{real}.jinja").read_text() if real else PLAIN_TEMPLATE
    tokens, named = family_tokenizer.FAMILIES.get(family, IDEFICS), {f"{name}_token": text for name, text in NAMED[family].items()}
    trained = family_tokenizer.make_tokenizer(dataclasses.replace(tokens, special=[*tokens.special, *named.values()]), template)
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=trained, extra_special_tokens=named, **tokens.named)
    shared = {"tokenizer": tokenizer, "chat_template": template}
    config = tiny_models.build({"idefics3": "llama", "gemma4": "gemma4_wrapped"}.get(family, family), len(tokenizer), 4096).config
    if family == "idefics3":
        vision = dict(hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2, image_size=64, patch_size=16)
        # With smaller weights all tokens are nearly equally likely, whatever the image shows.
        config.initializer_range = 0.1
        config = hf.Idefics3Config(text_config=config.to_dict(), vision_config=vision, scale_factor=2, pad_token_id=0)
        images = hf.Idefics3ImageProcessor(size={"longest_edge": 128}, max_image_size={"longest_edge": 64})
        processor = hf.Idefics3Processor(images, image_seq_len=4, **shared)
    elif family == "qwen3_5":
        images = hf.Qwen2VLImageProcessor(size={"shortest_edge": 64**2, "longest_edge": 160**2}, patch_size=16)
        processor = hf.Qwen3VLProcessor(images, video_processor=hf.Qwen3VLVideoProcessor(), **shared)
    else:
        config.vision_config.update({"position_embedding_size": 256, "default_output_length": 70})
        others = {"feature_extractor": hf.Gemma4AudioFeatureExtractor(), "video_processor": hf.Gemma4VideoProcessor()}
        processor = hf.Gemma4Processor(image_processor=hf.Gemma4ImageProcessor(max_soft_tokens=70), **others, **shared)
    for name, text in named.items():
        setattr(config, f"{name}_id", trained.token_to_id(text))
    hf.AutoModelForImageTextToText.from_config(config).bfloat16().save_pretrained(out)
    processor.save_pretrained(out)
    (out / "generation_config.json").write_text(json.dumps({"eos_token_id": [trained.token_to_id(text) for text in tokens.ends]}))
    return out
