#!/usr/bin/env bash
# cross.sh [PLATFORM [COMMAND [ARGUMENTS]]]: runs cargo's `zigbuild`, `clippy` or `test` for a platform of the packages, with
# Zig as the C++ compiler and linker. Without a command it builds the program: TARGET/TRIPLE/dist/starling.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/cross/toolchain.sh
platform "${1:-}"
if [ "$platform" = macos-aarch64 ] && [ "$host" = "$platform" ]; then
  MACOSX_DEPLOYMENT_TARGET=13.0 ROCKSDB_COMPILE=1 exec cargo build --locked --profile dist --target "$triple" -p starling-node
fi
toolchain "$platform"
# The environment goes before .cargo/rocksdb.toml, which names a library for the host.
ROCKSDB_LIB_DIR="$(scripts/cross/rocksdb.sh "$platform")"
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1 CXXSTDLIB=c++
unset ROCKSDB_COMPILE
# librocksdb-sys names these libraries only when it compiles RocksDB itself.
export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUSTFLAGS='-Clink-arg=-lrpcrt4 -Clink-arg=-lshlwapi'
export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER="$PWD/scripts/cross/wine.sh"
[ "$host" = linux-aarch64 ] || export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER='qemu-aarch64 -L /usr/aarch64-linux-gnu'
profile=dist
if [ "$platform" = macos-aarch64 ]; then
  # Without Apple's SDK the frameworks are empty stand-ins, so this program only shows that all compiles and links.
  for name in CoreFoundation CoreGraphics Foundation IOKit Metal OpenDirectory QuartzCore Security SystemConfiguration objc c++ iconv c m; do
    file="$target/frameworks/$name.framework/$name.tbd" path="/System/Library/Frameworks/$name.framework/$name"
    [[ $name == [[:upper:]]* ]] || file="$target/frameworks/lib$name.tbd" path="/usr/lib/lib$name.dylib"
    mkdir -p "$(dirname "$file")"
    printf -- "--- !tapi-tbd\ntbd-version: 4\ntargets: [ arm64-macos ]\ninstall-name: '%s'\n...\n" "$path" > "$file"
  done
  export CARGO_TARGET_AARCH64_APPLE_DARWIN_RUSTFLAGS="-Lframework=$target/frameworks -Lnative=$target/frameworks -Clink-arg=-Wl,-undefined,dynamic_lookup"
  export CARGO_PROFILE_DEV_DEBUG=false
  profile=dev
  # Zig's own Mach-O linker crashes on this program, so its clang calls the LLD that comes with Rust.
  linker="$target/frameworks/clang"
  printf '#!/usr/bin/env bash\nexec %q clang --target=arm64-apple-macos -fuse-ld=lld -B%q -L%q "$@"\n' "$CARGO_ZIGBUILD_ZIG_PATH" \
    "$(rustc --print target-libdir)/../bin/gcc-ld" "${CARGO_ZIGBUILD_ZIG_PATH%/*}/lib/libc/darwin" > "$linker"
  chmod +x "$linker"
  [ $# -gt 1 ] || set -- "$platform" rustc -p starling-node --bin starling -- -Clinker="$linker"
fi
[ $# -gt 1 ] || set -- "$platform" zigbuild -p starling-node --bin starling
exec cargo-zigbuild "$2" --locked --profile $profile --target "$cargo_target" "${@:3}"
