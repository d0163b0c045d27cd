#!/usr/bin/env bash
# Fuzzes TARGET for SECONDS, beginning with its corpus in fuzz/corpus and the seeds in fuzz/seeds; without a target says which there are. What it
# finds is written into fuzz/artifacts, and to begin with that again: scripts/fuzz.sh TARGET FILE.
# A stable compiler will do. `cargo fuzz` works on the same folder, with a nightly one.
set -euo pipefail
cd "$(dirname "$0")/.."
if [ $# -lt 2 ]; then
  echo "usage: scripts/fuzz.sh TARGET SECONDS|FILE; targets: $(cd fuzz/fuzz_targets && ls | sed 's/\.rs$//' | tr '\n' ' ')" >&2
  exit 2
fi
target="$1" how="$2"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$PWD/target}"
RUSTC_WRAPPER="$PWD/fuzz/rustc.sh" cargo build --release --locked --manifest-path fuzz/Cargo.toml --bin "$target"
program="$CARGO_TARGET_DIR/release/$target"
if [ -f "$how" ]; then
  exec "$program" "$how"
fi
more=()
# A template may want more memory than there is, see docs/internals/testing.md.
[ "$target" = templates ] && more=(-fork=1 -ignore_ooms=1)
# What earlier runs found worth keeping.
if [ ! -d "fuzz/corpus/$target" ] && [ -f "fuzz/corpora/$target.tar.gz" ]; then
  mkdir -p "fuzz/corpus/$target"
  tar -xzf "fuzz/corpora/$target.tar.gz" -C "fuzz/corpus/$target"
fi
mkdir -p "fuzz/corpus/$target" "fuzz/artifacts/$target"
seeds=()
[ -d "fuzz/seeds/$target" ] && seeds=("fuzz/seeds/$target")
exec "$program" "fuzz/corpus/$target" "${seeds[@]}" -artifact_prefix="fuzz/artifacts/$target/" -max_total_time="$how" \
  -timeout=10 -rss_limit_mb=1024 -max_len=4096 -print_final_stats=1 "${more[@]}"
