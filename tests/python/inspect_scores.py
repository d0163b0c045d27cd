"""An evaluation's mean and standard error against those of Inspect, which must be importable. `starling` must be in PATH."""

import collections
import random
import unittest

from harness import acceptance
from inspect_ai.scorer import SampleScore, Score, mean, mean_score, stderr
from small_jobs import ROWS, Case


@acceptance
class Scores(Case):
    def test_scores_are_those_of_inspect(self):
        def agent(episode):
            episode.chat(episode.task["prompt"])
            reward = float(random.Random(episode.seed).random() < episode.task["number"] / 30)
            rewards[episode.task["number"]].append(reward)
            return reward

        rewards = collections.defaultdict(list)
        rows = [{**row, "number": number} for number, row in enumerate(ROWS[:30])]
        job = self.train(tasks=rows, heldout=rows, agent=agent, steps=0, evaluate={"at_start": True, "samples": 256}).wait()
        ours = job._entry()["evaluations"][0]["scores"]["tasks"]
        self.assertEqual(sum(map(len, rewards.values())), 256)
        # Inspect calls the episodes of a task epochs, and reduces them first.
        reduced = [SampleScore(score=mean_score()([Score(value=reward) for reward in epochs])) for epochs in rewards.values()]
        print(f"mean {ours['mean']} and {mean()(reduced)}, standard error {ours['stderr']} and {stderr()(reduced)}")
        self.assertAlmostEqual(ours["mean"], mean()(reduced), places=12)
        self.assertAlmostEqual(ours["stderr"], stderr()(reduced), places=12)


if __name__ == "__main__":
    unittest.main()
