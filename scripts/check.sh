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
# These few tests would take more than half of the time.
long='package(starling-simulations) and test(/^(library|leadership|strangers)::/)
  or package(starling-engine) and test(/^(gpu|device|smollm2|learning|train::resident_tests)::/)
  or package(starling-storage) and binary(kill)
  or package(starling-mesh) and test(/^crowd::/)'
# After an edit, only the codegen units that it touches are compiled again. The settings name our own crates, so that the
# dependencies of `make build` are reused. The numeric crates keep one unit, because their loops need inlining.
incremental=(--config profile.release.incremental=true)
for crate in $(sed -n 's/^name = "\(starling-.*\)"/\1/p' Cargo.lock | grep -vE -- '-(checkpoint|compute|engine)$'); do
  incremental+=(--config "profile.release.package.$crate.codegen-units=256")
done
failed=0
# `apart` has no harness, so nextest cannot list it.
run_tests --release --locked --workspace "${incremental[@]}" "${left_out[@]/#/--exclude=starling-}" \
  -E "not (binary(apart) or $long)" || failed=1
note_skipped '`make check` leaves them to `make test`' 'the long simulations, and the tests with GPUs, real models, kills or large meshes'
note_skipped '`make check` leaves them to `make test`' "the tests of ${left_out[*]/#/starling-}, and the examples in comments"
finish $failed
