"""The values of the sampler's Triton kernels, under Triton's interpreter. `node/external/tests/vllm` runs it."""

import contextlib
import io
import math
import os
import pathlib
import random
import sys

os.environ["TRITON_INTERPRET"] = "1"
SOURCES = pathlib.Path(__file__).parents[2] / "node/external/src"
sys.path[:0] = [str(SOURCES / "vllm"), str(SOURCES / "torch/worker")]

import torch  # noqa: E402

import int4  # noqa: E402
import starling_draw  # noqa: E402
import starling_kernels  # noqa: E402
import starling_noise  # noqa: E402
from starling_draw import Row, draw_fused, draw_unfused, draws_rightly  # noqa: E402

CPU = torch.device("cpu")
# Temperature, top-k, top-p and min-p.
SETTINGS = [0.01, 0.7, 1, 2, 5], [0, 0, 1, 3, 20, 9999], [1, 1, 0.3, 0.9], [0, 0, 0.1, 1]

assert int4.fused_is_right(CPU, torch.float32)
# The interpreter takes its time for each block, whatever its size.
block, starling_kernels.BLOCK = starling_kernels.BLOCK, 1 << 16
assert starling_noise.gives_test_vectors(starling_noise.fused_with_noise, CPU)
assert draws_rightly(draw_fused, CPU) and draws_rightly(draw_unfused, CPU)
# The check notices another key, a mask or a truncation that is ignored, and another temperature.
for change in [{"key": 1}, {"mask_row": -1}, {"top_k": 0}, {"top_p": 1}, {"min_p": 0}, {"temperature": 0.51}]:
    assert not draws_rightly(lambda *tensors, it=change: draw_unfused(*tensors[:3], [row._replace(**it) for row in tensors[3]]), CPU)

torch.manual_seed(0)
random.seed(0)
starling_draw.CHUNK_LOGITS, starling_kernels.BLOCK = 20_000, block
for vocab_size in [4, 264, 5000]:
    logits, scores = 3 * torch.randn(2, 40, vocab_size)
    logits[3, 1], logits[4, 1:], scores[5], scores[6, :2] = math.nan, -math.inf, 1.0, -math.inf
    masks = torch.randint(-(2**31), 2**31, (4, -(-vocab_size // 32)), dtype=torch.int32) | 4
    rows = [Row(i, i, i % 5 - 1, random.getrandbits(32), i % 4 == 1, *map(random.choice, SETTINGS)) for i in range(2, 40)]
    found, expected = logits.clone(), logits.clone()
    draw_fused(found, scores, masks, rows)
    draw_unfused(expected, scores, masks, rows)
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-4, equal_nan=True)
    assert torch.equal(found[:2], logits[:2]) and found[3].isnan().any()


def refuse():
    raise RuntimeError("no compiler")


for check, reason in [(refuse, "no compiler"), (lambda: False, "test vectors")]:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert not starling_noise.works(check, torch.device("cuda"), "draw")
    assert output.getvalue().count("starling warns: ") == 1 and reason in output.getvalue()
