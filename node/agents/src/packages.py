"""packages.py REQUIREMENT...: makes the virtual environment `packages` in the scratch directory.

Nothing of the packages runs here, as this process has the network: uv only unpacks wheels, and this Python compiles them.
"""

import compileall
import os
import shutil
import subprocess
import sys

os.chdir(os.environ["STARLING_SCRATCH"])
if not shutil.which("uv"):
    sys.exit("expected `uv` in the node's PATH, found none; install it with `pip install uv`")
options = ["--quiet", "--no-config", "--no-cache", "--no-python-downloads"]
for arguments in (
    ["venv", *options, "--relocatable", "--python", sys.executable, "packages"],
    ["pip", "install", *options, "--no-build", "--python", "packages", "--", *sys.argv[1:]],
):
    if subprocess.run(["uv", *arguments]).returncode:
        sys.exit(1)
# Agents cannot write there, and would compile the packages at each start. Some packages have files that do not compile.
compileall.compile_dir("packages", quiet=2)
