"""The size of updates, and a learning rate that follows it. `starling` must be in PATH."""

import itertools
import unittest

from harness import Node, starling, until
from small_jobs import ROWS, Case

LORA = {"lora": {"rank": 4}, "schedule": {"shape": "constant"}}


def metric(steps, name):
    return [step.metrics.get(f"train/{name}") for step in steps]


def varied(completions, **_):
    """Differs within almost every group, so that every step trains."""
    return [sum(completion[0]["content"].encode()) % 7 for completion in completions]


class Steering(Case):
    def steer(self, rate, target, **keys):
        trainer = {**LORA, "learning_rate": rate, "update_kl_target": target}
        sizes = {"groups_per_step": 4, "group_size": 8, "staleness_max": 0, "sampling": {"max_tokens": 4, "temperature": 2}}
        return self.train(tasks=ROWS, trainer=trainer, **{"reward": varied, **sizes, **keys})

    def test_a_job_reports_its_defaults_and_the_size_of_its_first_update(self):
        sizes = {"steps": 2, "group_size": 8, "sampling": {"max_tokens": 4, "temperature": 2}}
        steps = list(self.train(tasks=ROWS, reward=varied, trainer={"lora": {"rank": 4}}, **sizes))
        self.assert_told(r"learning rate defaults to 1e-3 and decays linearly; LoRA's alpha is 32")
        self.assert_told(r"DPPO")
        self.assertEqual(metric(steps, "learning_rate"), [1e-3, 5e-4])
        self.assertGreater(metric(steps, "update_kl")[0], 0)

    def test_naming_the_default_rate_and_a_part_of_the_algorithm_changes_nothing(self):
        base = {"trainer": {"lora": {"rank": 4}}}
        tuned = {"trainer": {"lora": {"rank": 4}, "learning_rate": 1e-3}, "algorithm": {"entropy_bonus": 0}}
        keys = {"tasks": ROWS, "reward": varied, "steps": 3, "staleness_max": 0, "group_size": 8, "sampling": {"max_tokens": 4}}
        jobs = [self.train(model={"name": name, "from": "embedded"}, **keys, **it) for name, it in {"base": base, "trial": tuned}.items()]
        courses = [[metric(steps, name) for name in ("learning_rate", "masked_fraction", "loss")] for steps in map(list, jobs)]
        for first, second in zip(*courses):
            self.assertEqual([round(value, 5) for value in first], [round(value, 5) for value in second])

    def test_rates_that_start_far_apart_meet_at_the_target(self):
        for rate in (1e-4, 3e-3):
            steps = list(self.steer(rate, 1e-3, steps=14, model={"name": f"steered-{rate}", "from": "embedded"}))
            self.assertTrue(3e-4 < sorted(metric(steps[-5:], "update_kl"))[2] < 3e-3, metric(steps, "update_kl"))

    def test_steps_that_train_nothing_leave_the_rate_and_it_stays_within_its_bounds(self):
        episodes = itertools.count()

        def sometimes(completions, **_):
            return [0 if next(episodes) // 32 in (1, 2) else reward for reward in varied(completions)]

        rates = metric(list(self.steer(1e-6, 10, steps=8, reward=sometimes)), "learning_rate")
        self.assertEqual([rate and round(rate / 1e-6) for rate in rates], [1, None, None, 2, 4, 8, 16, 16])

    def test_a_fork_goes_on_with_the_rate_of_its_version_unless_it_names_another(self):
        job = self.steer(1e-6, 10, steps=4, keep_every=1).wait()
        forks = {"same": {}, "lower": {"trainer": {"learning_rate": 5e-7}}}
        shared = {"version": 1, "steps": 1, "reward": varied}
        steps = [step for name, keys in forks.items() for step in starling.resume(job, fork=name, **shared, **keys)]
        self.assertEqual(metric(steps, "learning_rate"), [2e-6, 5e-7])
        self.assert_told(r"steering starts again from the new learning rate; it had multiplied the old rate by 2\.00")

    def test_the_rate_survives_a_change_of_leader_and_a_resume(self):
        quick = ["--election-timeout", "1s", "--device", "cpu"]
        servers = [Node(self, self.out / "server-0", "node", "run", *quick)]
        ticket = servers[0].command("ticket")["ticket"]
        servers += [Node(self, self.out / f"server-{number}", "join", ticket, "--role", "server", *quick) for number in (1, 2)]
        client = Node(self, self.out / "client", "join", ticket, "--role", "client")
        job = self.steer(1e-6, 10, steps=4, data=client.data, node_options=())

        def views():
            return [server.request(f"/starling/v1/models/{self.name}?at_leader=false") for server in servers]

        until(lambda: all(len(view.get("voters", ())) == 3 for view in views()))
        steps = []
        for step in job:
            steps.append(step)
            if step.number == 2:
                until(lambda: [server for server, view in zip(servers, views()) if view["is_leader"]])[0].process.kill()
        steps += starling.resume(job, steps=1, reward=varied, data=client.data)
        self.assertEqual([round(rate / 1e-6) for rate in metric(steps, "learning_rate")], [1, 2, 4, 8, 16])


if __name__ == "__main__":
    unittest.main()
