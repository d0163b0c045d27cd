"""The memory of the trainer's logits against its estimate, as PyTorch's allocator counts it. It needs the Python of the CUDA stub."""

import itertools
import sys
import unittest
from unittest import mock

import torch
import transformers
from harness import REPOSITORY, acceptance

sys.path.insert(0, str(REPOSITORY / "node/external/src/torch/worker"))

import fusion
import memory
import starling_noise
from language_model import LanguageModel, Pass

DEVICE = torch.device("cuda:0")
TOKENS, VOCAB_SIZE = 2000, 151_936
SHAPE = {"hidden_size": 256, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1, "num_key_value_heads": 1}


def small_model(family, dtype, trains_head):
    config = transformers.CONFIG_MAPPING[family](vocab_size=VOCAB_SIZE, tie_word_embeddings=False, **SHAPE)
    with DEVICE:
        module = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype).eval().requires_grad_(False)
    module.model.norm.requires_grad_()
    module.lm_head.requires_grad_(trains_head)
    model = LanguageModel(module, DEVICE, dtype)
    model.has_own_head = True
    return model


def peak_bytes(model, of_volunteer):
    """Of the output layer alone. A volunteer's tokens are checked, and here they also follow a grammar."""
    keys, indexes = ([it if of_volunteer else None] * TOKENS for it in (1, 0))
    batch = Pass(DEVICE, [[5] * TOKENS], [*range(TOKENS)], [5] * TOKENS, [1.0] * TOKENS, keys, masks=[[-1]], mask_indexes=indexes)
    states = torch.zeros(TOKENS, SHAPE["hidden_size"], dtype=model.dtype, device=DEVICE, requires_grad=True)
    # The second pass finds the gradients allocated, which are no part of the estimate.
    for _ in range(2):
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        with mock.patch.object(model, "states", return_value=states):
            model.forward(batch, checkpointing=False, offloading=False)
        model.backward(torch.zeros(TOKENS, 2, device=DEVICE))
    return torch.cuda.max_memory_allocated() - before


@acceptance
class Logits(unittest.TestCase):
    # The stub computes no values, so the kernel cannot give the test vectors.
    @mock.patch.object(starling_noise, "kernel_for", lambda _: starling_noise.fused_with_noise)
    def test_every_way_to_compute_them_stays_within_the_estimate(self):
        both = (False, True)
        for family, dtype, trains_head in itertools.product(("llama", "gemma2"), (torch.bfloat16, torch.float32), both):
            model = small_model(family, dtype, trains_head)
            for is_fused, of_volunteer in itertools.product(both, both):
                case = {"family": family, "dtype": dtype, "trains_head": trains_head, "is_fused": is_fused, "of_volunteer": of_volunteer}
                with self.subTest(**case), mock.patch.object(fusion, "_is_on", is_fused):
                    share = peak_bytes(model, of_volunteer) / memory.logits_bytes(model)
                    print(f"{case}: {share:.2f} of the estimate")
                    self.assertEqual(fusion.is_on(), is_fused)
                    self.assertTrue(0.5 < share <= 1, share)
