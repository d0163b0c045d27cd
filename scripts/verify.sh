#!/usr/bin/env bash
# What must hold of the sources, without running them. Writes nothing but the target directory.
set -euo pipefail
cd "$(dirname "$0")/.."

echo "verify: formatting"
cargo fmt --all --check
echo "verify: lints"
cargo clippy --release --locked --workspace --all-targets -- -D warnings
echo "verify: platform code is in node/machine, and compiles for every system"
scripts/platform_code.py
. scripts/cross/toolchain.sh
triples=()
for name in "${platforms[@]}"; do
  platform "$name"
  [ "$name" = "$host" ] || { standard_library && triples+=(--target "$triple"); } || exit
done
cargo clippy --locked -p starling-machine --all-targets "${triples[@]}" --target-dir "$target/cross-lint" -- -D warnings
echo "verify: workflows"
. scripts/machine.sh
PATH="$PATH:$target/actionlint/bin"
if command -v actionlint >/dev/null || conda_create "$target/actionlint" actionlint; then
  actionlint
else
  echo "verify: the workflows are not checked, as there is neither actionlint nor micromamba, mamba or conda" >&2
  [ "${STARLING_TEST_SKIP:-}" != never ] || exit 1
fi
echo "verify: the Python reference is current"
scripts/python_reference.py --check
echo "verify: links"
scripts/links.py
scripts/site.sh
echo "verify: names"
# Names that say nothing of what they hold, and private words for things that have a standard one.
private='Answer|Asked|Blot|Course|Door|Found|Kept|Known|Lack|Patience|Place|Said|Seen|Standing|Told|Unheeded'
if git grep -nE "\b(struct|enum|type|trait) ($private)\b" -- '*.rs'; then
  echo "verify: name these types by their contents, in the words of docs/reference/glossary.md" >&2
  exit 1
fi
echo "verify: every test file is compiled"
for main in $(git ls-files '*/tests/main.rs'); do
  for file in "$(dirname "$main")"/*.rs; do
    name="$(basename "$file" .rs)"
    grep -qx "mod $name;" "$main" || grep -q "tests/$name.rs" "$(dirname "$main")/../Cargo.toml" ||
      { echo "verify: add \`mod $name;\` to $main" >&2; exit 1; }
  done
done
echo "verify: Python and JavaScript"
scripts/lint.sh
echo "verify: purity of the protocol and membership crates"
# The sans-IO cores may know no runtime, network, disk or tensor library.
for crate in starling-protocol starling-swim; do
  if cargo tree -p "$crate" -e normal --prefix none | grep -E '^(tokio|libp2p|rocksdb|candle|axum|openraft)'; then
    echo "verify: $crate must not depend on these" >&2
    exit 1
  fi
done
echo "verify: the core, gateway, agents, engine and store know no libp2p"
for crate in starling-core starling-gateway starling-agents starling-engine starling-storage; do
  if cargo tree -p "$crate" -e normal --prefix none | grep -qE '^libp2p '; then
    echo "verify: $crate must not depend on libp2p" >&2
    exit 1
  fi
done
echo "verify: only the daemon and what builds on it know the built-in engine"
allowed='^starling-(engine|daemon|doctor|bench|node|tests) '
users="$(cargo tree --locked --workspace --invert starling-engine -e normal,build --prefix none)"
if grep -vE "$allowed" <<<"$users"; then
  echo "verify: these must use starling-compute or starling-checkpoint instead of starling-engine" >&2
  exit 1
fi
echo "verify: ok"
