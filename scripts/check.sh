#!/usr/bin/env bash
# The quick tests: those that need no mesh of processes and no Python environment. `make test` runs all.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"
. scripts/test_runner.sh
install_nextest

left_out=(tests agent-rust external llama)
failed=0
# `apart` has no harness, so nextest cannot list it.
run_tests --release --locked --workspace "${left_out[@]/#/--exclude=starling-}" -E 'not binary(apart)' || failed=1
note_skipped '`make check` leaves them to `make test`' "the tests of ${left_out[*]/#/starling-}, and the examples in comments"
finish $failed
