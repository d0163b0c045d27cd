"""Imports the engines, and computes a tiny model's LoRA gradient: on the CPU, and on the GPU if the argument is cuda."""

import sys

import peft
import torch
import transformers
from vllm.platforms import current_platform

torch.manual_seed(0)
config = transformers.AutoConfig.for_model(
    "llama", vocab_size=64, hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2
)
model = peft.get_peft_model(
    transformers.AutoModelForCausalLM.from_config(config), peft.LoraConfig(target_modules="all-linear")
)


def gradient(device: str) -> torch.Tensor:
    tokens = torch.arange(16, device=device)[None]
    loss = model.to(device)(input_ids=tokens, labels=tokens).loss
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return torch.cat([part.flatten() for part in torch.autograd.grad(loss, trained)]).cpu()


expected = gradient("cpu")
if not expected.norm() > 0:
    sys.exit(f"expected a gradient on the CPU, got one of norm {expected.norm()}")
if sys.argv[1] == "cuda":
    error = (gradient("cuda") - expected).norm() / expected.norm()
    if not error < 0.01:
        sys.exit(f"expected the CPU's gradient on the GPU, got one that differs by {error:.1%}")
    if not current_platform.is_cuda():
        sys.exit("PyTorch finds the GPU, but vLLM does not: check `nvidia-smi`")
