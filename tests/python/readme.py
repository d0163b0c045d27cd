"""The README's script."""

import pathlib
import re

TEXT = (pathlib.Path(__file__).parents[2] / "README.md").read_text()
(SCRIPT,) = re.findall(r"^```python\n(import itertools.*?)^```", TEXT, re.DOTALL | re.MULTILINE)
LORA_SCRIPT = SCRIPT.replace("evaluate=", 'trainer={"lora": {"rank": 8}, "learning_rate": 3e-4}, evaluate=')
assert LORA_SCRIPT != SCRIPT
