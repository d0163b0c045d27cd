"""Prints a JSON line for each Harbor task in the directory `tasks`."""

import json
from pathlib import Path

for definition in sorted(Path(__file__).parent.glob("tasks/*/task.toml")):
    print(json.dumps({"id": definition.parent.name}))
