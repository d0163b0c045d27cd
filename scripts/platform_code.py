#!/usr/bin/env python3
"""Fails if Rust code outside `node/machine` and outside tests depends on an operating system."""

import pathlib
import re
import subprocess
import sys

PLATFORM_CODE = re.compile(
    r"\b(libc|nix|rustix|windows_sys|std::os)::|::(unix|windows)\b|\"/(proc|sys|bin)/|\"(ba)?sh\"\)\s*[.;]"
    r"|\bcfg(_attr|!)?\(.*\b(unix|windows|target_os|target_env|target_family)\b"
)
TESTS = re.compile(r"(^|/)(tests|examples|fuzz)/|tests\.rs$")
EXEMPT = (
    "node/machine/",
    # These compile everywhere, but some compare with Linux programs or read the kernel's counters.
    "node/bench/src/benchmarks/",
    # vLLM listens on a Unix socket.
    "node/external/src/vllm/client.rs",
    # Vulkan or Metal.
    "node/engine/src/gpu/vulkan/memory.rs",
    "node/engine/src/gpu/vulkan/mod.rs",
)


def main() -> None:
    found = []
    for file in subprocess.check_output(["git", "ls-files", "*.rs"], text=True).splitlines():
        if TESTS.search(file) or file.startswith(EXEMPT):
            continue
        source = re.split(r"^#\[cfg\(test\)\]\n.*mod \w+ \{", pathlib.Path(file).read_text(encoding="utf-8"), flags=re.MULTILINE)[0]
        for number, line in enumerate(source.splitlines(), 1):
            if PLATFORM_CODE.search(line) and not line.strip().startswith("//"):
                found.append(f"{file}:{number}: {line.strip()}")
    if found:
        sys.exit("\n".join([*found, "verify: move this platform code into node/machine"]))


if __name__ == "__main__":
    main()
