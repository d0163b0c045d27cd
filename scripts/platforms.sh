#!/usr/bin/env bash
# platforms.sh PART: the parts of scripts/acceptance.sh that try the packages of other systems on Debian 12 for x86-64.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/cross/toolchain.sh
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT

# unpack PLATFORM: makes its packages, and sets `program` to the one from its archive.
unpack() {
  make packages PLATFORM="$1"
  platform "$1"
  if [ "$1" = windows-x86_64 ]; then
    program="$(scripts/cross/wine.sh)/starling/starling.exe"
    python3 -m zipfile --extract "$packages"/*.zip "$(dirname "$program")"
  else
    tar -C "$work" -xf "$packages"/*.tar.gz
    program="$(echo "$work"/*-"$1"/starling)"
  fi
}

# Runs a command with no network but loopback, and where the kernel starts ARM programs through qemu, as a node starts
# itself for chat templates. That takes Linux 6.7. All processes end with the command, Wine's server included.
isolated() {
  QEMU_LD_PREFIX=/usr/aarch64-linux-gnu unshare --map-root-user --net --pid --fork --kill-child --mount-proc bash -ec '
    ip link set lo up
    mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
    echo ":aarch64:M:18:\xb7\x00::$(command -v qemu-aarch64):" > /proc/sys/fs/binfmt_misc/register
    "$@"; exit' - "$@"
}

windows() {
  unpack linux-x86_64
  local linux="$program"
  unpack windows-x86_64
  # With the program's own crate, the dependencies have the features with which they are already compiled.
  scripts/cross.sh "$platform" test -p starling-machine -p starling-storage -p starling-node --lib --test '*' --no-fail-fast \
    -- --skip the_command_reference # It reads the checkout, which Wine does not see.
  local python
  python="$(scripts/cross/wine.sh)/python"
  [ -d "$python" ] || CONDA_OVERRIDE_WIN=10 micromamba create -y --quiet -p "$python" --platform win-64 -c conda-forge python=3.12
  # This optional module calls a function that Wine 8 lacks.
  rm -f "$python/DLLs/_wmi.pyd"
  . scripts/vulkan.sh
  vulkan "$target/vulkan"
  WINEPREFIX="$target/wine" wineserver --wait
  isolated xvfb-run -a python3 tests/python/windows.py "$linux" "$packages"/*.whl
}

arm() {
  for cpu in max cortex-a72; do
    QEMU_CPU=$cpu scripts/cross.sh linux-aarch64 test -p starling-engine -p starling-compute --lib -- kernels:: simd:: --skip gpu::
  done
}

three_systems() {
  unpack linux-aarch64
  export STARLING_TEST_ARM="$program"
  unpack windows-x86_64
  export STARLING_TEST_WINDOWS="$program"
  unpack linux-x86_64
  local test=(scripts/cross.sh linux-x86_64 test -p starling-tests -p starling-node --test integration)
  "${test[@]}" --no-run
  STARLING_TEST_BIN="$(dirname "$program")" QEMU_CPU=cortex-a72 isolated "${test[@]}" -- --ignored --nocapture --test-threads=1 platforms::
}

macos() { make dist PLATFORM=macos-aarch64; }

# The sysroot has the glibc of AlmaLinux 8.
old_linux() {
  unpack linux-x86_64
  micromamba create -y --quiet -p "$work/conda" -c conda-forge sysroot_linux-64=2.28
  local root="$work/conda/x86_64-conda-linux-gnu/sysroot"
  [ -e "$root/lib64/libc-2.28.so" ]
  bwrap --bind "$root" / --ro-bind "$program" /starling --dev /dev --proc /proc --tmpfs /tmp --chdir /tmp \
    --unshare-all --die-with-parent --clearenv /starling demo --steps 6
}

# It takes root to unpack the image with its owners, and to become its user.
image() {
  make image
  mkdir "$work/oci"
  tar -C "$work/oci" -xf "$target/packages/starling-oci.tar"
  umoci unpack --image "$work/oci:starling" "$work/bundle"
  local process
  read -ra process < <(python3 -c 'import json, sys; p = json.load(sys.stdin)["process"]
print(p["user"]["uid"], p["cwd"], *p["env"], p["args"][0])' < "$work/bundle/config.json")
  [ "${process[0]}" != 0 ]
  local inside=(bwrap --bind "$work/bundle/rootfs" / --dev /dev --proc /proc --unshare-net --unshare-pid --die-with-parent)
  "${inside[@]}" /usr/bin/env -i /usr/bin/python3 - < tests/python/packaged_node.py
  "${inside[@]}" --chdir "${process[1]}" \
    setpriv --reuid "${process[0]}" --regid "${process[0]}" --clear-groups env -i "${process[@]:2}" demo --steps 6
}

debian_packages qemu-user libc6-arm64-cross bubblewrap iproute2
"$1"
