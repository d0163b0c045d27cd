#!/usr/bin/env bash
# gpu.sh [OPTION...]: builds Starling and tests this machine's GPU with `starling bench gpu`, whose options it takes. For an NVIDIA
# GPU it first installs vLLM and PyTorch, and TRL to compare with. The reports, for 16 and for 4 bits, are in target/gpu.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
cargo build --release --locked -p starling-node
starling=("$target/release/starling" --data "$target/gpu")
if command -v nvidia-smi >/dev/null; then
  "${starling[@]}" engine install
  python="$target/gpu/engine/env/bin/python"
  # An environment that uv has made lacks pip.
  "$python" -m pip --version >/dev/null 2>&1 || "$python" -m ensurepip >/dev/null
  "$python" -m pip install --quiet --disable-pip-version-check --constraint node/external/requirements.txt trl==1.21.0
fi
"${starling[@]}" bench gpu --report "$target/gpu/starling-gpu.json" "$@"
# Half of a 4-bit base's scales are negative, with which Marlin's kernels must agree with the trainer.
"${starling[@]}" bench gpu --report "$target/gpu/starling-gpu-int4.json" --quantize int4 "$@"
