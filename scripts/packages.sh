#!/usr/bin/env bash
# packages.sh [PROGRAM [FOLDER]]: makes a Python wheel and, where Debian's tools are, a .deb of a ready program. Without
# arguments it takes the program of the `dist` profile, and puts them into `packages` in the target directory.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"
program="${1:-$target/dist/starling}"
out="${2:-$target/packages}"
fail() { echo "packages: $*" >&2; exit 1; }
# Shows what a command says only if it fails.
quietly() { local said; said="$("$@" 2>&1)" || fail "$1: $said"; }
[ -x "$program" ] || fail "$program is missing: run \`make packages\`"

. scripts/environment.sh
environment "$target/venv-packages" packaging/requirements.txt
tools="$target/venv-packages/bin"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
mkdir -p "$out"

# What both packages have. The table of symbols is a third of the program, and only a debugger reads it.
common="$work/common"
share="$common/share"
mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
strip -o "$common/starling" "$program"
# The single-file helper is a link there, which the packages need as a file.
mkdir -p "$common/python/starling"
cp -L python/starling/*.py python/starling/{py.typed,SKILL.md} "$common/python/starling/"
"$program" completions bash > "$share/bash-completion/completions/starling"
"$program" completions zsh > "$share/zsh/site-functions/_starling"
"$program" completions fish > "$share/fish/vendor_completions.d/starling.fish"
"$program" man --out "$share/man/man1" > /dev/null
version="$("$program" --version | cut -d' ' -f2)"

cp -r packaging/wheel LICENSE "$work/"
cp -r "$common/." LICENSE "$work/wheel/"
(cd "$work/wheel" && STARLING_VERSION="$version" quietly "$tools/hatchling" build -t wheel -d "$work")
# The tag says which systems have the libraries that the program needs: pip refuses the wheel on all others.
audit="$("$tools/auditwheel" show --json "$work"/*.whl 2> /dev/null)"
tag="$("$tools/python" -c 'import json, sys; print(json.load(sys.stdin)["overall_tag"])' <<< "$audit")"
case "$tag" in
  manylinux*) ;;
  *) fail "$program needs libraries that other machines lack: $(objdump -p "$program" | awk '/NEEDED/ { print $2 }' | xargs)" ;;
esac
rm -f "$out"/starling_mesh-*.whl "$out"/starling_*.deb
quietly "$tools/wheel" tags --remove --platform-tag "$tag" "$work"/*.whl
mv "$work"/*.whl "$out/"

if command -v dh > /dev/null; then
  mkdir "$work/deb"
  cp -r packaging/debian "$common/." "$work/deb/"
  date="$(date -R -d "@$(git log -1 --format=%ct 2> /dev/null || date +%s)")"
  maintainer="$(sed -n 's/^Maintainer: //p' packaging/debian/control)"
  printf 'starling (%s) unstable; urgency=medium\n\n  * Release %s.\n\n -- %s  %s\n' \
    "$version" "$version" "$maintainer" "$date" > "$work/deb/debian/changelog"
  (cd "$work/deb" && quietly debian/rules binary)
  mv "$work"/*.deb "$out/"
else
  echo "packages: no .deb, as debhelper is missing: apt install debhelper" >&2
fi
shopt -s nullglob
ls -sh "$out"/*.whl "$out"/*.deb
