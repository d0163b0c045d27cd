"""Installs the skill from which a coding agent sets up, diagnoses and tunes Starling's jobs."""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m starling.skill", description=__doc__)
    parser.add_argument("directory", type=Path, help=".claude/skills for Claude Code, or .agents/skills for Codex")
    target = parser.parse_args().directory.expanduser() / "starling"
    file = target / "SKILL.md"
    try:
        if file.exists() and b"description: Train an LLM or an agent by reinforcement learning with Starling" not in file.read_bytes():
            parser.error(f"expected no {file} or an earlier version of this skill, got another file; move it, or name another directory")
        target.mkdir(parents=True, exist_ok=True)
        print("wrote", shutil.copy(Path(__file__).with_name("SKILL.md"), file))
    except OSError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
