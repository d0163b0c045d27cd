"""Trains a vision-language model to press only green and blue buttons, from screenshots of a real browser.

It needs vLLM and PyTorch (`starling engine install`), and `pip install playwright && playwright install chromium`.
Options that it does not know go to `starling node run`.
"""

from __future__ import annotations

import argparse
import base64
import math
import random
import shutil
import statistics
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import starling
from playwright.sync_api import Page, sync_playwright

# The same for every page, so only the screenshot tells the answer.
QUESTION = "Only green and blue buttons may be pressed. Should this button be pressed? Answer Yes or No."
# Hues in degrees, and whether such a button is to be pressed.
COLOURS = [(125, True), (0, False), (220, True), (32, False)]
LABELS = ["Continue", "Submit", "Apply", "Confirm", "Proceed", "Save", "Next", "Send"]
HEADINGS = ["Your order", "Settings", "New message", "Account", "Payment", "Sign-up"]
PAGE = """<body style="font: 24px sans-serif; margin: 32px; background: hsl(0 0% {paper}%)"><h1>{heading}</h1>
<button onclick="document.title = 'pressed'" style="position: absolute; left: {left}px; top: {top}px; padding: 80px 100px;
font-size: 36px; color: white; border: 0; border-radius: {radius}px; background: hsl({hue} 80% {light}%)">{label}</button>"""


def tasks(count: int, seed: int, alike: int = 1) -> list[dict[str, Any]]:
    """Each `alike` pages differ only in their colour, so that the model cannot learn a few pages by their words."""

    def task(number: int) -> dict[str, Any]:
        draw = random.Random(f"{seed}-{number // alike}")
        hue, is_wanted = COLOURS[number % len(COLOURS)]
        ranges = {"hue": (hue - 8, hue + 8), "light": (38, 52), "paper": (92, 100), "left": (20, 140), "top": (140, 290), "radius": (0, 30)}
        style = {name: draw.randint(*limits) for name, limits in ranges.items()}
        html = PAGE.format(heading=draw.choice(HEADINGS), label=draw.choice(LABELS), **style)
        return {"id": f"{seed}-{number}", "html": html, "is_wanted": is_wanted}

    return [task(number) for number in range(count)]


class Browser:
    """One tab for all episodes, on one thread, as Playwright requires. The pages have no state, so each action loads its own."""

    def __init__(self) -> None:
        self.thread = ThreadPoolExecutor(1)
        self.tab = self.thread.submit(self._start).result()

    def _start(self) -> Page:
        chromium = sync_playwright().start().chromium.launch(executable_path=shutil.which("chromium"))
        return chromium.new_page(viewport={"width": 512, "height": 512})

    def screenshot(self, html: str) -> bytes:
        self.tab.set_content(html)
        return self.tab.screenshot()

    def is_pressed_after(self, html: str, presses: bool) -> bool:
        self.tab.set_content(html)
        if presses:
            self.tab.get_by_role("button").click()
        return self.tab.title() == "pressed"

    def solve(self, episode: starling.Episode) -> float:
        screenshot = self.thread.submit(self.screenshot, episode.task["html"]).result()
        image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{base64.b64encode(screenshot).decode()}"}}
        answer = episode.chat([{"role": "user", "content": [image, {"type": "text", "text": QUESTION}]}])
        presses = (answer["content"] or "").strip().lower() == "yes"
        return float(self.thread.submit(self.is_pressed_after, episode.task["html"], presses).result() == episode.task["is_wanted"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolVLM-256M-Instruct")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=24)
    parser.add_argument("--pages", type=int, default=8, help="pages to train on")
    parser.add_argument("--heldout-pages", type=int, default=60)
    parser.add_argument("--out", default="trained-browser")
    options, node_options = parser.parse_known_args()
    if options.heldout_pages < 2 or options.heldout_pages % 2:
        parser.error(f"--heldout-pages: expected a positive even number, got {options.heldout_pages}")
    if options.seed < 1:
        parser.error(f"--seed: expected at least 1, as 0 draws the held-out pages, got {options.seed}")
    browser, heldout = Browser(), tasks(options.heldout_pages, 0)
    scores: dict[str, list[float]] = {task["id"]: [] for task in heldout}

    def solve(episode: starling.Episode) -> float:
        reward = browser.solve(episode)
        if episode.purpose == "eval":
            scores[episode.task["id"]].append(reward)
        return reward

    # With two sets each step has as many pages of either answer. Otherwise it mostly teaches the more frequent one.
    pages = tasks(options.pages, options.seed, alike=2)
    sets = [starling.TaskSet(name, pages[first::2], heldout[first::2]) for first, name in enumerate(["press", "leave"])]
    one_tile = {"do_image_splitting": False, "size": {"longest_edge": 512}}
    job = starling.train(
        model={"name": f"browser-{options.seed}", "path": options.model, "image_processor": one_tile},
        tasks=sets,
        agent=solve,
        steps=options.steps,
        groups_per_step=4,
        seed=options.seed,
        # On one machine, sampling ahead saves no time.
        staleness_max=0,
        sampling={"max_tokens": 1},
        trainer={"lora": {"rank": 8, "alpha": 8}, "learning_rate": 3e-4, "schedule": {"shape": "constant"}},
        evaluate={"at_start": True, "at_end": True, "samples": len(heldout) // 2},
        concurrency=8,
        node_options=node_options,
    )
    for step in job:
        print(f"step {step.number}: reward {step.reward:.3f}", flush=True)
    (before, after), gains = job.evaluations, [own[-1] - own[0] for own in scores.values()]
    margin = 1.96 * statistics.stdev(gains) / math.sqrt(len(gains))
    print(f"held-out pages: {before.reward:.2f} at first, {after.reward:.2f} at the end; gain {statistics.mean(gains):.2f} ± {margin:.2f}")
    print("exported to", job.export(options.out))


if __name__ == "__main__":
    main()
