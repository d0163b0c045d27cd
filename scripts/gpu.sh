#!/usr/bin/env bash
# Checks and measures this machine's GPU without a question. Stages, each of which can be run alone:
#   prepare    builds and fetches all that the others need, into FOLDER: on any machine, hours before
#   libraries  the part of `prepare` that fetches the Vulkan loader and the libraries that NVIDIA's driver needs
#   device     the driver, its memory, how fast the GPU copies and multiplies
#   operators  each operator beside the processor's: difference and rate
#   tests      the engine's tests on the first GPU
#   generate   tokens a second of SmolLM2-135M, or MODEL: one sequence, sixteen, a prompt
#   train      seconds of its optimizer steps
#   demo       five nodes train on the GPU, lose their leader and heal
# For vLLM and PyTorch on an NVIDIA GPU, with random weights in the shapes of Qwen3 and samples of 8,192 tokens:
#   install    `starling engine install` into FOLDER, and TRL beside it: on the GPU's machine, with a network
#   engine     their versions, and the largest models that each GPU holds
#   lora       import, restart, LoRA steps and export, for SHAPE (0.6b, 1.7b, 4b or 8b; default 4b)
#   full       steps of full fine-tuning, for FULL_SHAPE (default 0.6b)
#   trl        LoRA steps beside TRL's GRPOTrainer with vLLM, for TRL_SHAPE (default 1.7b)
# Without a stage those from `device` to `demo` run, and the last four too after `install` or with ENGINE_PYTHON, which names
# an environment of your own. Each ends within LIMIT seconds and leaves its result in RESULTS: gpu-result.json and
# gpu-result.txt have all results so far. FOLDER can be copied to a machine that has only a driver, with this script in it.
#   scripts/gpu.sh prepare && scripts/gpu.sh
#   scripts/gpu.sh prepare install && SHAPE=8b scripts/gpu.sh engine lora trl
# For a slow GPU, with a small model whose context has 1,024 tokens or more:
#   RUNS=1 STEPS=4 MODEL=/models/small DEVICE=vulkan:1 LIMIT=600 scripts/gpu.sh train demo
# Exit code 1: a stage failed.
set -euo pipefail
here="$(cd "$(dirname "$0")" && pwd)"
if [ -x "$here/bin/starling" ]; then
  folder="$here"
else
  cd "$here/.."
  folder="${CARGO_TARGET_DIR:-target}/gpu"
  mkdir -p "$folder"
  folder="$(cd "$folder" && pwd)"
fi
device="${DEVICE:-vulkan:0}"
results="${RESULTS:-$folder/results}"
python="${ENGINE_PYTHON:-$folder/data/engine/env/bin/python}"
builtin_stages=(device operators tests generate train demo)
stages=("${builtin_stages[@]}" engine lora full trl)

# The path of one of this system's libraries; nothing if it is not installed.
system_library() { PATH="$PATH:/sbin" ldconfig -p | awk -v name="$1" '$1 == name && /x86-64/ && !found++ { print $NF }'; }

# Images for data centres lack the Vulkan loader. NVIDIA's driver also needs libEGL and libXext, and the container toolkit
# mounts neither.
fetch_libraries() {
  local conda name path
  conda="$(dirname "$folder")/gpu-libraries"
  # conda-forge's builds run on older systems than this one's.
  if [ ! -d "$conda/lib" ] && command -v micromamba > /dev/null; then
    micromamba create -y --quiet -p "$conda" -c conda-forge libvulkan-loader libegl xorg-libxext > /dev/null || true
  fi
  mkdir -p "$folder/lib"
  for name in libvulkan.so.1 libEGL.so.1 libXext.so.6; do
    path="$conda/lib/$name"
    [ -e "$path" ] || path="$(system_library "$name")"
    [ -n "$path" ] || { echo "gpu: $name is missing: apt install libvulkan1 libegl1 libxext6" >&2; exit 1; }
    # With what it needs in turn, except for the C library.
    ldd "$path" | awk '$3 ~ /^\// && $1 !~ /^lib(c|m|dl|rt|pthread)\.so/ { print $3 }' |
      xargs -d '\n' cp -L -t "$folder/lib" "$path"
  done
}

# Lets programs load those of the fetched libraries that this system lacks. Its own ones stay in use.
use_libraries() {
  local library missing="$results/lib"
  rm -rf "$missing"
  mkdir "$missing"
  missing="$(cd "$missing" && pwd)"
  for library in "$folder"/lib/*; do
    [ -n "$(system_library "${library##*/}")" ] || ln -s "$library" "$missing/"
  done
  export LD_LIBRARY_PATH="${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$missing"
  if [ -e "$missing/libEGL.so.1" ]; then
    # It would look for drivers below the prefix that it was installed in.
    export __EGL_VENDOR_LIBRARY_DIRS="${__EGL_VENDOR_LIBRARY_DIRS:-/etc/glvnd/egl_vendor.d:/usr/share/glvnd/egl_vendor.d}"
  fi
}

