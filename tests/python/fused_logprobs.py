"""The trainer's log-probabilities, plain and compiled, against autograd in f64, and the bytes that they move for each logit."""

import logging
import os
import pathlib
import sys

# The tests' plugin for vLLM turns compilation off, and a cached graph would not be counted.
os.environ.pop("TORCHDYNAMO_DISABLE", None)
os.environ["TORCHINDUCTOR_FX_GRAPH_CACHE"] = os.environ["TORCHINDUCTOR_AUTOGRAD_CACHE"] = "0"
sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "node/external/src/torch/worker"))

import torch  # noqa: E402
from torch._inductor import metrics  # noqa: E402

import fusion  # noqa: E402
import logprobs  # noqa: E402

ROWS, VOCABULARY = 7, 5003
# The output layer writes the logits in both passes, and its two backward products read their gradient.
PRODUCT_BYTES = 4 * torch.bfloat16.itemsize


def reference(logits, targets, allowed, derivatives):
    exact = logits.double().requires_grad_()
    rows = []
    for row, token, temperature, is_allowed in zip(exact, targets.tokens, targets.temperatures, allowed):
        own = (row[is_allowed] / temperature).log_softmax(0)
        rows.append(torch.stack([own[is_allowed[:token].sum()], -(own.exp() * own).sum()]))
    found = torch.stack(rows)
    return found.detach(), torch.autograd.grad(found, exact, derivatives.double())[0]


def compare(dtype, is_masked):
    logits, tokens, derivatives = 3 * torch.randn(ROWS, VOCABULARY), torch.randint(VOCABULARY, (ROWS,)), torch.randn(ROWS, 2)
    # A token that is almost certain, and logits far from 0.
    logits[0, tokens[0]], logits[1] = 12, logits[1] + 100
    allowed = (torch.rand(ROWS, VOCABULARY) < (0.3 if is_masked else 1)).scatter_(1, tokens[:, None], True)
    bits = torch.nn.functional.pad(allowed, (0, -VOCABULARY % 8)).view(ROWS, -1, 8)
    masks = (bits * 2 ** torch.arange(8)).sum(2).to(torch.uint8) if is_masked else None
    logits, targets = logits.to(dtype), logprobs.Targets(tokens, torch.linspace(0.5, 1.5, ROWS), masks)
    found = fusion.of_function(logprobs.scores)(logits, targets)
    gradient = fusion.of_function(logprobs.gradient)(logits, targets, found, derivatives)
    expected, expected_gradient = reference(logits, targets, allowed, derivatives)
    torch.testing.assert_close(found[:, :2].double(), expected, atol=3e-5, rtol=1e-5)
    torch.testing.assert_close(gradient.double(), expected_gradient, atol=1e-5, rtol=8e-3 if dtype == torch.bfloat16 else 2e-4)
    assert gradient.dtype == dtype and not gradient[~allowed].any()


torch.manual_seed(0)
for dtype in (torch.float32, torch.bfloat16):
    compare(dtype, is_masked=False)
    compare(dtype, is_masked=True)

torch._logging.set_logs(inductor_metrics=True)
logging.getLogger("torch._inductor").handlers.clear()
fusion.turn_on()
compare(torch.bfloat16, is_masked=False)
moved = PRODUCT_BYTES + metrics.num_bytes_accessed / (ROWS * VOCABULARY)
print(f"{moved:.1f} bytes for each logit")
assert PRODUCT_BYTES + 3 * torch.bfloat16.itemsize <= moved <= 24
compare(torch.bfloat16, is_masked=True)
assert fusion._is_on
