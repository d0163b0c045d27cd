#!/usr/bin/env bash
# Provides the RocksDB version that Cargo.lock bundles, and makes every cargo command in this checkout link it. Cargo's own
# build of it would take as long as all the rest. It is conda-forge's library if micromamba, mamba or conda can install
# that, and otherwise a quick build of the bundled sources. Cargo compiles it on other systems than Linux, and with
# ROCKSDB_COMPILE=1.
set -euo pipefail
cd "$(dirname "$0")/.."
[ "$(uname)" = Linux ] && [ -z "${ROCKSDB_COMPILE:-}" ] || exit 0
. scripts/machine.sh
. scripts/rocksdb_unity.sh
# Outside the target directory, so that the library outlives `cargo clean` and all checkouts share it.
prefix="${XDG_CACHE_HOME:-$HOME/.cache}/starling/rocksdb-$rocksdb_version"
prebuilt="$prefix/link"
compiled="$prefix-compiled"

install_prebuilt() {
  has_conda || return 1
  echo "setup: downloading the storage library RocksDB $rocksdb_version into $prefix"
  rm -rf "$prefix"
  conda_create "$prefix" "rocksdb=$rocksdb_version=*_default" patchelf || return 1
  # A program finds a library whose soname is its path without an rpath, which RUSTFLAGS would override. The directory
  # has no other library, so that the linker takes all others from the system.
  mkdir "$prebuilt" &&
    "$prefix/bin/patchelf" --set-soname "$prebuilt/librocksdb.so" --output "$prebuilt/new" "$prefix/lib/librocksdb.so" &&
    "$prefix/bin/patchelf" --force-rpath --set-rpath "$prefix/lib" "$prebuilt/new" &&
    mv "$prebuilt/new" "$prebuilt/librocksdb.so"
}

compile() {
  if ! ${CXX:-c++} -std=c++20 -fsyntax-only -x c++ - <<<'#include <semaphore>' 2>/dev/null; then
    echo "setup: RocksDB needs C++20, which ${CXX:-c++} cannot compile. Install GCC 11 or newer, then select it: export CXX=g++-11" >&2
    exit 1
  fi
  echo "setup: compiling the storage library RocksDB $rocksdb_version once, which takes about 4 minutes on two cores"
  # GCC refuses the forced inlining of xxHash at this level.
  local compiler=(${CXX:-c++} -Og -DXXH_NO_INLINE_HINTS ${CXXFLAGS:-}) archiver=("${AR:-ar}")
  # CRC32C in hardware, as in .cargo/config.toml.
  case "$(uname -m)" in
    x86_64) compiler+=(-msse4.2 -mpclmul) ;;
    aarch64) compiler+=(-march=armv8-a+crc+crypto) ;;
  esac
  compile_rocksdb "$compiled" linux "$(rustc --print host-tuple)" "$(jobs_of 3072)" "${compiler[@]}"
}

if [ ! -e "$prebuilt/librocksdb.so" ] && [ ! -e "$compiled/librocksdb.a" ] && ! install_prebuilt; then
  compile
fi
{
  printf '# Written by scripts/rocksdb.sh.\n[env]\n'
  if [ -e "$prebuilt/librocksdb.so" ]; then
    printf 'ROCKSDB_LIB_DIR = "%s"\n' "$prebuilt"
  else
    printf 'ROCKSDB_LIB_DIR = "%s"\nROCKSDB_STATIC = "1"\n' "$compiled"
  fi
} >.cargo/rocksdb.toml
