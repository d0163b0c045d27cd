#!/usr/bin/env bash
# setup.sh [--demo | --test-all]: checks that this machine can build Starling before anything is compiled, and provides RocksDB.
# As root it installs missing Debian packages, and otherwise it prints the command that does.
# --demo also says how long the demo takes, and --test-all also checks the disk space and the Python that all tests need.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/machine.sh
target="${CARGO_TARGET_DIR:-target}"

# What the first build of the program takes; docs/internals/development.md says how it was measured.
disk_mib=4096
memory_mib=3072
cpu_minutes=50
# The test programs, vLLM with PyTorch, and the tests' other tools, together with the program.
test_disk_mib=12288
# Of that, vLLM with PyTorch goes into the user's cache directory, which may be on another disk.
cache_disk_mib=4608

refuse() {
  echo "setup: $*" >&2
  exit 1
}

check_rust() {
  local wanted found
  wanted="$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
  command -v cargo >/dev/null || refuse "expected Rust $wanted or newer, found no cargo. Install rustup from rustup.rs, then run: rustup default stable"
  found="$(cargo --version | cut -d' ' -f2)"
  [ "$(printf '%s\n' "$wanted" "$found" | sort -V | head -n 1)" = "$wanted" ] ||
    refuse "expected Rust $wanted or newer, found $found. Run: rustup update stable && rustup override set stable"
}

has_libclang() {
  [ -z "${LIBCLANG_PATH:-}" ] && [ "$(uname)" != Darwin ] || return 0
  # The patterns leave out libclang-cpp, which is another library.
  grep -Eq 'libclang(-[0-9.]+)?\.so' <<<"$(PATH="$PATH:/sbin" ldconfig -p 2>/dev/null)" ||
    compgen -G '/usr/lib/llvm-*/lib/libclang.so*' >/dev/null || compgen -G '/usr/lib/llvm-*/lib/libclang-[0-9]*.so*' >/dev/null
}

# Some packages have libclang without its own headers, and bindgen then fails on stdbool.h in the middle of the build.
has_clang_headers() {
  [ -n "${LIBCLANG_PATH:-}${BINDGEN_EXTRA_CLANG_ARGS:-}" ] || command -v clang >/dev/null ||
    compgen -G '/usr/lib*/clang/*/include/stdbool.h' >/dev/null ||
    compgen -G '/usr/lib*/llvm*/lib*/clang/*/include/stdbool.h' >/dev/null
}

# If the variable is set, bindgen looks nowhere else.
check_libclang_path() {
  [ -z "${LIBCLANG_PATH:-}" ] || [ -f "$LIBCLANG_PATH" ] || compgen -G "$LIBCLANG_PATH/*clang[-.]*" >/dev/null ||
    refuse "expected LIBCLANG_PATH to name libclang or its directory, found no libclang at $LIBCLANG_PATH. Run: unset LIBCLANG_PATH"
}

