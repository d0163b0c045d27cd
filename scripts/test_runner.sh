# Sourced by test.sh and test_rest.sh: which of them runs a test, and how tests are compiled and reported.
. scripts/machine.sh
. scripts/test_variables.sh
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"

# test.sh runs the unit tests of these libraries and these test programs, and test_rest.sh runs exactly the others.
quick_libraries=(starling-protocol starling-compute)
quick_programs=(starling-{protocol,core,gateway,engine}::integration starling-storage::contract)
# A test whose name contains one of these is left to test_rest.sh.
not_quick=(
  # They download models or templates.
  smollm2:: real_tokenizers:: the_calls_of_every_template_of_trl
  # They need a Vulkan driver.
  _at_each_temperature_ the_generator_sees_the_same_distribution
  # They take long.
  learning:: adapters_are_merged_only_for_
)

# Cargo does not count RUSTC_WRAPPER among the inputs of a crate, so the tests reuse all that `make build` has compiled.
# A wrapper that wrapped itself would never end.
[[ "${RUSTC_WRAPPER:-}" == */unoptimized_tests.sh ]] || STARLING_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}"
export STARLING_RUSTC_WRAPPER="${STARLING_RUSTC_WRAPPER:-}"
export RUSTC_WRAPPER="$PWD/scripts/unoptimized_tests.sh"
# Deadlines are there to end a test that hangs, not to measure this machine, so they are three times the usual.
export STARLING_TEST_PATIENCE="${STARLING_TEST_PATIENCE:-3}"
export STARLING_TEST_SKIPPED="$target/skipped-tests.tsv"
# Without a desktop session, Mesa's layer that picks a GPU prints an error about XDG_RUNTIME_DIR at every start of Vulkan.
export NODEVICE_SELECT=1
# The tests start Python agents by the hundred, and a shim of pyenv or asdf nearly doubles the time of each start.
if [[ "$(command -v python3)" == */shims/* ]] && python="$(python3 -c 'import sys; print(sys.executable)')"; then
  PATH="$(dirname "$python"):$PATH"
fi

# note_skipped WHY WHAT
note_skipped() { printf '%s\t%s\n' "$1" "$2" >>"$STARLING_TEST_SKIPPED"; }

list_skipped() {
  sort -u "$STARLING_TEST_SKIPPED" | awk -F '\t' '$1 != why { why = $1; print "test: skipped, because " why } { print "  " $2 }'
}
