#!/usr/bin/env python3
"""Fails on a dead link: in Markdown files, and wherever code, a message or a comment names a file in docs/.

The Rust files that a Markdown file names must exist too.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FENCED = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\]\(([^)#\s]*)(?:#([^)\s]*))?\)")
# Not the docs/ directory of another project's URL.
MENTION = re.compile(r"(?:(?<![\w/])|(?<=\.\./))(docs/[\w/-]+\.(?:md|json|yml|png|svg))(?:#([\w-]+))?")
RUST_FILE = re.compile(r"`([a-z0-9_/-]+\.rs)`")
# Files of former releases stay as they were released.
FROZEN = re.compile(r"tests/released/\w+/")


@cache
def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.*)$", FENCED.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def targets(file: Path, text: str) -> Iterator[tuple[Path, str]]:
    """The files that a text refers to, each with its anchor."""
    for path, anchor in MENTION.findall(text):
        yield ROOT / path, anchor
    if file.suffix == ".md":
        for path, anchor in LINK.findall(re.sub(r"`[^`\n]*`", "", FENCED.sub("", text))):
            if "://" not in path:
                yield (file.parent / path).resolve() if path else file, anchor


def dead_links() -> Iterator[str]:
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=ROOT, text=True).split("\0")
    for name in names:
        file = ROOT / name
        if FROZEN.match(name) or not file.is_file():
            continue
        text = file.read_text(errors="replace")
        for path in RUST_FILE.findall(text) if file.suffix == ".md" else []:
            if not any(f"/{other}".endswith(f"/{path}") for other in names):
                yield f"{name}: no file's path ends in {path}"
        for target, anchor in dict.fromkeys(targets(file, text)):
            if not target.exists():
                yield f"{name}: {target} does not exist"
            elif anchor and target.suffix == ".md" and anchor not in anchors(target):
                yield f"{name}: {target} has no heading #{anchor}"


if __name__ == "__main__":
    sys.exit("\n".join(dead_links()) or 0)
