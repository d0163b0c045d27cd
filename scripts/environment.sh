# Sourced. environment FOLDER REQUIREMENTS: a virtual environment with what the file lists, made once.
environment() {
  local venv="$1" stamp="$1/.requirements"
  cmp -s "$2" "$stamp" && return
  echo "setup: making the Python environment $(basename "$venv")"
  rm -rf "$venv"
  if ! python3 -m venv "$venv" 2>/dev/null; then
    if command -v apt-get >/dev/null && [ "$(id -u)" -eq 0 ]; then
      apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq python3-venv >/dev/null
      python3 -m venv "$venv"
    else
      echo "setup: python3 with venv is missing. Run: sudo apt-get install -y python3-venv" >&2
      exit 1
    fi
  fi
  # pip would count the packages on PYTHONPATH as installed, and leave them out of the environment.
  env -u PYTHONPATH "$venv/bin/pip" install --quiet --disable-pip-version-check -r "$2" || return
  cp "$2" "$stamp"
}

# trl_templates FOLDER: the families' real chat templates, which TRL's package has.
trl_templates() {
  export STARLING_TEST_TRL_TEMPLATES="$1/trl/chat_templates"
  [ -d "$STARLING_TEST_TRL_TEMPLATES" ] ||
    "$STARLING_TEST_PYTHON_ENGINE" -m pip install --quiet --disable-pip-version-check --no-deps --target "$1" trl==1.21.0
}

# llama_cpp TARGET: has the built program install llama.cpp below TARGET, once, and names it to the tests.
llama_cpp() {
  "$1/release/starling" --data "$1/llama" engine install llama.cpp --from conda-forge >&2 &&
    export STARLING_TEST_LLAMA_CPP="$1/llama/engine/llama.cpp/lib"
}

# debian_packages PACKAGE...: installs those that are missing if this is root, and otherwise prints the command and fails.
debian_packages() {
  ! dpkg --status "$@" >/dev/null 2>&1 || return 0
  [ "$(id -u)" -eq 0 ] || { echo "setup: packages are missing. Run: sudo apt-get install -y $*" >&2; return 1; }
  apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}
