#!/usr/bin/env bash
# acceptance.sh [--status | --suite SUITE... | PART...]: the tests that take too long for every change. Without arguments it
# runs all suites. A suite leaves out the parts that have passed for this release, so it goes on where it stopped, and it takes
# fewer seeds and steps. A part that is named runs in any case, and at its full size.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"
. scripts/environment.sh
. scripts/test_variables.sh
suites=(simulator mesh engines cuda ecosystem packages)
# A suite's parts. Those of `by_name` reproduce published figures, or need a former release's program.
parts_of() {
  case "$1" in
    simulator) echo simulation seeds pools planted long_jobs ;;
    mesh) echo homes internet timing large_tasks stalls home_machines second_run shared_steps many_models many_jobs many_evaluations forks guest suspension feedback ;;
    engines) echo slow engines torch torch_wheel scaling engine_install pairs int4 images verification volunteers ;;
    cuda) echo cuda_stub cuda_stub_trainer cuda_stub_node cuda_stub_torch cuda_steps cuda_cards first_gpu shared_engines cuda ;;
    ecosystem) echo conformance environments frameworks published notebook comparisons exports ;;
    packages) echo rustdoc audit packages tutorials old_linux image windows arm three_systems macos ;;
    by_name) echo waits feedback_banking learning steps_to_reward time_to_reward recipes babyai bfcl browser int4_recipes publish real_pools speed_up previous_release ;;
  esac
}
# The last run of each part: its name, the release, the commit, the result, the minutes and the size.
record=tests/acceptance.tsv
release="$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)"

size=full
# sized FULL REDUCED: prints the number that fits this run's size.
sized() { if [ $size = full ]; then echo "$1"; else echo "$2"; fi; }
# with_seeds NUMBER COMMAND...: in a suite, the simulator's tests stop after so many seeds.
with_seeds() { if [ $size = full ]; then "${@:2}"; else SIM_LAST_SEED="$1" "${@:2}"; fi; }

# The end-to-end tests of a module that `make test-all` leaves out.
ignored() {
  cargo test --release --locked -p starling-tests --test integration -- --ignored --nocapture --test-threads=1 "$1::"
}