check_packages() {
  local install=(apt-get install -y) compiler=g++ libclang=libclang-dev missing=() program
  if command -v dnf >/dev/null; then
    install=(dnf install -y) compiler=gcc-c++ libclang=clang-devel
  elif command -v pacman >/dev/null; then
    install=(pacman -S) compiler=gcc libclang=clang
  elif command -v zypper >/dev/null; then
    install=(zypper install) compiler=gcc-c++ libclang=clang-devel
  fi
  # A Mac has a `c++` that only offers to install the compiler.
  if [ "$(uname)" = Darwin ]; then
    xcode-select -p >/dev/null 2>&1 || refuse "the C++ compiler is missing. Run: xcode-select --install"
  fi
  command -v c++ >/dev/null || missing+=("$compiler")
  command -v make >/dev/null || missing+=(make)
  { has_libclang && has_clang_headers; } || missing+=("$libclang")
  if [ "${STARLING_TEST_SKIP:-}" = never ]; then
    # For the tests of completions and manual pages, which elsewhere are skipped without them.
    for program in fish mandoc zsh; do command -v "$program" >/dev/null || missing+=("$program"); done
  fi
  [ ${#missing[@]} -gt 0 ] || return 0
  [ "${install[0]}" = apt-get ] && command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ] ||
    refuse "the build needs ${missing[*]}. Run: sudo ${install[*]} ${missing[*]}"
  echo "setup: installing ${missing[*]} with apt-get"
  apt-get update -qq && DEBIAN_FRONTEND=noninteractive "${install[@]}" -qq "${missing[@]}" >/dev/null
}

# free_disk_mib DIRECTORY: the directory need not exist yet.
free_disk_mib() {
  local directory="$1"
  while [ ! -d "$directory" ]; do directory="$(dirname "$directory")"; done
  df -Pm "$directory" | awk 'NR == 2 { print $4 }'
}

check_cache_disk() {
  local cache="${XDG_CACHE_HOME:-$HOME/.cache}" needed_mib=$cache_disk_mib free_mib
  local engines="$cache/starling/engine-cpu"
  # engine_cpu.sh writes this file last.
  [ ! -e "$engines/.requirements" ] || return 0
  [ ! -d "$engines" ] || needed_mib=$((needed_mib - $(du -sm "$engines" | cut -f1)))
  free_mib="$(free_disk_mib "$cache")"
  [ "$free_mib" -ge $needed_mib ] ||
    refuse "expected $needed_mib MiB of free disk space for vLLM and PyTorch in $cache, found $free_mib MiB." \
      "Free some, or use another disk: export XDG_CACHE_HOME=DIRECTORY"
}

# check_disk MIB
check_disk() {
  local needed_mib="$1" free_mib used_mib=0
  free_mib="$(free_disk_mib "$target")"
  # An interrupted build goes on where it stopped.
  [ ! -d "$target/release" ] || used_mib="$(du -sm "$target/release" | cut -f1)"
  [ $((free_mib + used_mib)) -ge "$needed_mib" ] ||
    refuse "expected $((needed_mib - used_mib)) MiB of free disk space for $target, found $free_mib MiB." \
      "Free some, or build on another disk: export CARGO_TARGET_DIR=DIRECTORY"
}

check_memory() {
  local found_mib swap_mib jobs
  swap_mib="$(free -m 2>/dev/null | awk '$1 == "Swap:" { print $2 }' || true)"
  found_mib=$(($(memory_mib) + ${swap_mib:-0}))
  [ "$found_mib" -ge $memory_mib ] ||
    refuse "expected $memory_mib MiB of memory and swap for the compiler, found $found_mib MiB. Raise the limit if this is a container," \
      "or add swap: sudo sh -c 'fallocate -l 4G /swap.starling && chmod 600 /swap.starling && mkswap /swap.starling && swapon /swap.starling'"
  # Few crates need that much, and most need far less than 1 GiB.
  jobs="$(jobs_of 1024)"
  [ -n "${CARGO_BUILD_JOBS:-}" ] || [ "$jobs" -eq "$(cores)" ] ||
    echo "setup: compiling on $(cores) cores may need more than these $(memory_mib) MiB of memory." \
      "If the build fails with SIGKILL, run: export CARGO_BUILD_JOBS=$jobs" >&2
}

check_rust
check_libclang_path
check_packages
if [ "${1:-}" = --test-all ]; then
  [ -d "$target/venv" ] || check_disk $test_disk_mib
  ! has_conda || check_cache_disk
  python3 -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null ||
    refuse "expected Python 3.10 or newer for the SDKs' tests, found $(python3 --version 2>/dev/null || echo none). Run: sudo apt-get install -y python3-venv"
fi
if [ ! -e "$target/release/starling" ]; then
  check_disk $disk_mib
  check_memory
  # The last crates wait for each other, so more than six cores gain little.
  parallel="$(($(cores) < 6 ? $(cores) : 6))"
  compile="compiles Starling for about $((cpu_minutes / parallel)) minutes on these $(cores) cores"
else
  compile="compiles what has changed"
fi
[ "${1:-}" != --demo ] || echo "make demo $compile, and then trains for about 5 minutes."
scripts/rocksdb.sh
