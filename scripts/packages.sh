#!/usr/bin/env bash
# packages.sh [PLATFORM [DIRECTORY]]: makes a wheel, an archive and, for a Linux host with Debian's tools, a .deb of the
# program of scripts/cross.sh. They go into `packages` in the target directory, or `packages/PLATFORM` for another system.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/cross/toolchain.sh
platform "${1:-}"
out="${2:-$packages}"
fail() { echo "packages: $*" >&2; exit 1; }
# Shows what a command says only if it fails.
quietly() { local said; said="$("$@" 2>&1)" || fail "$1: $said"; }
[ "$platform" != macos-aarch64 ] || [ "$host" = "$platform" ] || fail "those for macOS need Apple's SDK: make them on a Mac"
[ -x "$program" ] || fail "$program is missing: run \`make packages PLATFORM=$platform\`"

environment "$target/venv-packages" packaging/requirements.txt
tools="$target/venv-packages/bin"
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
mkdir -p "$out"
out="$(cd "$out" && pwd)"
rm -f "$out"/starling[-_]*.{whl,deb,zip,tar.gz}
version="$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)"

# What all packages have.
name="starling-$version-$platform"
common="$work/$name"
share="$common/share"
mkdir -p "$common/python/starling" "$share"
cp "$program" LICENSE "$common/"
# The single-file helper is a link there, which the packages need as a file.
cp -L python/starling/*.py python/starling/{py.typed,SKILL.md} "$common/python/starling/"
if [ "$platform" = windows-x86_64 ]; then
  (cd "$common" && "$tools/python" -m zipfile --create "$out/$name.zip" starling.exe LICENSE python)
else
  run=("$program")
  if [ "$platform" != "$host" ]; then
    run=("qemu-${platform#*-}" -L "/usr/${platform#*-}-linux-gnu" "$program")
    "${run[@]}" --version > /dev/null || fail "the program prints its own manual: install qemu-user and libc6-*-cross for $platform"
  fi
  mkdir -p "$share"/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
  "${run[@]}" completions bash > "$share/bash-completion/completions/starling"
  "${run[@]}" completions zsh > "$share/zsh/site-functions/_starling"
  "${run[@]}" completions fish > "$share/fish/vendor_completions.d/starling.fish"
  "${run[@]}" man --out "$share/man/man1" > /dev/null
  tar -C "$work" -czf "$out/$name.tar.gz" "$name"
fi

# The tag says which systems have the libraries that the program needs: pip refuses the wheel on all others.
case "$platform" in
  linux-*) tag="manylinux_2_28_${platform#*-}" ;;
  windows-*) tag=win_amd64 ;;
  macos-*) tag=macosx_13_0_arm64 ;;
esac
cp -r packaging/wheel "$work/"
cp -r "$common/." "$work/wheel/"
(cd "$work/wheel" && STARLING_VERSION="$version" STARLING_TAG="$tag" quietly "$tools/hatchling" build -t wheel -d "$work")
if [[ $platform == linux-* ]]; then
  audit="$("$tools/auditwheel" show --json "$work"/*.whl 2> /dev/null)"
  audited="$("$tools/python" -c 'import json, sys; print(json.load(sys.stdin)["overall_tag"])' <<< "$audit")"
  [ "$audited" = "$tag" ] || fail "auditwheel: expected $tag, got $audited"
  echo "packages: auditwheel says $audited"
fi
mv "$work"/*.whl "$out/"

if [[ $platform != "$host" || $host != linux-* ]]; then
  :
elif command -v dh > /dev/null; then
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
ls -sh "$out"/starling[-_]*
