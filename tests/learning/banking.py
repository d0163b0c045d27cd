"""The task of the learning curves: naming the intent of a message to a bank in one word.

The messages and their labels are BANKING77 (Casanueva et al., arXiv:2003.04807, CC BY 4.0), from the folder `banking_data`
of github.com/PolyAI-LDN/task-specific-datasets.
"""

import csv
import random
from pathlib import Path
from typing import Any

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

        self.training = [task(*row) for row in train if row not in examples]
        self.heldout = [task(*row) for row in _read(folder / "test.csv")]

    def tasks(self, seed: int, count: int) -> list[Row]:
        """Equally many tasks of each intent. A run uses each once, so both trainers see the same ones, each in its own order."""
        draw = random.Random(seed)
        of_intents = [[task for task in self.training if task["answer"] == word] for word in INTENTS.values()]
        return [task for tasks in of_intents for task in draw.sample(tasks, count // len(INTENTS))]


def correct(completions: list[list[Row]], answer: list[str], **_: Any) -> list[float]:
    return [float(completion[0]["content"] == word) for completion, word in zip(completions, answer)]


def _read(path: Path) -> list[tuple[str, str]]:
    with path.open(newline="") as file:
        return [(row["text"].strip(), INTENTS[row["category"]]) for row in csv.DictReader(file) if row["category"] in INTENTS]
