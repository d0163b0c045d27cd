#!/usr/bin/env bash
# Builds the manual with MkDocs into target/site.
set -euo pipefail
cd "$(dirname "$0")/.."
target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
. scripts/environment.sh
environment "$target/venv-site" scripts/site/requirements.txt
"$target/venv-site/bin/mkdocs" build --strict --config-file scripts/site/mkdocs.yml --site-dir "$target/site"
