#!/usr/bin/env bash
# cuda_stub.sh PYTHON DIR: builds the CUDA stub of tests/python/cuda_stub for an environment of `starling engine install`, and
# makes DIR/python, which runs that environment on it. The environment itself stays as users get it.
set -euo pipefail
python="$(realpath -s "$1")" directory="$(realpath -m "$2")"
source="$(realpath "$(dirname "$0")/../tests/python/cuda_stub")"
site="$("$python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')"
headers="$site/nvidia/cu13/include"
rm -rf "$directory/lib"
mkdir -p "$directory/lib"
cd "$directory"

# The libraries that PyTorch and vLLM are linked against or open. vLLM takes any loaded runtime, also torchvision's copy.
mapfile -t libraries < <(
  printf '%s\n' libcuda.so.1 libcuda.so libnvidia-ml.so.1
  basename "$site"/torchvision.libs/libcudart*
  readelf -d "$site"/torch/lib/*.so | grep -oE '\[lib(cu|nv|nccl)[^]]*\]' | tr -d '[]' | sort -u
)
{
  find "$site/torch/lib" "$site/vllm" "$site/torchvision" -name '*.so' -exec nm -D -u {} + | awk '{ sub(/@.*/, "", $2); print $2 }' |
    grep -E '^(__cuda|cu|nv|nccl)'
  grep -ohE '\bcu(da)?[A-Z][A-Za-z0-9_]+' "$headers/cuda.h" "$headers/cuda_runtime_api.h"
  grep -aohE '\bnvml[A-Z][A-Za-z0-9_]+' "$site/vllm/third_party/pynvml.py" "$site/torch/lib/libc10_cuda.so"
} | sort -u | awk '{ print ".weak " $1 "\n.type " $1 ", @function\n" $1 ":" }
  END { print "xor %eax, %eax\nret\n.section .note.GNU-stack, \"\", @progbits" }' >succeed.s
printf '%s {};\n' NVSHMEM "${libraries[@]}" | grep -v nvidia-ml | sort -u >versions
cc -O1 -Wall -shared -fPIC -I"$headers" "$source/stub.c" succeed.s -o lib/libcudart.so.13 \
  -Wl,--version-script=versions,-Bsymbolic,-soname,libcuda.so.1
for library in "${libraries[@]}"; do
  [ -e "lib/$library" ] || ln -s libcudart.so.13 "lib/$library"
done

# PyTorch's RPATH goes before LD_LIBRARY_PATH, so the stub is preloaded under each name.
{
  echo '#!/usr/bin/env bash'
  printf 'export LD_LIBRARY_PATH=%q TRITON_LIBCUDA_PATH=%q LD_PRELOAD=%q\n' "$PWD/lib" "$PWD/lib" "${libraries[*]}"
  # shellcheck disable=SC2016
  printf 'export PATH=%q:"$PATH" PYTHONPATH=%q"${PYTHONPATH:+:$PYTHONPATH}"\n' "$(dirname "$python")" "$source"
  printf 'exec %q "$@"\n' "$python"
} >python
chmod +x python
