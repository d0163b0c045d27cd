#!/usr/bin/env bash
# Installs conda-forge's build of the RocksDB version that Cargo.lock bundles, and makes every cargo command in this
# checkout link it: compiling RocksDB is half of a fresh build. Without micromamba, without that version, or with
# ROCKSDB_COMPILE=1, cargo compiles the bundled one.
set -euo pipefail
cd "$(dirname "$0")/.."
config=.cargo/rocksdb.toml
version="$(grep -A1 '^name = "librocksdb-sys"' Cargo.lock | sed -n 's/^version = ".*+\(.*\)"$/\1/p')"
# Outside the target directory, so that the library outlives `cargo clean` and all checkouts share it.
prefix="${XDG_CACHE_HOME:-$HOME/.cache}/starling/rocksdb-$version"
link="$prefix/link"

install() {
  [ "$(uname)" = Linux ] && command -v micromamba >/dev/null || return 1
  echo "setup: installing a prebuilt RocksDB $version"
  rm -rf "$prefix"
  micromamba create -y --quiet -p "$prefix" -c conda-forge "rocksdb=$version=*_default" patchelf >/dev/null || return 1
  # A program finds a library whose soname is its path without an rpath, which RUSTFLAGS would override. The directory
  # has no other library, so that the linker takes all others from the system.
  mkdir "$link" &&
    "$prefix/bin/patchelf" --set-soname "$link/librocksdb.so" --output "$link/new" "$prefix/lib/librocksdb.so" &&
    "$prefix/bin/patchelf" --force-rpath --set-rpath "$prefix/lib" "$link/new" &&
    mv "$link/new" "$link/librocksdb.so"
}

if [ -e "$link/librocksdb.so" ] || install; then
  printf '# Written by scripts/rocksdb.sh.\n[env]\nROCKSDB_LIB_DIR = "%s"\n' "$link" > "$config"
else
  rm -f "$config"
  echo "setup: no prebuilt RocksDB $version (it takes micromamba), so the first build compiles it"
fi