slow() { scripts/test_rest.sh --slow; }
conformance() { scripts/conformance.sh; }
environments() { STARLING_TEST_STEPS="$(sized 10 2)" scripts/environments.sh; }
notebook() {
  local venv="$target/venv-notebook"
  environment "$venv" tests/python/requirements-notebook.txt || return
  # TRL's reward functions need none of its dependencies.
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-deps trl==1.21.0 || return
  PATH="$target/release:$PATH" PYTHONPATH="$PWD/python" "$venv/bin/python" tests/python/notebook.py "$target"
}
# with_packages NAME MODULE...: runs modules of tests/python with the packages of requirements-NAME.txt.
with_packages() {
  environment "$target/venv-$1" "tests/python/requirements-$1.txt" &&
    (cd tests/python && PATH="$target/release:$target/venv-$1/bin:$PATH" python3 -m unittest -v "${@:2}")
}
frameworks() { debian_packages r-base-core && with_packages frameworks frameworks.Frameworks data_frames; }
published() { with_packages published published_environments; }
# TRL and Optuna lie beside the engine's PyTorch, and not in its environment, which stays as users get it.
with_trl() {
  # `datasets` fingerprints with dill, which knows installed modules by this directory's name.
  local python packages="$target/recipes/site-packages"
  python="$(scripts/engine_cpu.sh)" || return
  if [ ! -d "$packages/trl" ]; then
    local install=("$python" -m pip install --quiet --disable-pip-version-check --target "$packages")
    "${install[@]}" optuna==5.1.0 datasets==5.2.0 && "${install[@]}" --no-deps trl==1.21.0 || return
  fi
  PATH="$target/release:$PATH" "$python" "$@"
}
recipe() { with_trl tests/python/recipes.py "$target/recipes" "$@"; }
# It needs GSM8K, a file of that data set.
waits() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct || return
  PYTHONPATH="$target/recipes/site-packages" with_trl tests/peers/waits.py --model "$target/models/SmolLM2-135M-Instruct" \
    --gsm8k "${GSM8K:?expected a file of the data set}"
}
# These two need BANKING77, a folder with train.csv and test.csv.
learning() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct || return
  PYTHONPATH="$target/recipes/site-packages" with_trl tests/learning/curves.py --model "$target/models/SmolLM2-135M-Instruct" \
    --banking77 "${BANKING77:?expected the folder of the data set}" --out "$target/learning"
}
steps_to_reward() {
  local venv="$target/venv-babyai"
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct && environment "$venv" tests/python/requirements-babyai.txt &&
    PATH="$target/release:$PATH" "$venv/bin/python" tests/learning/suite.py --model "$target/models/SmolLM2-135M-Instruct" \
      --banking77 "${BANKING77:?expected the folder of the data set}" --out "$target/steps-to-reward"
}
feedback_proofs() {
  environment "$target/venv" tests/python/requirements.txt &&
    SEEDS="$(sized 3 1)" PATH="$target/release:$PATH" "$target/venv/bin/python" tests/python/feedback_proofs.py -v "$@"
}
feedback() { feedback_proofs Sums Conversations Costs Tutorial; }
feedback_banking() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct &&
    SMOLLM2="$target/models/SmolLM2-135M-Instruct" BANKING77="${BANKING77:?expected the folder of the data set}" feedback_proofs Banking
}
suspension() { (cd tests/python && PATH="$target/release:$PATH" python3 -m unittest -v failed_episodes.LongSuspension); }
time_to_reward() { PATH="$target/release:$PATH" python3 tests/learning/time_to_reward.py; }
comparisons() (
  export PYTHONPATH="$target/recipes/site-packages"
  with_trl tests/python/comparisons.py && with_trl tests/python/tool_comparisons.py &&
    environment "$target/venv-inspect" tests/python/requirements-inspect.txt &&
    PYTHONPATH='' PATH="$target/release:$PATH" "$target/venv-inspect/bin/python" tests/python/inspect_scores.py
)
recipes() { recipe Recipes && ignored pins; }
babyai() {
  local venv="$target/venv-babyai" pool="$target/babyai-pool"
  environment "$venv" tests/python/requirements-babyai.txt && rm -rf "$pool" || return
  make packages && "$venv/bin/pip" install --quiet --disable-pip-version-check --force-reinstall "$target"/packages/*.whl || return
  PATH="$venv/bin:$PATH" "$venv/bin/python" tests/python/babyai_pool.py "$pool" &&
    cargo run --release --locked -p starling-storage --example audit -- "$pool"/*/store
}
bfcl() {
  with_trl -m pip install --quiet --disable-pip-version-check --target "$target/recipes/site-packages" --upgrade --no-deps \
    bfcl-eval==2026.3.23 && recipe Bfcl
}
exports() {
  # In one environment, Ollama would load llama.cpp's version of libggml-base and crash.
  local server
  for server in ollama llama.cpp; do
    [ -d "$target/recipes/$server" ] || micromamba create -q -y -p "$target/recipes/$server" -c conda-forge "$server=*=cpu*" || return
  done
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct || return
  PATH="$target/release:$PATH:$target/recipes/ollama/bin" python3 tests/python/ollama_gguf.py "$target/models/SmolLM2-135M-Instruct" || return
  PATH="$PATH:$target/recipes/ollama/bin:$target/recipes/llama.cpp/bin" recipe Exports
}
engines() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct || return
  STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" || return
  export STARLING_TEST_PYTHON_ENGINE
  trl_templates "$target/trl" || return
  export STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct"
  mkdir -p "$target/family-templates"
  cp "$STARLING_TEST_TRL_TEMPLATES"/{qwen3,qwen3_5_think,gemma4_v10}.jinja "$target/family-templates" || return
  STARLING_TEST_TEMPLATES="$target/family-templates" STARLING_TEST_PYTHON_TRANSFORMERS="$STARLING_TEST_PYTHON_ENGINE" \
    cargo test --release --locked -p starling-gateway --test integration -- --ignored --nocapture \
    the_templates_of_a_directory exports_with_every_template || return
  local family
  export STARLING_TEST_SAMPLER_MODELS=
  for family in qwen3_5 qwen3_moe gemma4; do
    "$STARLING_TEST_PYTHON_ENGINE" tests/python/tiny_models.py "$target/models/$family" "$family" || return
    STARLING_TEST_SAMPLER_MODELS+="${STARLING_TEST_SAMPLER_MODELS:+:}$target/models/$family"
  done
  ignored engines && cargo test --release --locked -p starling-external -- --ignored --nocapture --test-threads=1 \
    acceptance:: scripted::throughput other_families
}
scaling() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct SmolLM2-360M-Instruct || return
  STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" || return
  export STARLING_TEST_PYTHON_ENGINE STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct"
  STARLING_TEST_SMOLLM2_360M="$target/models/SmolLM2-360M-Instruct" ignored scaling
}
# The pinned packages from PyPI: 18 GiB for a while.
engine_install() {
  "$target/release/starling" --data "$target/installed" engine install || return
  # Users get a newer PyTorch than the other tests have.
  local python="$target/installed/engine/env/bin/python"
  scripts/vllm_cpu_plugin.sh "$python" || return
  STARLING_TEST_PYTHON_ENGINE="$python" cargo test --release --locked -p starling-external --test integration -- \
    --test-threads=1 torch::parity:: vllm::contract:: --skip llama_cpp && rm -r "$target/installed"
}
# These parts share an installation and the engines' compile caches, which stay in the target directory: 12 GiB.
install_cuda_stub() {
  export STARLING_TEST_CUDA_STUB="$target/cuda-stub"
  "$target/release/starling" --data "$STARLING_TEST_CUDA_STUB/data" engine install &&
    scripts/cuda_stub.sh "$STARLING_TEST_CUDA_STUB/data/engine/env/bin/python" "$STARLING_TEST_CUDA_STUB"
}
on_cuda_stub() {
  install_cuda_stub &&
    cargo test --release --locked --workspace --test integration -- --ignored --nocapture --test-threads=1 "cuda_stub::$1::"
}
cuda_stub() { on_cuda_stub sampler; }
cuda_stub_trainer() { on_cuda_stub trainer; }
cuda_stub_node() { on_cuda_stub node; }
cuda_stub_torch() {
  local test
  install_cuda_stub || return
  # The first limits the GPU's memory for its whole process.
  for test in torch_families.Devices.test_on_the_cuda_stub_no_tensor_is_on_the_wrong_device logits_memory; do
    (cd tests/python && CUDA_STUB_LOG=/dev/null "$STARLING_TEST_CUDA_STUB/python" -m unittest "$test") || return
  done
}
torch() {
  local python sweep=torch_families.Families.test_every_family_agrees_or_is_refused_with_its_cause
  python="$(scripts/engine_cpu.sh)" &&
    (cd tests/python && PATH="$target/release:$PATH" "$python" -m unittest -v "$sweep" torch_engine.{Families,Members})
}
torch_wheel() {
  local venv="$target/venv-torch" wheels
  make packages && wheels=("$target"/packages/*.whl) && python3 -m venv --clear "$venv" &&
    "$venv/bin/pip" install --quiet --disable-pip-version-check "${wheels[0]}[torch]" && "$venv/bin/python" tests/python/torch_wheel.py -v
}
cuda_steps() { install_cuda_stub && PATH="$target/release:$PATH" python3 tests/python/cuda_steps.py; }
cuda_cards() { install_cuda_stub && STARLING_TEST_CALM_S=120 PATH="$target/release:$PATH" python3 tests/python/cuda_cards.py; }
first_gpu() {
  local venv="$target/venv-wheel"
  install_cuda_stub && scripts/fetch_models.sh "$target/models" qwen3 && make packages && python3 -m venv "$venv" || return
  STARLING_TEST_PYTHON_ENGINE="$venv/bin/python" trl_templates "$target/trl" || return
  "$venv/bin/pip" install --quiet --disable-pip-version-check --force-reinstall "$target"/packages/*.whl &&
    STARLING_TEST_QWEN3="$target/models/qwen3" "$venv/bin/python" tests/python/first_gpu.py
}
many_models() { ignored many_models; }
many_jobs() { PATH="$target/release:$PATH" python3 tests/python/runs.py ManyJobs; }
shared_engines() {
  install_cuda_stub && STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" PATH="$target/release:$PATH" python3 tests/python/shared_engines.py
}
forks() (
  environment "$target/venv" tests/python/requirements.txt || return
  export STARLING_TEST_PYTHON="$target/venv/bin/python"
  STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" && export STARLING_TEST_PYTHON_ENGINE &&
    PATH="$target/release:$PATH" python3 tests/python/resuming.py ExactnessInPyTorch && STARLING_TEST_TIMING=1 ignored dashboard
)
guest() (
  . scripts/vulkan.sh && vulkan "$target/vulkan" && llama_cpp "$target" &&
    STARLING_TEST_CALM_S=120 PATH="$target/release:$PATH" python3 tests/python/guest.py LlamaCpp && ignored volunteers::guest
)
pairs() { PATH="$target/release:$PATH" "$(scripts/engine_cpu.sh)" tests/python/pairs.py Images; }
with_small_models() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct SmolLM2-360M-Instruct && llama_cpp "$target" || return
  STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" || return
  export STARLING_TEST_PYTHON_ENGINE STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct"
  STARLING_TEST_SMOLLM2_360M="$target/models/SmolLM2-360M-Instruct" PATH="$target/release:$PATH" "$@"
}
int4() { with_small_models ignored_anywhere int4 --test-threads=1; }
int4_recipes() { scripts/fetch_models.sh "$target/models" qwen3 llama3 gemma3 && with_small_models python3 tests/python/int4_recipes.py; }
with_smolvlm() {
  scripts/fetch_models.sh "$target/models" SmolVLM-256M-Instruct && trl_templates "$target/trl" || return
  STARLING_TEST_SMOLVLM="$target/models/SmolVLM-256M-Instruct" PATH="$target/release:$PATH" "$(scripts/engine_cpu.sh)" tests/python/images.py "$@"
}
images() { with_smolvlm Acceptance; }
browser() {
  environment "$target/venv-playwright" tests/python/requirements-playwright.txt &&
    STARLING_TEST_PYTHON_PLAYWRIGHT="$target/venv-playwright/bin/python" with_smolvlm Browser
}
publish() { scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct && ignored publish; }
homes() { debian_packages nftables && ignored homes; }
internet() {
  debian_packages nftables nginx-light tinyproxy-bin &&
    STARLING_TEST_MINUTES="$(sized 15 4)" ignored_anywhere internet --test-threads=1
}
# The tests that call `check_timing`, and those that measure nothing but times.
timing() {
  STARLING_TEST_TIMING=1 cargo test --release --locked --workspace --test integration -- --include-ignored --test-threads=1 \
    a_node_sends_as_much_as_it_may streams_to_a_former_life heartbeats_and_short_calls_pass a_node_ends_in_time four_servers_compute \
    each_page_says_what_the_node_says
}
pool_tests() { PATH="$target/release:$PATH" python3 tests/python/pools.py "$@"; }
shared_steps() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct && ignored shared_steps &&
    STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct" \
      STARLING_TEST_FAULTS="$(sized 55 11)" pool_tests SharedSteps
}
real_pools() { pool_tests Speed; }
large_tasks() { ignored large_tasks; }
stalls() { for _ in $(seq "$(sized 20 2)"); do ignored stalls || return; done; }
home_machines() {
  local venv="$target/venv-wheel"
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct && make packages && python3 -m venv "$venv" || return
  "$venv/bin/pip" install --quiet --disable-pip-version-check --force-reinstall "$target"/packages/*.whl &&
    STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct" PATH="$venv/bin:$PATH" \
      "$venv/bin/python" tests/python/home_machines.py TwoServers RealModel
}
second_run() {
  local venv="$target/venv-wheel"
  make packages && python3 -m venv "$venv" || return
  "$venv/bin/pip" install --quiet --disable-pip-version-check --force-reinstall "$target"/packages/*.whl &&
    STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" PATH="$venv/bin:$PATH" "$venv/bin/python" tests/python/second_run.py
}
# It needs STARLING_TEST_PREVIOUS, the program of the previous release.
previous_release() {
  PATH="$target/release:$PATH" PYTHONPATH="$PWD/python" python3 tests/python/home_machines.py PreviousRelease
}
many_evaluations() { (cd tests/python && PATH="$target/release:$PATH" python3 -m unittest many_evaluations); }
long_jobs() {
  cargo test --release --locked -p starling-core --test integration -- --ignored --nocapture consensus::long_jobs::
}
verification() { with_small_models ignored_anywhere vllm::volunteers --test-threads=1; }
# The part `guest` has the module that this skips.
volunteers() {
  with_small_models ignored_anywhere volunteers strangers::liars_that --skip vllm::volunteers:: --skip volunteers::guest:: --test-threads=1 &&
    pool_tests Volunteers
}
simulation() { "$target/release/starling" sim --seeds "1..$(sized 200 40)"; }
ignored_anywhere() { cargo test --release --locked --workspace --test integration -- --ignored --nocapture "$1::" "${@:2}"; }
seeds() { with_seeds 5 ignored_anywhere library && with_seeds 3 ignored_anywhere home_machines; }
pools() { with_seeds 10 ignored_anywhere pool; }
speed_up() { ignored_anywhere speed_up; }
# A build of its own, so that no other program has the bugs.
planted() {
  cargo test --release --locked -p starling-simulations --features planted-bugs --test planted &&
    scripts/checkers_checksum.sh >simulations/tests/planted.sha256
}
# The engine's tests include those of Vulkan. The subshell keeps the software driver from later parts.
cuda() (. scripts/vulkan.sh && vulkan "$target/vulkan" && make cuda-check)
audit() { make audit; }
packages() { debian_packages debhelper bubblewrap && make dist && ignored packages; }
windows() { scripts/platforms.sh windows; }
arm() { scripts/platforms.sh arm; }
three_systems() { scripts/platforms.sh three_systems; }
macos() { scripts/platforms.sh macos; }
old_linux() { scripts/platforms.sh old_linux; }
image() { scripts/platforms.sh image; }
tutorials() { debian_packages pipx bubblewrap iproute2 && make packages && python3 tests/python/tutorials.py "$target/packages"; }
rustdoc() { RUSTDOCFLAGS="-D warnings" cargo doc --release --locked --workspace --no-deps --document-private-items; }

has_passed() { awk -v part="$1" -v release="$release" '$1 == part && $2 == release && $4 == "passed" { found = 1 } END { exit !found }' "$record"; }
refuse() {
  echo "acceptance: expected one of $1, got $2" >&2
  exit 2
}

if [ "${1:-}" = --status ]; then
  for suite in "${suites[@]}" by_name; do
    for part in $(parts_of "$suite"); do
      last="$(awk -v part="$part" '$1 == part { print $4 " for " $2 " at " $3 ($5 == "" ? "" : " in " $5 " min, at " $6 " size") }' "$record")"
      printf '%-10s %-18s %s\n' "$suite" "$part" "${last:-no run on record}"
    done
  done
  exit
fi
[ $# -gt 0 ] || set -- --suite "${suites[@]}"
parts=()
if [ "$1" = --suite ]; then
  size=reduced
  for suite in "${@:2}"; do
    [[ " ${suites[*]} " == *" $suite "* ]] || refuse "${suites[*]}" "$suite"
    for part in $(parts_of "$suite"); do
      # New advisories appear although the code stays the same.
      if [ "$part" != audit ] && has_passed "$part"; then echo "acceptance: $part has passed for $release"; else parts+=("$part"); fi
    done
  done
else
  all="$(for suite in "${suites[@]}" by_name; do parts_of "$suite"; done | xargs)"
  for part in "$@"; do [[ " $all " == *" $part "* ]] || refuse "$all" "$part"; done
  parts=("$@")
fi
# A part whose tests were skipped must not go on record as passed.
export STARLING_TEST_SKIP=never
failed=()
for part in "${parts[@]}"; do
  SECONDS=0
  commit="$(git rev-parse --short=8 HEAD)" result=passed
  [ -z "$(git status --porcelain -- . ":!$record" :!simulations/tests/planted.sha256)" ] || commit+=+changes
  "$part" || { failed+=("$part") && result=failed; }
  row="$(printf '%s\t' "$part" "$release" "$commit" "$result" $(((SECONDS + 59) / 60)))$size"
  { grep -vw "^$part" "$record" || true; echo "$row"; } | sort -o "$record"
  echo "acceptance: $part took $((SECONDS / 60)) min $((SECONDS % 60)) s"
done
[ ${#failed[@]} -eq 0 ] || { echo "acceptance: failed: ${failed[*]}" >&2; exit 1; }
