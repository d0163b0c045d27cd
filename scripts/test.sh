#!/usr/bin/env bash
# test.sh [--prepare]: all tests but those of scripts/acceptance.sh; with --prepare it only installs what they need.
# The SDK tests run in virtual environments that this script makes, once, one a package.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"

# The tests start Python agents by the hundred, and a shim of pyenv or asdf nearly doubles the time of each start.
if [[ "$(command -v python3)" == */shims/* ]]; then
  PATH="$(dirname "$(python3 -c 'import sys; print(sys.executable)')"):$PATH"
fi
. scripts/environment.sh
environment "$target/venv" examples/agents/python/requirements.txt
environment "$target/venv-anthropic" tests/python/requirements-anthropic.txt
environment "$target/venv-tensorboard" tests/python/requirements-tensorboard.txt
export STARLING_TEST_PYTHON="$target/venv/bin/python"
export STARLING_TEST_PYTHON_TENSORBOARD="$target/venv-tensorboard/bin/python"
export STARLING_TEST_PYTHON_ANTHROPIC="$target/venv-anthropic/bin/python"
# vLLM and PyTorch on the CPU. Without them their tests are skipped, or fail with STARLING_TEST_SKIP=never.
if engine_python="$(scripts/engine_cpu.sh)"; then
  export STARLING_TEST_PYTHON_ENGINE="$engine_python"
  trl_templates "$target/trl"
else
  echo "test: could not install vLLM and PyTorch" >&2
fi
# Deadlines of the mesh tests are there to end a run that hangs, not to measure this machine: three times the usual.
export STARLING_TEST_PATIENCE="${STARLING_TEST_PATIENCE:-3}"
# Real networks are cut inside network namespaces, where miniupnpd plays a home's router, and agents run in bubblewrap's
# sandboxes. Without these programs such tests are skipped, or fail with STARLING_TEST_SKIP=never.
# miniupnpd-nftables is the program alone, without a service.
# The page of the mesh is tried in Chromium. For the doctor, QEMU plays an old processor, strace a slow disk, and OpenSSL
# makes certificates.
packages=(nftables iproute2 bubblewrap miniupnpd-nftables chromium qemu-user strace openssl)
programs=(ip tc nft bwrap miniupnpd chromium qemu-x86_64 strace openssl)
if ! type -P "${programs[@]}" >/dev/null &&
  command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; then
  { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${packages[@]}"; } >/dev/null ||
    echo "test: could not install ${packages[*]}" >&2
fi
# promtool alone, without Prometheus' service.
promtool="$target/prometheus/usr/bin/promtool"
if [ ! -x "$promtool" ] && command -v apt-get >/dev/null; then
  (cd "$target" && { apt-get download -qq prometheus || { apt-get update -qq && apt-get download -qq prometheus; }; } &&
    dpkg -x prometheus_*.deb prometheus && rm prometheus_*.deb) ||
    echo "test: could not get promtool" >&2
fi
[ ! -x "$promtool" ] || export STARLING_TEST_PROMTOOL="$promtool"
# GPU code runs on a Vulkan driver that computes on the processor.
. scripts/vulkan.sh
vulkan "$target/vulkan"
[ "${1:-}" != --prepare ] || exit 0

# Built here and now, and so what these sources say: what is edited while tests run changes nothing.
cargo build --release --locked --workspace
export STARLING_TEST_BIN="$target/release"
llama_cpp "$target" || echo "test: could not install llama.cpp" >&2
export STARLING_TEST_SKIPPED="$target/skipped-tests.tsv"
: >"$STARLING_TEST_SKIPPED"
failed=0
all=(--release --locked --workspace)
if cargo nextest --version >/dev/null 2>&1; then
  # It prints the time of each test. `apart` has no harness, so nextest cannot list it.
  cargo nextest run "${all[@]}" -E 'not binary(apart)' 2>&1 | tee "$target/tests.log" || failed=1
  echo "test: the slowest tests"
  sed -n 's/^ *PASS \[ *\([0-9]*\)[.0-9]*s\] \(([ 0-9/]*) \)\?/  \1 s  /p' "$target/tests.log" | sort -rn | sed -n 1,15p
  cargo test "${all[@]}" --test apart || failed=1
  cargo test "${all[@]}" --doc || failed=1
else
  echo "test: without cargo-nextest the tests run one at a time, and their times are not printed"
  cargo test "${all[@]}" --no-fail-fast -- --test-threads=1 || failed=1
fi
# The planted bugs compile six crates again, so they run only if the checkers have changed since they last passed.
if [ "$(scripts/checkers_checksum.sh)" != "$(cat simulations/tests/planted.sha256)" ]; then
  scripts/acceptance.sh planted || failed=1
else
  printf 'the checkers are unchanged since this last passed\tthe planted bugs\n' >>"$STARLING_TEST_SKIPPED"
fi
printf 'they are slow, and `make acceptance` runs them\tthe tests marked #[ignore]\n' >>"$STARLING_TEST_SKIPPED"
sort -u "$STARLING_TEST_SKIPPED" | awk -F '\t' '$1 != why { why = $1; print "test: skipped, because " why } { print "  " $2 }'
# The output of a failed test is far above by now, where a log that keeps only its end would lose it.
[ $failed -eq 0 ] || [ ! -f "$target/tests.log" ] || sed -n '/^ *Summary \[/,$p' "$target/tests.log" | tail -n 60
exit $failed
