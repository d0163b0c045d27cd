"""Tiny random models of any causal family of transformers, made by shrinking the family's default configuration."""

import copy
import itertools
import shutil

import torch
import transformers
from harness import REPOSITORY
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

FAMILIES = sorted(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES)
# That of the embedded tokenizer.
VOCAB_SIZE = 264
PARAMETERS_MAX = 20_000_000
# A family gets those that its default configuration has a number for.
SIZES = {
    VOCAB_SIZE: "vocab_size vocab_size_per_layer_input",
    256: "max_position_embeddings n_positions max_seq_len",
    128: "intermediate_size ffn_dim n_inner ffn_hidden_size intermediate_size_mlp d_ff encoder_ffn_dim decoder_ffn_dim mamba_d_ssm",
    64: "hidden_size n_embd d_model n_embed embedding_size word_embed_proj_dim lru_width",
    32: "moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size expert_ffn_hidden_size kv_lora_rank q_lora_rank",
    16: "head_dim global_head_dim v_head_dim kv_channels linear_key_head_dim linear_value_head_dim mamba_d_head mamba_head_dim "
    "mamba_d_state ssm_state_size state_size mamba_chunk_size chunk_size hidden_size_per_layer_input",
    12: "sliding_window window_size attention_chunk_size attention_window_size",
    8: "qk_rope_head_dim qk_nope_head_dim rotary_dim mamba_n_heads mamba_num_heads",
    4: "num_hidden_layers n_layer n_layers num_layers encoder_layers decoder_layers num_attention_heads n_head n_heads num_heads "
    "encoder_attention_heads decoder_attention_heads linear_num_value_heads num_experts num_local_experts n_routed_experts moe_num_experts",
    2: "num_key_value_heads linear_num_key_heads num_experts_per_tok moe_topk moe_k",
    1: "n_group topk_group n_groups mamba_n_groups first_k_dense_replace",
    0: "pad_token_id bos_token_id num_kv_shared_layers",
}
# The default configurations of these have only one of the kinds of layers that their released models mix.
MIXED_LAYERS = {"lfm2": ["conv", "full_attention"], "granitemoehybrid": ["linear_attention", "full_attention"]}
MIXED_LAYERS["lfm2_moe"] = MIXED_LAYERS["lfm2"]
ATTENTION_LAYERS = {"attn_layer_indices": [1, 3], "attn_layer_period": 2, "attn_layer_offset": 1}


def shrunk(defaults, family, more):
    given = {name: size for size, names in SIZES.items() for name in names.split() if type(defaults.get(name)) is int}
    given.update({name: value for name, value in (more | ATTENTION_LAYERS).items() if name in defaults})
    layers = next((defaults[name] for name in ("num_hidden_layers", "n_layer", "num_layers") if name in defaults), None)
    for name, value in defaults.items():
        if isinstance(value, list) and len(value) == layers:
            kinds = [kind for index, kind in enumerate(value) if kind not in value[:index]]
            given[name] = list(itertools.islice(itertools.cycle(kinds), 4))[:: -1 if kinds[-1] != value[-1] else 1]
        elif isinstance(value, dict) and "model_type" in value:
            given[name] = {**{key: own for key, own in value.items() if key != "per_layer_config"}, **shrunk(value, family, more)}
    if family in MIXED_LAYERS:
        given["layer_types"] = MIXED_LAYERS[family] * 2
    # Weights of the usual size would hide a wrong attention.
    return {**given, "initializer_range": 0.1, "eos_token_id": 257, "is_decoder": True}


def build(family):
    """Raises the last attempt's exception if none gives a model that computes."""
    kind = transformers.CONFIG_MAPPING[family]
    attempts = [{"head_dim": 16, "num_key_value_heads": 2}, {"num_key_value_heads": 4}, {"num_key_value_heads": 4, "head_dim": 8}]
    for more in attempts:
        try:
            config = kind(**shrunk(kind().to_dict(), family, more))
            with torch.device("meta"):
                parameters = transformers.AutoModelForCausalLM.from_config(copy.deepcopy(config)).num_parameters()
            assert parameters < PARAMETERS_MAX, f"{parameters:,} parameters"
            torch.manual_seed(0)
            model = transformers.AutoModelForCausalLM.from_config(config).float().eval()
            tokens = torch.arange(3, 40)[None]
            assert model(input_ids=tokens, attention_mask=(tokens > 4).long(), use_cache=False).logits[:, 2:].isfinite().all()
            return model
        except Exception:
            if more is attempts[-1]:
                raise


def write(directory, family):
    """With the embedded model's tokenizer and chat template."""
    build(family).save_pretrained(directory)
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja", "generation_config.json"):
        shutil.copy(REPOSITORY / "node/embedded" / name, directory)
