"""The manual's scripts for GEM and verifiers, as printed. `make acceptance ONLY=published` installs both."""

import ast
import os
import re
import subprocess
import sys
from unittest import mock

from harness import REPOSITORY, acceptance, starling
from small_jobs import Case

SECTION = (REPOSITORY / "docs/training/environments.md").read_text().split("## Published environments")[1].split("\n## ")[0]


@acceptance
class Published(Case):
    def test_each_script_trains_for_two_steps(self):
        scripts = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)
        self.assertEqual([len(script.splitlines()) < 10 for script in scripts], [True, True])
        paths = [REPOSITORY / "python", REPOSITORY / "examples/environments/verifiers"]
        real_hub = {name: value for name, value in os.environ.items() if name not in ("HF_ENDPOINT", "HF_HOME")}
        environment = {**real_hub, "PYTHONPATH": os.pathsep.join(map(str, paths)), "STARLING_DATA": str(self.out)}
        for script in scripts:
            done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, timeout=1200)
            self.assertEqual(done.returncode, 0, done.stderr)
            self.assertNotIn("has not called its model", done.stderr)
            print(rewards := ast.literal_eval(done.stdout.splitlines()[-1]))
            self.assertEqual(len(rewards), 2)

    def test_a_package_for_another_version_of_verifiers_is_refused(self):
        (self.out / "pinned-1.dist-info").mkdir(parents=True)
        (self.out / "pinned-1.dist-info/METADATA").write_text("Name: pinned\nVersion: 1\nRequires-Dist: verifiers<0.2\n")
        (self.out / "older.py").write_text("def load_environment(): ...\n")
        with mock.patch.object(sys, "path", [str(self.out), *sys.path]):
            for name, cause in {"pinned": "pinned needs verifiers<0.2, and this Python has", "older": "written for verifiers 0.1"}.items():
                with self.assertRaisesRegex(starling.Error, cause):
                    starling.Verifiers(name)