prepare() {
  local target name path
  target="$(dirname "$folder")"
  cargo build --release --locked -p starling-node
  # Where the tests lie is in cargo's messages, one a line.
  cargo test --release --locked -p starling-engine --lib --test integration --no-run --message-format=json > "$folder/built"
  rm -rf "$folder/tests" "$folder/release"
  # The program looks for its model beside its folder.
  mkdir -p "$folder/bin" "$folder/tests" "$folder/models"
  for name in starling_engine integration; do
    path="$(grep -F "\"name\":\"$name\"" "$folder/built" | grep -o '"executable":"[^"]*"' | cut -d'"' -f4)"
    strip -o "$folder/tests/$name" "$path"
  done
  rm "$folder/built"
  strip -o "$folder/bin/starling" "$target/release/starling"
  scripts/fetch_models.sh "$target/models" smollm2
  cp "$target/models/smollm2.gguf" "$folder/models/"
  fetch_libraries
  cp scripts/gpu.sh "$folder/"
  echo "gpu: $folder has all that the other stages need: $(du -sm "$folder" | cut -f1) MiB"
}

install_engines() {
  "$folder/bin/starling" --data "$folder/data" engine install
  local installed="$folder/data/engine/env/bin/python"
  # An environment that uv has made lacks pip.
  "$installed" -m pip --version > /dev/null 2>&1 || "$installed" -m ensurepip > /dev/null
  "$installed" -m pip install --quiet --disable-pip-version-check --no-compile trl==1.20.0 \
    --constraint "$folder/data/engine/env/starling-requirements.txt"
}

# A node that serves nothing says what it computes on.
run_device() {
  local data node status=1
  data="$(mktemp -d)"
  "$folder/bin/starling" --data "$data" node run --device "$device" --http 127.0.0.1:0 --listen /ip4/127.0.0.1/tcp/0 &
  node=$!
  while kill -0 "$node" 2> /dev/null; do
    if "$folder/bin/starling" --data "$data" --json status > "$data/status" 2> /dev/null; then
      # The object `device` of the status, as it is printed.
      sed -n '/^  "device": {/,/^  }/p' "$data/status" | sed '1s/.*/{/; $s/.*/}/'
      status=0
      break
    fi
    sleep 0.5
  done
  kill "$node" 2> /dev/null || true
  wait "$node" || true
  rm -rf "$data"
  return "$status"
}
run_operators() { "$folder/bin/starling" --json bench operators --runs 1; }
run_generate() {
  "$folder/bin/starling" --json bench generate --device "$device" --model "${MODEL:-$folder/models/smollm2.gguf}" --runs "${RUNS:-3}"
}
run_train() {
  "$folder/bin/starling" --json bench train --device "$device" ${MODEL:+--model "$MODEL"} --runs "${RUNS:-3}"
}
run_demo() { "$folder/bin/starling" --json demo --device "$device" ${STEPS:+--steps "$STEPS"} --report "$results/demo"; }
run_engine() { "$folder/bin/starling" --data "$folder/data" --json engine status --engine-python "$python"; }

# A step has two samples. Times are medians of the steps, of which the first also loads and compiles.
bench_engines() {
  mkdir -p "$folder/tmp"
  # /tmp may be too small for the weights and the store.
  TMPDIR="$folder/tmp" "$folder/bin/starling" --json bench size --engine vllm --engine-python "$python" \
    --engine-dtype "${DTYPE:-bf16}" --tokens $((2 * ${TOKENS:-8192})) --sampled-tokens "${SAMPLED_TOKENS:-1024}" \
    --steps "${STEPS:-5}" --runs "${RUNS:-1}" "$@"
}
run_lora() { bench_engines --shape "${SHAPE:-4b}" --case restart,lora,export; }
run_full() { bench_engines --shape "${FULL_SHAPE:-0.6b}" --case full; }
run_trl() { bench_engines --shape "${TRL_SHAPE:-1.7b}" --case lora --trl "$python"; }

