"""Trains a waiter to find out what a guest wants. A frozen copy of the model plays the guest, and its tokens do not train."""

from __future__ import annotations

import argparse

import starling

DRINKS = ["tea", "coffee", "milk", "water", "juice", "lemonade"]
WAITER = "You are a waiter. Ask the guest what they want to drink, and then order it."


def serve(episode: starling.Episode) -> starling.Result:
    """Only the guest knows the drink, so the reward depends on a question that makes the guest name it."""
    orders = []

    def order(drink: str) -> str:
        """Orders a drink.

        Args:
            drink: What the guest wants. (choices: ["tea", "coffee", "milk", "water", "juice", "lemonade"])
        """
        orders.append(drink)
        return "Ordered."

    messages = [{"role": "system", "content": WAITER}, {"role": "user", "content": "Hello!"}]
    question = episode.chat(messages, tools=[starling.Tool.of(order).schema], tool_choice="none")
    # For the guest, the roles are the other way round: the waiter is its user.
    wish = f"You are a guest in a cafe, and want {episode.task['drink']}. Answer the waiter in one sentence."
    reply = episode.chat([{"role": "system", "content": wish}, {"role": "user", "content": question["content"] or ""}], model="guest")
    messages += [question, {"role": "user", "content": reply["content"] or ""}]
    used = episode.use_tools(messages, [order], tool_choice="required", parallel_tool_calls=False, max_tool_calling_iterations=1)
    return starling.Result(float(orders == [episode.task["drink"]]), used.metrics, used.end)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=10)
    options = parser.parse_args()
    has_guest = any(earlier.model == "waiter" for earlier in starling.jobs())
    job = starling.train(
        model={"name": "waiter", "path": options.model},
        roles={"guest": {"model": "guest", "frozen": True}},
        tasks=[{"drink": drink} for drink in DRINKS],
        agent=serve,
        steps=options.steps,
        groups_per_step=2,
        sampling={"max_tokens": 24},
        trainer={"lora": {"rank": 8}},
    )
    if not has_guest:
        # No episode runs before the iteration, so the copy has the untrained weights.
        starling.copy_model("waiter", "guest")
    for step in job:
        print(f"step {step.number}: reward {step.reward:.3f}", flush=True)


if __name__ == "__main__":
    main()
