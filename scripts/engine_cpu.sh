#!/usr/bin/env bash
# engine_cpu.sh [DIR]: makes the Python in which tests run vLLM and PyTorch on the CPU, once (3 minutes), and prints its
# path. That path is all that `--engine-python` and STARLING_TEST_PYTHON_ENGINE need.
set -euo pipefail
prefix="$(realpath -m "${1:-${XDG_CACHE_HOME:-$HOME/.cache}/starling/engine-cpu}")"
cd "$(dirname "$0")/.."
. scripts/machine.sh
python="$prefix/bin/python"
requirements=tests/python/requirements-engine.txt
# PyPI's PyTorch brings gigabytes of CUDA's libraries.
conda=(python=3.12 pip pytorch-cpu=2.13 'torchvision=0.28=cpu*')
mapfile -t pinned < <(grep -E '^(vllm|transformers|peft|accelerate)==' node/external/requirements.txt)
wanted="$(echo "${conda[*]} ${pinned[*]}" && cat "$requirements")"

# Checkouts share the directory.
mkdir -p "$(dirname "$prefix")"
exec 9>"$prefix.lock"
flock 9
if [ "$(cat "$prefix/.requirements" 2>/dev/null)" != "$wanted" ]; then
  echo "setup: making the Python environment $prefix" >&2
  if ! compgen -G "$prefix/conda-meta/pytorch-cpu-2.13.*" >/dev/null; then
    has_conda || { echo "setup: expected micromamba, mamba or conda, to install PyTorch for the CPU" >&2; exit 1; }
    conda_create "$prefix" "${conda[@]}"
  fi
  "$python" -I -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-deps -r "$requirements" "${pinned[@]}" >&2
  echo "$wanted" >"$prefix/.requirements"
fi

scripts/vllm_cpu_plugin.sh "$python"
echo "$python"