# Each test alone, so that one which hangs costs no other its result.
run_tests() {
  local failed=() passed=0 program name
  export STARLING_TEST_SKIP=never
  for program in "$folder"/tests/*; do
    [ -x "$program" ] && [ ! -d "$program" ] || continue
    for name in $("$program" --list 2> /dev/null | sed -n 's/: test$//p' | grep -E 'gpu|infer::tests|gradients|distribution' |
      grep -vE '^(algorithms|architectures|learning|lora|smollm2)::|::driver_tests::'); do
      if timeout "${TEST_LIMIT:-60}" "$program" --exact "$name" >&2; then
        passed=$((passed + 1))
      else
        failed+=("$name")
      fi
      # The last line counts, also when the stage is cut off.
      printf '{ "passed": %s, "failed": [%s] }\n' "$passed" "$(printf '"%s",' "${failed[@]}" | sed 's/^"",$//; s/,$//')"
    done
  done
  [ ${#failed[@]} -eq 0 ]
}

# All results so far, as JSON and as a table.
gather() {
  local stage first=1
  {
    printf '{ "program": "%s", "asked": "%s", "stages": [' "$("$folder/bin/starling" --version)" "$device"
    for stage in "${stages[@]}"; do
      [ -e "$results/$stage.json" ] || continue
      [ "$first" = 1 ] || printf ','
      first=0
      cat "$results/$stage.json"
    done
    printf ']}\n'
  } > "$results/gpu-result.json"
  # The program prints each field on a line of its own.
  awk -F'": ' '
    function value() { v = $2; sub(/,$/, "", v); gsub(/^"|"$/, "", v); return v }
    function row(name, number, unit) { printf "  %-72s %10s %s\n", name, number, unit }
    /^\{ "stage"/ { split($0, part, "\""); sub(/^: /, "", part[11]); sub(/, $/, "", part[11]); print part[4] ": " part[8] ", " part[11] " s" }
    /^ *"name"/ { print "  " value() }
    /^ *"memory_bytes"/ { row("memory", sprintf("%.1f", value() / 2 ^ 30), "GiB") }
    /^ *"bandwidth_bytes_per_s"/ { row("copies", sprintf("%.1f", value() / 1e9), "GB/s") }
    /^ *"flops_per_s"/ { row("multiplies in f32", sprintf("%.1f", value() / 1e9), "GFLOP/s") }
    /^ *"(vllm|torch)"/ { split($1, key, "\""); row(key[2], value(), "") }
    /^ *"(served|lora|full)_parameters_max"/ { split($1, key, "[\"_]"); row("largest model: " key[2], value() / 1e9, "B parameters") }
    /^ *"steps_committed"/ { row("steps", value(), "") }
    /^ *"wall_s"/ { row("in all", value(), "s") }
    /^\{ "passed"/ { print "  " $0 }
    /^ *"what"/ { what = value() }
    /^ *"unit"/ { unit = value() }
    /^ *"ours"/ { ours = value() }
    /^ *"peer"/ { peer = value() }
    /^ *"peer_name"/ { with = value() }
    /^ *"difference"/ { difference = sprintf(", differs by %.0e", value()) }
    /^ *"runs"/ { row(what, ours, unit (peer == "null" ? "" : "; " with ": " peer) difference); difference = "" }
  ' "$results/gpu-result.json" > "$results/gpu-result.txt"
}

# Runs a stage in a shell of its own within its limit, and writes down how it went.
stage() {
  local name="$1" outcome=ok begin="$SECONDS" code=0 limit="${LIMIT:-1800}"
  [[ " ${builtin_stages[*]} " != *" $name "* ]] || limit="${LIMIT:-480}"
  echo "gpu: $name, at most $limit s"
  timeout --kill-after=15 "$limit" bash "$0" "in-$name" > "$results/$name.out" 2> "$results/$name.log" || code=$?
  case "$code" in
    0) ;;
    124 | 137) outcome="cut off after $limit s" ;;
    *) outcome="failed: $(tail -n 1 "$results/$name.log" | tr -d '\\"' | tr -c '[:print:]' ' ' | cut -c1-300)" ;;
  esac
  {
    printf '\n{ "stage": "%s", "outcome": "%s", "seconds": %s, "result":\n' "$name" "$outcome" $((SECONDS - begin))
    # Others that were cut off may have printed half of their result.
    if [ "$name" = tests ] && [ -s "$results/tests.out" ]; then
      tail -n 1 "$results/tests.out"
    elif [ "$code" = 0 ]; then
      cat "$results/$name.out"
    else
      echo null
    fi
    echo '}'
  } > "$results/$name.json"
  gather
  echo "gpu: $name: $outcome"
  [ "$code" = 0 ]
}

if [ "${1:-}" = prepare ] || [ "${1:-}" = libraries ]; then
  if [ "$1" = prepare ]; then prepare; else fetch_libraries; fi
  shift
  [ $# -gt 0 ] || exit 0
fi
[ -x "$folder/bin/starling" ] || { echo "gpu: $folder/bin/starling is missing: run \`scripts/gpu.sh prepare\` first" >&2; exit 1; }
if [ "${1:-}" = install ]; then
  install_engines
  shift
  [ $# -gt 0 ] || exit 0
fi
mkdir -p "$results"
case "${1:-}" in
  in-*) "run_${1#in-}" && exit 0 || exit 1 ;;
esac
use_libraries
wanted=("$@")
if [ $# = 0 ]; then
  if [ -x "$python" ]; then wanted=("${stages[@]}"); else wanted=("${builtin_stages[@]}"); fi
fi
for name in "${wanted[@]}"; do
  [[ " ${stages[*]} " == *" $name "* ]] || { echo "gpu: expected prepare, libraries, install or stages of: ${stages[*]}; got $name" >&2; exit 2; }
done
failed=0
for name in "${wanted[@]}"; do
  stage "$name" || failed=1
done
cat "$results/gpu-result.txt"
echo "gpu: all of it is in $results: gpu-result.json is the file to send"
exit "$failed"
