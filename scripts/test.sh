#!/usr/bin/env bash
# The quick tests, which need only what the build needs. They link the libraries that `make demo` has compiled.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/test_runner.sh
failures="$target/quick-test-failures.log"
: >"$failures"
: >"$STARLING_TEST_SKIPPED"

# part NAME COMMAND...: runs the command, and keeps the end of its output if it fails.
part() {
  local log="$target/quick-test-$1.log" begun=$SECONDS
  "${@:2}" 2>&1 | tee "$log" || {
    echo "test: the part \`$1\` failed, and its whole output is in $log"
    { grep -E '^error|FAILED|^(FAIL|ERROR):' "$log" || true; } | tail -n 20
    tail -n 20 "$log"
  } >>"$failures"
  echo "test: the part \`$1\` took $((SECONDS - begun)) s"
}

# The simulator's own tests run every scenario on seed 1.
simulate() {
  printf '%s\n' calm split leader-isolated leader-deaf rolling-crashes blackout disk-lost witness quorum-lost dishonest |
    xargs -n 1 -P "$(cores)" "$target/release/starling" sim --seeds 2
}

# python_tests NAME...: runs modules or classes of tests/python. If they hang, it prints where and ends them.
python_tests() {
  local main='import faulthandler, unittest; faulthandler.dump_traceback_later(900, exit=True); unittest.main(None)'
  (cd tests/python && PATH="$target/release:$PATH" python3 -c "$main" "$@" </dev/null)
}

# Each list goes to cargo as a whole. Alone, `protocol` would get other features of its dependencies, and be compiled again.
programs=()
for program in "${quick_programs[@]}"; do programs+=(--package "${program%::*}" --test "${program#*::}"); done
# In a first build, the test programs fill the cores while the program's last crates wait for each other.
cargo build --release --locked --package starling-node --bin starling "${programs[@]}"

cargo_tests() { cargo test --release --locked --no-fail-fast "$@" -- --quiet "${not_quick[@]/#/--skip=}"; }
part unit cargo_tests --lib "${quick_libraries[@]/#/--package=}"
part integration cargo_tests "${programs[@]}"
part simulator simulate
if python3 -c 'import sys; sys.exit(sys.version_info < (3, 9))' 2>/dev/null; then
  # Both wait more than they compute, so they run side by side. Unlike a background job, a pipeline gets Ctrl-C.
  part failover python_tests formulas.Failover >&2 | part python python_tests tools scores
else
  why='Python 3.9 or newer is missing. Run: sudo apt-get install -y python3'
  note_skipped "$why" 'the tests with real nodes: tools.py, scores.py, and the failover in formulas.py'
  [ "${STARLING_TEST_SKIP:-}" != never ] || echo "test: no test may be skipped, but $why" >>"$failures"
fi

list_skipped
cat "$failures"
[ -s "$failures" ] || echo "test: passed in $((SECONDS / 60)) min $((SECONDS % 60)) s"
echo "test: \`make test-all\` adds the other crates' tests, all scenarios of the simulator, real meshes with kills and cut networks,"
echo "test: SDKs, real models, Vulkan, vLLM, PyTorch and llama.cpp. It downloads their tools, and some need root or conda."
[ ! -s "$failures" ]
