"""Writes a tiny model with random bf16 weights, without a tokenizer. Equal arguments give equal files.

    tiny_models.py OUT FAMILY [--vocab-size N] [--context N]

`qwen3_5` and `gemma4_wrapped` have a vision tower beside their language model, as the released checkpoints do.
"""

import argparse

import torch
import transformers as hf

FAMILIES = ["llama", "llama3", "phi3", "qwen2", "qwen3", "qwen3_5", "qwen3_moe", "gemma4", "gemma4_wrapped"]


def build(family: str, vocab_size: int, context: int) -> hf.PreTrainedModel:
    text = dict(
        vocab_size=vocab_size,
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=4,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=32,
        max_position_embeddings=context,
        initializer_range=0.05,
        pad_token_id=0,
        bos_token_id=1,
        eos_token_id=2,
    )
    if family == "llama":
        return hf.LlamaForCausalLM(hf.LlamaConfig(**text))
    if family == "llama3":
        rope = dict(rope_type="llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_max_position_embeddings=32)
        return hf.LlamaForCausalLM(hf.LlamaConfig(**text, rope_parameters=dict(rope, rope_theta=1e4)))
    if family in ("qwen2", "qwen3"):
        return hf.AutoModelForCausalLM.from_config(hf.AutoConfig.for_model(family, **text, tie_word_embeddings=family == "qwen3"))
    if family == "phi3":
        # The released configurations name code of their own, which transformers does not need.
        return hf.Phi3ForCausalLM(hf.Phi3Config(**text, auto_map={"AutoModelForCausalLM": "modeling_phi3.Phi3ForCausalLM"}))
    if family == "qwen3_moe":
        return hf.Qwen3MoeForCausalLM(hf.Qwen3MoeConfig(**text, num_experts=8, num_experts_per_tok=2, moe_intermediate_size=64))
    if family == "qwen3_5":
        rope = dict(rope_type="default", rope_theta=1e4, partial_rotary_factor=0.25, mrope_section=[2, 1, 1], mrope_interleaved=True)
        linear = dict(linear_key_head_dim=32, linear_value_head_dim=32, linear_num_key_heads=2, linear_num_value_heads=4)
        vision = dict(depth=1, hidden_size=64, intermediate_size=64, num_heads=2, out_hidden_size=128)
        names = ["image_token_id", "video_token_id", "vision_start_token_id", "vision_end_token_id"]
        special = {name: vocab_size - len(names) + i for i, name in enumerate(names)}
        config = hf.Qwen3_5Config(text_config=dict(text, **linear, rope_parameters=rope), vision_config=vision, **special)
        return hf.Qwen3_5ForConditionalGeneration(config)
    gemma = dict(
        text,
        sliding_window=16,
        layer_types=["sliding_attention", "full_attention"] * 2,
        global_head_dim=64,
        vocab_size_per_layer_input=vocab_size,
        hidden_size_per_layer_input=32,
    )
    if family == "gemma4":
        return hf.Gemma4ForCausalLM(hf.Gemma4TextConfig(**gemma))
    # The cap is low enough to bend the small logits of random weights.
    gemma.update(final_logit_softcapping=2.0, num_kv_shared_layers=2)
    vision = dict(hidden_size=32, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2, head_dim=16)
    config = hf.Gemma4Config(text_config=gemma, vision_config=dict(vision, position_embedding_size=16), audio_config=None)
    return hf.Gemma4ForConditionalGeneration(config)


def write(out: str, family: str, vocab_size: int = 512, context: int = 512, shard_size: str = "1GB") -> None:
    torch.manual_seed(0)
    build(family, vocab_size, context).bfloat16().save_pretrained(out, max_shard_size=shard_size)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out")
    parser.add_argument("family", choices=FAMILIES)
    parser.add_argument("--vocab-size", type=int, default=512)
    parser.add_argument("--context", type=int, default=512)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    write(arguments.out, arguments.family, arguments.vocab_size, arguments.context)
