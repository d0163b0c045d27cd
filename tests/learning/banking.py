"""The task of the learning curves: naming the intent of a message to a bank in one word.

The messages and their labels are BANKING77 (Casanueva et al., arXiv:2003.04807, CC BY 4.0), from the folder `banking_data`
of github.com/PolyAI-LDN/task-specific-datasets.
"""

import copy
import csv
import os
import random
from pathlib import Path
from typing import Any

import torch

Row = dict[str, Any]

# The data set's intents, and the word that stands for each.
INTENTS = {
    "card_arrival": "delivery",
    "change_pin": "pin",
    "exchange_rate": "exchange",
    "request_refund": "refund",
    "lost_or_stolen_phone": "phone",
    "age_limit": "age",
    "terminate_account": "close",
    "cancel_transfer": "cancel",
}
_EVALUATED_AT_ONCE = 32


class Banking:
    def __init__(self, folder: Path) -> None:
        train = _read(folder / "train.csv")
        # The shortest message of each intent is its example, because TRL computes the prompt once for each episode.
        examples = [min((row for row in train if row[1] == word), key=lambda row: len(row[0])) for word in INTENTS.values()]
        shared = [{"role": "system", "content": "Name the topic in one word."}]
        for text, word in examples:
            shared += [{"role": "user", "content": text}, {"role": "assistant", "content": word}]

        def task(text: str, word: str) -> Row:
            return {"prompt": [*shared, {"role": "user", "content": text}], "answer": word}

        self._train = [task(*row) for row in train if row not in examples]
        self.heldout = [task(*row) for row in _read(folder / "test.csv")]

    def tasks(self, seed: int, count: int) -> list[Row]:
        """Equally many tasks of each intent. A run uses each once, so both trainers see the same ones, each in its own order."""
        draw = random.Random(seed)
        of_intents = [[task for task in self._train if task["answer"] == word] for word in INTENTS.values()]
        return [task for tasks in of_intents for task in draw.sample(tasks, count // len(INTENTS))]

    @torch.no_grad()
    def accuracy(self, model: Any, tokenizer: Any) -> float:
        """The share of held-out messages whose greedy completion is the right word and the end token.

        That holds exactly if each of these tokens is the likeliest after those before it, which takes one forward pass.
        """
        prompts = tokenizer.apply_chat_template([task["prompt"] for task in self.heldout], add_generation_prompt=True)["input_ids"]
        answers = [[*tokenizer.encode(task["answer"]), tokenizer.eos_token_id] for task in self.heldout]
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


def correct(completions: list[list[Row]], answer: list[str], **_: Any) -> list[float]:
    return [float(completion[0]["content"] == word) for completion, word in zip(completions, answer)]


def _read(path: Path) -> list[tuple[str, str]]:
    with path.open(newline="") as file:
        return [(row["text"].strip(), INTENTS[row["category"]]) for row in csv.DictReader(file) if row["category"] in INTENTS]
