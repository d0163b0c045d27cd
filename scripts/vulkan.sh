# Sourced. vulkan FOLDER: a Vulkan driver that computes on the processor, for the tests of GPUs; made once. Programs
# started afterwards see this driver and no other.
. scripts/machine.sh
vulkan() {
  local folder="$1" drivers
  if has_conda; then
    if [ ! -e "$folder/loader/libvulkan.so.1" ]; then
      echo "setup: installing a software Vulkan driver"
      conda_create "$folder" mesa-lavapipe libvulkan-loader || return 0
      # The loader alone: other programs keep their own libraries.
      mkdir -p "$folder/loader"
      ln -s ../lib/libvulkan.so.1 "$folder/loader/libvulkan.so.1"
    fi
    export LD_LIBRARY_PATH="$folder/loader${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
    drivers=("$folder"/share/vulkan/icd.d/lvp_icd*.json)
  else
    drivers=(/usr/share/vulkan/icd.d/lvp_icd*.json)
    if [ ! -e "${drivers[0]}" ] && command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; then
      echo "setup: installing a software Vulkan driver"
      { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq mesa-vulkan-drivers libvulkan1; } >/dev/null ||
        echo "setup: could not install mesa-vulkan-drivers" >&2
      drivers=(/usr/share/vulkan/icd.d/lvp_icd*.json)
    fi
  fi
  # Tests take this variable as the sign of a driver, and a pattern that matched no file stays as it was.
  [ ! -e "${drivers[0]}" ] || export VK_DRIVER_FILES="${drivers[0]}"
}
