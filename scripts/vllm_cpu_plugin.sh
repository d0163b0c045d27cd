#!/usr/bin/env bash
# vllm_cpu_plugin.sh PYTHON: installs the plugin with which vLLM's CUDA build computes on the CPU, for tests.
set -euo pipefail
python="$1"
cd "$(dirname "$0")/.."
site="$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
mkdir -p "$site/vllm_cpu_plugin" "$site/vllm_cpu_plugin-0.dist-info"
# put FILE: replaces it with the input at once, as another checkout's tests may be reading it.
put() { cat >"$1.new" && mv "$1.new" "$1"; }
for file in tests/python/vllm_cpu_plugin/*.py; do
  put "$site/vllm_cpu_plugin/$(basename "$file")" <"$file"
done
printf 'Metadata-Version: 2.1\nName: vllm-cpu-plugin\nVersion: 0\n' | put "$site/vllm_cpu_plugin-0.dist-info/METADATA"
printf '[vllm.general_plugins]\ncpu = vllm_cpu_plugin:register\n' | put "$site/vllm_cpu_plugin-0.dist-info/entry_points.txt"
echo 'import vllm_cpu_plugin; vllm_cpu_plugin.set_environment()' | put "$site/vllm_cpu_plugin.pth"
