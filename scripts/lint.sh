#!/usr/bin/env bash
# Python and JavaScript: lints for all of it, types for what users copy or run, and for the engines' side. The tools are installed by exact versions, once.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target/lint"
target="$(cd "$target" && pwd)"
. scripts/environment.sh
environment "$target/venv-lint" scripts/lint/requirements.txt
command -v npm >/dev/null || { echo "lint: Node.js 20 or newer with npm is missing" >&2; exit 1; }
if ! cmp -s scripts/lint/package-lock.json "$target/lint/package-lock.json"; then
  echo "setup: installing what checks JavaScript"
  cp scripts/lint/package.json scripts/lint/package-lock.json "$target/lint/"
  npm ci --prefix "$target/lint" --no-audit --no-fund --silent || { rm "$target/lint/package-lock.json"; exit 1; }
fi

"$target/venv-lint/bin/ruff" check --quiet
typed=('examples/*.py' 'scripts/*.py' 'tasks/*.py' 'node/external/src/*.py' 'tests/python/vllm_cpu_plugin/*.py')
# A folder at a time, as each is a program of its own: several have an `agent.py`. What their packages bring is not installed here.
for folder in $(git ls-files "${typed[@]}" | xargs -n1 dirname | sort -u | grep -v '/coding/tasks/'); do
  (cd "$folder" && "$target/venv-lint/bin/mypy" --cache-dir "$target/lint/mypy" --ignore-missing-imports --check-untyped-defs \
    --no-error-summary --no-pretty ./*.py) || { echo "lint: types in $folder" >&2; exit 1; }
done
for system in linux win32; do
  "$target/venv-lint/bin/mypy" --platform $system --cache-dir "$target/lint/mypy" --disallow-untyped-defs --no-error-summary --no-pretty python/starling
done
"$target/lint/node_modules/.bin/biome" lint --error-on-warnings examples tests
"$target/lint/node_modules/.bin/tsc" -p scripts/lint/tsconfig.json --typeRoots "$target/lint/node_modules/@types"
"$target/lint/node_modules/.bin/biome" lint --error-on-warnings node/daemon/src/dashboard/web/*.js node/daemon/src/dashboard/web/pages
"$target/lint/node_modules/.bin/tsc" -p node/daemon/src/dashboard/web/jsconfig.json
# The simulator's page is one script in several files, each of which uses what others define.
"$target/lint/node_modules/.bin/biome" lint --diagnostic-level=error simulations/src/report/*.js
"$target/lint/node_modules/.bin/tsc" -p simulations/src/report/jsconfig.json
