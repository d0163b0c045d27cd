#!/usr/bin/env bash
# All tests. The SDK tests run in virtual environments that this script makes, once, one a package.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"

. scripts/environment.sh
environment "$target/venv" examples/agents/python/requirements.txt
environment "$target/venv-anthropic" tests/python/requirements-anthropic.txt
environment "$target/venv-tensorboard" tests/python/requirements-tensorboard.txt
export STARLING_TEST_PYTHON="$target/venv/bin/python"
export STARLING_TEST_PYTHON_TENSORBOARD="$target/venv-tensorboard/bin/python"
export STARLING_TEST_PYTHON_ANTHROPIC="$target/venv-anthropic/bin/python"
# Built here and now, and so what these sources say: what is edited while tests run changes nothing.
cargo build --release --locked --workspace
export STARLING_TEST_BIN="$target/release"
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
export STARLING_TEST_PROMTOOL="$promtool"
# GPU code runs on a Vulkan driver that computes on the processor.
. scripts/vulkan.sh
vulkan "$target/vulkan"
# One test binary at a time: several start whole meshes, and two cores are shared.
cargo test --release --locked --workspace --no-fail-fast -- --test-threads=2
# The simulator's checkers, against bugs planted on purpose: a build of its own, so that no other binary has the bugs.
cargo test --release --locked -p starling-simulations --features planted-bugs --test planted
