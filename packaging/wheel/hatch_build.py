"""Marks the wheel as one for the program's platform and for any Python."""

from __future__ import annotations

import os
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Platform(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        build_data["pure_python"] = False
        build_data["tag"] = "py3-none-" + os.environ["STARLING_TAG"]
        # The program itself, not a script that searches for it: it works wherever pip puts it.
        build_data["shared_scripts"] = {name: name for name in ("starling", "starling.exe") if os.path.isfile(name)}
