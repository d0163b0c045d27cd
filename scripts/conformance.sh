#!/usr/bin/env bash
# Usual SDKs, as their makers ship them, against a mesh of two nodes with a real model. NAME: a folder of
# tests/conformance; all if left out. Each is installed into a place of its own, by exact versions, and only once.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target/conformance"
target="$(cd "$target" && pwd)"
installed="$target/conformance"
. scripts/environment.sh
. scripts/test_variables.sh

packages=("$@")
if [ ${#packages[@]} -eq 0 ]; then
  for folder in tests/conformance/*/; do
    compgen -G "$folder/checks.*" >/dev/null && packages+=("$(basename "$folder")")
  done
fi
for name in "${packages[@]}"; do
  folder="tests/conformance/$name"
  if [ -e "$folder/requirements.txt" ]; then
    environment "$installed/$name" "$folder/requirements.txt"
  elif [ -e "$folder/package.json" ]; then
    command -v npm >/dev/null || { echo "conformance: $name needs Node.js 20 or newer with npm" >&2; exit 1; }
    mkdir -p "$installed/$name"
    # Imports are looked for beside the file that has them.
    cp tests/conformance/harness/harness.mjs "$folder/checks.mjs" "$folder/package.json" "$installed/$name/"
    if ! cmp -s "$folder/package-lock.json" "$installed/$name/package-lock.json"; then
      echo "setup: installing the npm package $name"
      cp "$folder/package-lock.json" "$installed/$name/"
      npm ci --prefix "$installed/$name" --ignore-scripts --no-audit --no-fund --silent ||
        { rm "$installed/$name/package-lock.json"; exit 1; }
    fi
  else
    echo "conformance: no such package: $name. There are:" $(ls tests/conformance) >&2
    exit 2
  fi
done
echo "setup: the model SmolLM2-135M-Instruct"
scripts/fetch_models.sh "$target/models" smollm2
STARLING_TEST_PATIENCE="${STARLING_TEST_PATIENCE:-3}" \
  "$target/release/conformance" --model "$target/models/smollm2.gguf" --installed "$installed" "${packages[@]}"
