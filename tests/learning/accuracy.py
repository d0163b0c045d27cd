"""Scores a `transformers` model on BANKING77."""

import copy
import os
from typing import Any

import torch

from banking import Row

_EVALUATED_AT_ONCE = 32


@torch.no_grad()
def accuracy_of(heldout: list[Row], model: Any, tokenizer: Any) -> float:
    """The share of held-out messages whose greedy completion is the right word and the end token.

    That holds exactly if each of these tokens is the likeliest after those before it, which takes one forward pass.
    """
    prompts = tokenizer.apply_chat_template([task["prompt"] for task in heldout], add_generation_prompt=True)["input_ids"]
    answers = [[*tokenizer.encode(task["answer"]), tokenizer.eos_token_id] for task in heldout]
    shared = len(os.path.commonprefix(prompts))
    rows = sorted(((prompt[shared:] + answer[:-1], answer) for prompt, answer in zip(prompts, answers)), key=lambda row: len(row[0]))
    prefix = model.model(torch.tensor([prompts[0][:shared]]), use_cache=True).past_key_values
    right = 0
    for start in range(0, len(rows), _EVALUATED_AT_ONCE):
        batch = rows[start : start + _EVALUATED_AT_ONCE]
        cache = copy.deepcopy(prefix)
        cache.batch_repeat_interleave(len(batch))
        # Padding at the end needs no mask, as no token attends to later ones.
        padded = torch.nn.utils.rnn.pad_sequence([torch.tensor(tokens) for tokens, _ in batch], batch_first=True)
        hidden = model.model(padded, cache=cache, use_cache=True).last_hidden_state
        states = [row[len(tokens) - len(answer) : len(tokens)] for row, (tokens, answer) in zip(hidden, batch)]
        likeliest = model.lm_head(torch.cat(states)).argmax(-1).split([len(answer) for _, answer in batch])
        right += sum(ids.tolist() == answer for ids, (_, answer) in zip(likeliest, batch))
    return right / len(rows)
