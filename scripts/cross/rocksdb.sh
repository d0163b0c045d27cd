#!/usr/bin/env bash
# rocksdb.sh PLATFORM: compiles the RocksDB of the packages into a static library, once, and prints its directory.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/cross/toolchain.sh
. scripts/rocksdb_unity.sh
toolchain "$1"

system="${1%%-*}"
flags=(-target "$zig_target" -O2)
# CRC32C in hardware. On ARM, RocksDB checks for these instructions before it uses them.
case "$1" in
  *-x86_64) flags+=(-mcpu=baseline+sse4_2+crc32+pclmul) ;;
  linux-aarch64) flags+=(-mcpu=generic+crc+crypto) ;;
esac

checksum="$(cat scripts/cross/requirements.txt - <<<"${flags[*]} $(rocksdb_flags "$system")" | cksum | cut -d' ' -f1)"
out="${XDG_CACHE_HOME:-$HOME/.cache}/starling/rocksdb-$rocksdb_version-$1-$checksum"
echo "$out"
[ -e "$out/librocksdb.a" ] && exit

echo "setup: compiling RocksDB $rocksdb_version for $1" >&2
archiver=("$CARGO_ZIGBUILD_ZIG_PATH" ar)
compile_rocksdb "$out" "$system" "$triple" "$(nproc)" "$CARGO_ZIGBUILD_ZIG_PATH" c++ "${flags[@]}"
