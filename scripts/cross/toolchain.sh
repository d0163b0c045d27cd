# Sourced from the repository's root. `toolchain PLATFORM` installs Rust's standard library and Zig's C++ compiler for one
# of `platforms`, and sets `triple` (Rust's name of it), `zig_target` and `cargo_target` (the triple with glibc's version).
platforms=(linux-x86_64 linux-aarch64 windows-x86_64 macos-aarch64)
host="$(uname -sm | sed 's/^Linux /linux-/; s/^Darwin /macos-/; s/arm64/aarch64/')"
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"
. scripts/environment.sh

# platform [PLATFORM]: only sets the variables, with `program` and `packages` for the results. The default is the host.
platform() {
  set -- "${1:-$host}"
  case "$1" in
    linux-x86_64 | linux-aarch64)
      triple="${1#linux-}-unknown-linux-gnu" zig_target="${1#linux-}-linux-gnu.2.28" cargo_target="$triple.2.28" ;;
    windows-x86_64) triple=x86_64-pc-windows-gnu zig_target=x86_64-windows-gnu cargo_target="$triple" ;;
    macos-aarch64) triple=aarch64-apple-darwin zig_target=aarch64-macos.13.0 cargo_target="$triple" ;;
    *) echo "platform: expected one of ${platforms[*]}, got \`$1\`" >&2; exit 2 ;;
  esac
  platform="$1" program="$target/$triple/dist/starling" packages="$target/packages"
  [ "$1" != windows-x86_64 ] || program+=.exe
  [ "$1" = "$host" ] || packages+="/$1"
}

standard_library() { [ -d "$(rustc --print target-libdir --target "$triple")" ] || rustup target add "$triple"; }

toolchain() {
  platform "$1"
  standard_library
  environment "$target/venv-cross" scripts/cross/requirements.txt >&2
  local zig
  zig="$("$target/venv-cross/bin/python" -c 'import ziglang; print(ziglang.__path__[0])')"
  export PATH="$PATH:$target/venv-cross/bin" CARGO_ZIGBUILD_ZIG_PATH="$zig/zig" CARGO_ZIGBUILD_PYTHON_PATH=false
  export ZIG_GLOBAL_CACHE_DIR="$target/zig" ZIG_LOCAL_CACHE_DIR="$target/zig" MACOSX_DEPLOYMENT_TARGET=13.0
}
