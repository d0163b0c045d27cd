#!/usr/bin/env bash
# rocksdb.sh PLATFORM: compiles the RocksDB that Cargo.lock bundles into a static library, once, and prints its directory.
# The sources and definitions are those of librocksdb-sys. It is a unity build, which RocksDB supports: most of a file's
# compile time goes into headers that all files share.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/cross/toolchain.sh
toolchain "$1"

flags=(-target "$zig_target" -std=c++20 -O2 -g0 -w -fPIC -ffunction-sections -fdata-sections
  -DNDEBUG -DLZ4 -DZSTD -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION)
posix=(-DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX)
case "$1" in
  linux-*) flags+=("${posix[@]}" -DOS_LINUX -DROCKSDB_{SCHED_GETCPU,AUXV_GETAUXVAL,FALLOCATE,RANGESYNC}_PRESENT) ;;
  macos-*) flags+=("${posix[@]}" -DOS_MACOSX -DHAVE_FULLFSYNC) ;;
  windows-*) flags+=(-DOS_WIN -D_MBCS -DWIN64 -DNOMINMAX -DROCKSDB_WINDOWS_UTF8_FILENAMES -D_POSIX_C_SOURCE=1) ;;
esac
# CRC32C in hardware. On ARM, RocksDB checks for these instructions before it uses them.
case "$1" in
  *-x86_64) flags+=(-mcpu=baseline+sse4_2+crc32+pclmul) ;;
  linux-aarch64) flags+=(-mcpu=generic+crc+crypto) ;;
esac

version="$(grep -A1 '^name = "librocksdb-sys"' Cargo.lock | sed -n 's/^version = ".*+\(.*\)"$/\1/p')"
checksum="$(cat scripts/cross/requirements.txt - <<< "${flags[*]}" | cksum | cut -d' ' -f1)"
out="${XDG_CACHE_HOME:-$HOME/.cache}/starling/rocksdb-$version-$1-$checksum"
echo "$out"
[ -e "$out/librocksdb.a" ] && exit

echo "setup: compiling RocksDB $version for $1" >&2
metadata="$(cargo metadata --locked --format-version 1 --filter-platform "$triple")"
crate() { dirname "$(grep -o "\"[^\"]*/$1-[0-9][^\"/]*/Cargo.toml\"" <<< "$metadata" | tr -d '"')"; }
sys="$(crate librocksdb-sys)"
flags+=(-I"$sys"/rocksdb{,/include,/third-party/gtest-1.8.1/fused-src} -I"$(crate lz4-sys)/liblz4/lib" -I"$(crate zstd-sys)/zstd/lib")
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
cd "$work"
grep -v -e build_version -e _posix -e port/win -e '^$' "$sys/rocksdb_lib_sources.txt" | sed 's/.*/#include "&"/' |
  split --lines 90 --additional-suffix .cc
case "$1" in
  windows-*) printf '#include "port/win/%s.cc"\n' env_default env_win io_win port_win win_logger win_thread ;;
  *) printf '#include "%s_posix.cc"\n' port/port env/env env/fs env/io ;;
esac > port.cc
cp "$sys/build_version.cc" .
printf '%s\n' *.cc | xargs -P "$(nproc)" -I{} "$CARGO_ZIGBUILD_ZIG_PATH" c++ "${flags[@]}" -c {} -o {}.o
mkdir -p "$out"
"$CARGO_ZIGBUILD_ZIG_PATH" ar rcs "$out/new.a" ./*.o
mv "$out/new.a" "$out/librocksdb.a"
