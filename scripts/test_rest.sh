#!/usr/bin/env bash
# test_rest.sh [--slow | --install]: the tests that `make test-all` adds to those of test.sh. With --slow it runs only the slow
# ones that .config/nextest.toml lists, and with --install it only installs the tests' tools.
# With STARLING_TEST_VERIFY=1, scripts/verify.sh runs beside the tests.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/environment.sh
. scripts/test_runner.sh
# Many tests mostly wait, so one more test than there are cores keeps the cores busy. The slow tests mostly compute.
threads_max="$(cores)"
[ "${1:-}" = --slow ] || threads_max=$((threads_max + 1))
# A test with vLLM and PyTorch takes up to 4 GiB.
export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$(jobs_of 4096 "$threads_max")}"
PATH="$PATH:$target/nextest/bin"

# Installs cargo-nextest into the target directory, unless the user has it.
install_nextest() {
  command -v cargo-nextest >/dev/null && return
  echo "setup: installing cargo-nextest"
  conda_create "$target/nextest" cargo-nextest ||
    RUSTC_WRAPPER= cargo install --locked --debug --root "$target/nextest" --version 0.9.143 cargo-nextest
}

# run_tests ARGUMENT...: runs `cargo nextest run` with the arguments, and then names the slowest tests.
run_tests() {
  local failed=0
  cargo nextest run "$@" 2>&1 | tee "$target/tests.log" || failed=1
  echo "test: the slowest tests"
  sed -n 's/^ *PASS \[ *\([0-9]*\)[.0-9]*s\] \(([ 0-9/]*) \)\?/  \1 s  /p' "$target/tests.log" | sort -rn | sed -n 1,15p
  return $failed
}

# The tests of test.sh as a filter for nextest.
quick_filter() {
  local programs names
  programs="$(printf ' or binary_id(=%s)' "${quick_libraries[@]}" "${quick_programs[@]}")"
  names="$(printf ' or test(~%s)' "${not_quick[@]}")"
  echo "(${programs# or }) and not (${names# or })"
}

# finish STATUS: lists what was skipped, and exits.
finish() {
  list_skipped
  # The output of a failed test is far above by now, where a log that keeps only its end would lose it.
  [ "$1" -eq 0 ] || sed -n '/^ *Summary \[/,$p' "$target/tests.log" | grep -vE '^ *$|Z +INFO ' | tail -n 60
  exit "$1"
}

all=(--release --locked --workspace)
if [ "${1:-}" != --install ]; then
  # Cargo compiles while the tests' tools are downloaded.
  cargo test "${all[@]}" --no-run &
  compiling=$!
  trap 'kill $compiling 2>/dev/null || true' EXIT
fi
install_nextest
environment "$target/venv" tests/python/requirements.txt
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
# Real networks are cut inside network namespaces, where miniupnpd plays a home's router, and agents run in bubblewrap's
# sandboxes. Without these programs such tests are skipped, or fail with STARLING_TEST_SKIP=never.
# miniupnpd-nftables is the program alone, without a service.
# The page of the mesh is tried in Chromium. For the doctor, QEMU plays an old processor, strace a slow disk, and OpenSSL
# makes certificates. systemd-analyze checks the unit of `starling service`.
packages=(nftables iproute2 bubblewrap miniupnpd-nftables chromium qemu-user strace openssl systemd)
programs=(ip tc nft bwrap miniupnpd chromium qemu-x86_64 strace openssl systemd-analyze)
if ! type -P "${programs[@]}" >/dev/null &&
  command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; then
  # Otherwise apt would also upgrade the machine's systemd, and add about 90 packages with services such as Avahi and udev.
  only_missing=(--no-install-recommends --no-upgrade)
  { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${only_missing[@]}" "${packages[@]}"; } >/dev/null ||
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
[ "${1:-}" != --install ] || exit 0
wait $compiling
trap - EXIT

# Built here and now, and so what these sources say: what is edited while tests run changes nothing.
cargo build "${all[@]}"
export STARLING_TEST_BIN="$target/release"
llama_cpp "$target" || echo "test: could not install llama.cpp" >&2
failed=0
: >"$STARLING_TEST_SKIPPED"
if [ "${1:-}" = --slow ]; then
  run_tests "${all[@]}" --ignore-default-filter -E 'not binary(apart) and not default()' || failed=1
  finish $failed
fi
verifying=
if [ -n "${STARLING_TEST_VERIFY:-}" ]; then
  # Many tests wait more than they compute. At the lowest priority, the lints take only the CPU time that they leave.
  RUSTC_WRAPPER="$STARLING_RUSTC_WRAPPER" nice -n 19 scripts/verify.sh >"$target/verify.log" 2>&1 &
  verifying=$!
fi
# `apart` has no harness, so nextest cannot list it.
run_tests "${all[@]}" -E "not binary(apart) and not ($(quick_filter))" || failed=1
cargo test "${all[@]}" --test apart || failed=1
cargo test "${all[@]}" --doc || failed=1
# The planted bugs compile six crates again, so they run only if the checkers have changed since they last passed.
if [ "$(scripts/checkers_checksum.sh)" != "$(cat simulations/tests/planted.sha256)" ]; then
  scripts/acceptance.sh planted || failed=1
else
  note_skipped 'the checkers are unchanged since this last passed' 'the planted bugs'
fi
if [ -n "$verifying" ]; then
  wait "$verifying" || failed=1
  grep -vE '^ *(Checking|Compiling) ' "$target/verify.log"
fi
note_skipped '`make acceptance` runs them' 'the tests marked #[ignore], the slow ones of .config/nextest.toml, and the limits of time that need an idle machine'
finish $failed
