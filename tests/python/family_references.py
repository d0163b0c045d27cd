"""family_references.py create|score FOLDER: tiny models with adapters, and their log-probabilities by transformers and PEFT.

Between the two, `node/external/tests/vllm/llama_cpp.rs` writes each model's 4-bit base into its folder `int4`.
"""

import json
import pathlib
import sys

import peft
import tiny_models
import torch
import transformers as hf

# With 255 tokens, an engine can list the whole distribution.
VOCAB_SIZE = 255
TOKENS = [3 + (7 * i * i + i) % 240 for i in range(48)]


def create(folder):
    model = tiny_models.build(folder.name, VOCAB_SIZE, 512)
    # Norms and biases begin as constants, which would hide a wrong order.
    for name, tensor in model.state_dict().items():
        if tensor.ndim == 1:
            tensor += 0.1 * torch.randn_like(tensor)
        # Gemma does not scale its attention scores, which real models make up for in this norm.
        if folder.name.startswith("gemma") and "k_norm" in name:
            tensor *= 0.2
    model.bfloat16().save_pretrained(folder)
    (folder / "int4").mkdir()
    linear = [name for name, module in model.named_modules() if isinstance(module, torch.nn.Linear)]
    targets = [name for name in linear if ".layers." in name and "vis" not in name]
    config = peft.LoraConfig(r=4, lora_alpha=2, target_modules=targets, init_lora_weights=False)
    peft.get_peft_model(model, config).save_pretrained(folder / "adapter")


def score(folder, adapter):
    config = json.loads((folder / "config.json").read_text())
    options = {"quantization_config": hf.CompressedTensorsConfig(run_compressed=False)} if "quantization_config" in config else {}
    base = getattr(hf, config["architectures"][0]).from_pretrained(folder, dtype=torch.float32, **options)
    model = peft.PeftModel.from_pretrained(base.float(), adapter)

    def logprobs():
        return model(input_ids=torch.tensor([TOKENS])).logits[0, :-1].log_softmax(-1).tolist()

    right = logprobs()
    # Qwen3.5's value heads stay in their order in one matrix, or the queries get Llama's order once too often.
    layer, shape = ("in_proj_z", (1, 2, 2, -1)) if "qwen3_5" in config["model_type"] else ("q_proj", (-1, 2, 16, 128))
    for name, weight in model.named_parameters():
        if f"{layer}.base_layer.weight" in name:
            weight.data = weight.view(shape).transpose(1, 2).reshape(weight.shape)
    (folder / "reference").write_text(json.dumps({"tokens": TOKENS, "right": right, "permuted": logprobs()}))


torch.set_num_threads(1)
torch.set_grad_enabled(False)
torch.manual_seed(0)
for family in ["llama3", "qwen2", "qwen3", "qwen3_5", "gemma4", "gemma4_wrapped"]:
    path = pathlib.Path(sys.argv[2], family)
    if sys.argv[1] == "create":
        create(path)
    else:
        score(path, path / "adapter")
        score(path / "int4", path / "adapter")
