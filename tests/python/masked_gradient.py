"""Gradients of a byte-level model under a grammar, for `node/external/tests/torch/grammar.rs`.

It shares no code with the trainers: its masks come from partial matches of regular expressions, and autograd does the rest.
Usage: masked_gradient.py POLICY REFERENCE CASES_JSON, which writes `POLICY/gradient-N` for each case.
"""

import json
import sys
from typing import Any

import regex
import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM

TEMPERATURE = 1.3
KL_COEFFICIENT = 0.2
ENTROPY_BONUS = 0.3

# The character with code `n` stands for token `n`.
END = chr(257)
CALL = chr(262)
MULTIBYTE = r"[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}"
PATTERNS = {
    "enum": '"(left|leap|right)"',
    "string": rf'"([ !#-\[\]-~]|{MULTIBYTE}|\\["\\bfnrt]|\\u[0-9a-fA-F]{{4}})*"',
    "tool": rf'([\x00-\x7f]|{MULTIBYTE})*({CALL}\{{"on": ?(true|false)\}})?',
}


def allowed_after(pattern: str, tokens: list[int], vocab_size: int) -> list[int]:
    text = "".join(map(chr, tokens))
    return [token for token in range(vocab_size) if regex.fullmatch(PATTERNS[pattern] + END, text + chr(token), partial=True)]


def loss_of(policy: Any, reference: Any, case: dict[str, Any]) -> torch.Tensor:
    lost, unsigned = case["moved"]
    first = case["prompt_len"]
    vocab_size = policy.config.vocab_size
    terms = []
    for tokens, advantage in case["samples"]:
        logits = torch.cat([model(torch.tensor([tokens])).logits for model in (policy, reference)]) / TEMPERATURE
        for at in range(first + lost, len(tokens)):
            is_masked = at >= first + lost + unsigned
            allowed = allowed_after(case["pattern"], tokens[first:at], vocab_size) if is_masked else [*range(vocab_size)]
            if len(allowed) == 1:
                continue
            own, frozen = logits[:, at - 1, allowed].log_softmax(-1)
            drawn = allowed.index(tokens[at])
            entropy = -(own.exp() * own).sum()
            divergence = (own[drawn] - frozen[drawn]) ** 2 / 2
            terms.append(-advantage * own[drawn] + KL_COEFFICIENT * divergence - ENTROPY_BONUS * entropy)
    return torch.stack(terms).mean()


def main() -> None:
    torch.set_num_threads(1)
    policy, reference = (AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32) for path in sys.argv[1:3])
    for index, case in enumerate(json.loads(sys.argv[3])):
        policy.zero_grad()
        loss_of(policy, reference, case).backward()
        save_file({name: parameter.grad for name, parameter in policy.named_parameters()}, f"{sys.argv[1]}/gradient-{index}")


if __name__ == "__main__":
    main()
