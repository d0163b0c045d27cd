# Sourced. Compiles the RocksDB that Cargo.lock bundles, with the sources and definitions of librocksdb-sys. It is a unity
# build, which RocksDB supports: most of a file's compile time goes into headers that all files share.

rocksdb_version="$(grep -A1 '^name = "librocksdb-sys"' Cargo.lock | sed -n 's/^version = ".*+\(.*\)"$/\1/p')"

# rocksdb_flags SYSTEM: prints the compiler's flags for linux, macos or windows.
rocksdb_flags() {
  local posix=(-DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX)
  echo -std=c++20 -g0 -w -fPIC -ffunction-sections -fdata-sections -DNDEBUG -DLZ4 -DZSTD -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION
  case "$1" in
    linux) echo "${posix[@]}" -DOS_LINUX -DROCKSDB_{SCHED_GETCPU,AUXV_GETAUXVAL,FALLOCATE,RANGESYNC}_PRESENT ;;
    macos) echo "${posix[@]}" -DOS_MACOSX -DHAVE_FULLFSYNC ;;
    windows) echo -DOS_WIN -D_MBCS -DWIN64 -DNOMINMAX -DROCKSDB_WINDOWS_UTF8_FILENAMES -D_POSIX_C_SOURCE=1 ;;
  esac
}

# compile_rocksdb DIRECTORY SYSTEM TRIPLE JOBS COMPILER...: writes DIRECTORY/librocksdb.a. COMPILER is the command with its
# own flags, and the array `archiver` is the command of `ar`.
compile_rocksdb() (
  set -euo pipefail
  local out="$1" system="$2" triple="$3" jobs="$4" metadata sources work
  metadata="$(cargo metadata --locked --format-version 1 --filter-platform "$triple")"
  crate() { dirname "$(grep -o "\"[^\"]*/$1-[0-9][^\"/]*/Cargo.toml\"" <<<"$metadata" | tr -d '"')"; }
  sources="$(crate librocksdb-sys)"
  local includes=(-I"$sources"/rocksdb{,/include,/third-party/gtest-1.8.1/fused-src})
  includes+=(-I"$(crate lz4-sys)/liblz4/lib" -I"$(crate zstd-sys)/zstd/lib")
  work="$(mktemp -d)"
  trap "rm -rf $(printf %q "$work")" EXIT
  cd "$work"
  grep -v -e build_version -e _posix -e port/win -e '^$' "$sources/rocksdb_lib_sources.txt" | sed 's/.*/#include "&"/' |
    split --lines 90 --additional-suffix .cc
  case "$system" in
    windows) printf '#include "port/win/%s.cc"\n' env_default env_win io_win port_win win_logger win_thread ;;
    *) printf '#include "%s_posix.cc"\n' port/port env/env env/fs env/io ;;
  esac >port.cc
  cp "$sources/build_version.cc" .
  printf '%s\n' *.cc | xargs -P "$jobs" -I{} "${@:5}" $(rocksdb_flags "$system") "${includes[@]}" -c {} -o {}.o
  mkdir -p "$out"
  # The library gets its name only when it is whole, so an interrupted build begins again.
  "${archiver[@]}" rcs "$work/librocksdb.a" ./*.o
  mv "$work/librocksdb.a" "$out/new.a"
  mv "$out/new.a" "$out/librocksdb.a"
)
