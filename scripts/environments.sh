#!/usr/bin/env bash
# Ten steps of a real model in each environment of examples/environments, and by each agent of examples/agents with a job,
# packages as they are on PyPI. NAME: one of them; all if left out. Exit code 1: a job did not end.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/test_variables.sh
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target/environments"
target="$(cd "$target" && pwd)"
scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct
out="$(mktemp -d)" # half a gigabyte each
trap 'rm -rf "$out"' EXIT
names=("$@")
if [ ${#names[@]} -eq 0 ]; then
  for job in examples/{environments,agents}/*/job.toml; do
    names+=("$(basename "$(dirname "$job")")")
  done
fi
failed=0
for name in "${names[@]}"; do
  echo "environment: $name"
  try=(python3 examples/environments/try.py)
  # Harbor needs Python 3.12, which the engines' environment has.
  [ "$name" != harbor ] || try=("$(scripts/engine_cpu.sh)" examples/environments/try.py --sandbox)
  "${try[@]}" "$name" --steps "${STARLING_TEST_STEPS:-10}" --model "$target/models/SmolLM2-135M-Instruct" --out "$out/$name" \
    --starling "$target/release/starling" --installed "$target/environments" || failed=1
  rm -rf "${out:?}/$name"
done
exit $failed
