"""Prints, as one line of JSON, what this Python has of the packages that are named as arguments. It imports none."""

import importlib.metadata
import importlib.util
import json
import os
import runpy
import shutil
import sys
import sysconfig


def torch_cuda() -> object:
    torch = importlib.util.find_spec("torch")
    if torch is None or torch.origin is None:
        return None
    version = runpy.run_path(os.path.join(os.path.dirname(torch.origin), "version.py")).get("cuda")
    return version and dict(zip(("major", "minor"), map(int, version.split("."))))


def architectures() -> list[str]:
    transformers = importlib.util.find_spec("transformers")
    models = os.path.join(os.path.dirname(transformers.origin), "models") if transformers and transformers.origin else ""
    return os.listdir(models) if os.path.isdir(models) else []


versions = {"python": ".".join(map(str, sys.version_info[:3]))}
for package in sys.argv[1:]:
    for distribution in importlib.metadata.distributions(name=package):
        versions.setdefault(package, distribution.version)
has_compiler = any(shutil.which(name) for name in (os.environ.get("CC", "gcc"), "clang"))
has_headers = os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h"))
can_compile = has_compiler and has_headers
print(json.dumps({"versions": versions, "cuda": torch_cuda(), "can_compile": can_compile, "architectures": architectures()}))
