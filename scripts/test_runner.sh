# Sourced by test.sh and check.sh, with `target` set: how tests are compiled, run and reported.
. scripts/machine.sh

# Cargo does not count RUSTC_WRAPPER among the inputs of a crate, so the tests reuse all that `make build` has compiled.
export STARLING_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}"
export RUSTC_WRAPPER="$PWD/scripts/unoptimized_tests.sh"
# Deadlines are there to end a test that hangs, not to measure this machine, so they are three times the usual.
export STARLING_TEST_PATIENCE="${STARLING_TEST_PATIENCE:-3}"
# A test with vLLM and PyTorch takes up to 4 GiB.
export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$(jobs_of 4096)}"
export STARLING_TEST_SKIPPED="$target/skipped-tests.tsv"
PATH="$PATH:$target/nextest/bin"

# Installs cargo-nextest into the target directory, unless the user has it.
install_nextest() {
  command -v cargo-nextest >/dev/null && return
  echo "setup: installing cargo-nextest"
  conda_create "$target/nextest" cargo-nextest ||
    RUSTC_WRAPPER= cargo install --locked --debug --root "$target/nextest" --version 0.9.143 cargo-nextest
}

# run_tests ARGUMENT...: runs `cargo nextest run` with the arguments, and then names the slowest tests.
run_tests() {
  local failed=0
  : >"$STARLING_TEST_SKIPPED"
  cargo nextest run "$@" 2>&1 | tee "$target/tests.log" || failed=1
  echo "test: the slowest tests"
  sed -n 's/^ *PASS \[ *\([0-9]*\)[.0-9]*s\] \(([ 0-9/]*) \)\?/  \1 s  /p' "$target/tests.log" | sort -rn | sed -n 1,15p
  return $failed
}

# note_skipped WHY WHAT
note_skipped() { printf '%s\t%s\n' "$1" "$2" >>"$STARLING_TEST_SKIPPED"; }

# finish STATUS: lists what was skipped, and exits.
finish() {
  sort -u "$STARLING_TEST_SKIPPED" | awk -F '\t' '$1 != why { why = $1; print "test: skipped, because " why } { print "  " $2 }'
  # The output of a failed test is far above by now, where a log that keeps only its end would lose it.
  [ "$1" -eq 0 ] || sed -n '/^ *Summary \[/,$p' "$target/tests.log" | grep -vE '^ *$|Z +INFO ' | tail -n 60
  exit "$1"
}
