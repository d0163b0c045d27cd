"""A verifiers taskset: dates in several notations are to be rewritten in ISO 8601."""

import datetime
import random
import re
from collections.abc import Iterator

import verifiers.v1 as vf

__all__ = ["DateTaskset"]

NOTATIONS = ("%B %d, %Y", "%d %B %Y", "%a, %d %b %Y")
FIRST_DAY = datetime.date(1970, 1, 1)
DAYS = 20_000


class DateData(vf.TaskData):
    answer: str


class DateTask(vf.Task[DateData]):
    @vf.reward(weight=1.0)
    async def correct(self, trace: vf.Trace) -> float:
        # A reply that offers several dates earns nothing.
        return float(set(re.findall(r"\d+-\d+-\d+", trace.last_reply)) == {self.data.answer})


class DateTaskset(vf.Taskset[DateTask, vf.TasksetConfig]):
    def load(self) -> Iterator[DateTask]:
        rng = random.Random(0)
        for days in rng.sample(range(DAYS), DAYS):
            date = FIRST_DAY + datetime.timedelta(days)
            prompt = [
                vf.UserMessage(content="Write this date as YYYY-MM-DD: July 20, 1969"),
                vf.AssistantMessage(content="1969-07-20"),
                vf.UserMessage(content=f"Write this date as YYYY-MM-DD: {date.strftime(rng.choice(NOTATIONS))}"),
            ]
            yield DateTask(DateData(prompt=prompt, answer=date.isoformat()), self.config.task)
