# Sourced. What this machine offers to a build.

cores() { nproc 2>/dev/null || getconf _NPROCESSORS_ONLN; }

# The memory in MiB, or the limit of the container if that is lower.
memory_mib() {
  local bytes file limit
  if [ "$(uname)" = Darwin ]; then
    # A Mac's getconf does not know _PHYS_PAGES.
    bytes="$(sysctl -n hw.memsize)"
  else
    bytes=$(($(getconf _PHYS_PAGES) * $(getconf PAGE_SIZE)))
  fi
  for file in /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes; do
    limit="$(cat "$file" 2>/dev/null)" || continue
    if [[ $limit =~ ^[0-9]+$ ]] && [ "$limit" -lt "$bytes" ]; then bytes="$limit"; fi
  done
  echo $((bytes >> 20))
}

# jobs_of MIB [MAX]: the number of jobs of this size that the memory allows at once. It is at least one, and at most MAX,
# which is the number of cores by default.
jobs_of() {
  local jobs=$(($(memory_mib) / $1)) max="${2:-$(cores)}"
  [ "$jobs" -le "$max" ] || jobs="$max"
  echo $((jobs > 0 ? jobs : 1))
}

# conda_create PREFIX PACKAGE...: makes an environment from conda-forge. It fails if the user has no program for that.
conda_create() {
  local program
  for program in micromamba mamba conda; do
    if command -v "$program" >/dev/null; then
      "$program" create -y --quiet -p "$1" --override-channels -c conda-forge "${@:2}" >/dev/null
      return
    fi
  done
  return 1
}
has_conda() { command -v micromamba >/dev/null || command -v mamba >/dev/null || command -v conda >/dev/null; }
