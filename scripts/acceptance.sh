#!/usr/bin/env bash
# acceptance.sh [--status | PART...]: the proofs that take too long for every change. Without arguments it runs those that
# have not passed since their subject last changed, so it goes on where it stopped. On two cores the longest parts take
# one to two hours, after `make build` and, for those that use packages, after `make dist` for their platforms.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-target}"
mkdir -p "$target"
target="$(cd "$target" && pwd)"
all=(slow conformance environments notebook comparisons recipes babyai bfcl exports engines scaling engine_install cuda_stub cuda_stub_trainer cuda_stub_node cuda_cards first_gpu many_models shared_engines forks guest pairs int4 int4_recipes images browser publish homes internet timing large_tasks long_jobs stalls home_machines shared_steps real_pools volunteers simulation seeds pools speed_up planted windows arm three_systems macos old_linux image packages tutorials rustdoc cuda audit)
. scripts/environment.sh
# The last run of each part: its name, its commit and its result.
record=tests/acceptance.tsv

# The end-to-end tests of a module that `make test-all` leaves out.
ignored() {
  cargo test --release --locked -p starling-tests --test integration -- --ignored --nocapture --test-threads=1 "$1::"
}

slow() { scripts/test_rest.sh --slow; }
conformance() { scripts/conformance.sh; }
environments() { scripts/environments.sh; }
notebook() {
  local venv="$target/venv-notebook"
  environment "$venv" tests/python/requirements-notebook.txt || return
  # TRL's reward functions need none of its dependencies.
  "$venv/bin/pip" install --quiet --disable-pip-version-check --no-deps trl==1.21.0 || return
  PATH="$target/release:$PATH" PYTHONPATH="$PWD/python" "$venv/bin/python" tests/python/notebook.py "$target"
}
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
# It runs only when it is named, because it takes over an hour and needs BANKING77, a folder with train.csv and test.csv.
learning() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct || return
  PYTHONPATH="$target/recipes/site-packages" with_trl tests/learning/curves.py --model "$target/models/SmolLM2-135M-Instruct" \
    --banking77 "${BANKING77:?expected the folder of the data set}" --out "$target/learning" || return
  with_trl tests/learning/staleness.py --model "$target/models/SmolLM2-135M-Instruct" --banking77 "$BANKING77"
}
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
    cargo test --release --locked -p starling-gateway --test integration -- --ignored \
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
cuda_cards() { install_cuda_stub && STARLING_TEST_CALM_S=120 PATH="$target/release:$PATH" python3 tests/python/cuda_cards.py; }
first_gpu() {
  local venv="$target/venv-wheel"
  install_cuda_stub && scripts/fetch_models.sh "$target/models" qwen3 && make packages && python3 -m venv "$venv" || return
  STARLING_TEST_PYTHON_ENGINE="$venv/bin/python" trl_templates "$target/trl" || return
  "$venv/bin/pip" install --quiet --disable-pip-version-check --force-reinstall "$target"/packages/*.whl &&
    STARLING_TEST_QWEN3="$target/models/qwen3" "$venv/bin/python" tests/python/first_gpu.py
}
many_models() { ignored many_models; }
shared_engines() {
  install_cuda_stub && STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" PATH="$target/release:$PATH" python3 tests/python/shared_engines.py
}
forks() (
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
homes() { ignored homes; }
# It needs nginx and tinyproxy.
internet() { ignored_anywhere internet --test-threads=1 --skip previous_release; }
# The tests that call `check_timing`, and those that measure nothing but times.
timing() {
  STARLING_TEST_TIMING=1 cargo test --release --locked --workspace --test integration -- --include-ignored --test-threads=1 \
    a_node_sends_as_much_as_it_may streams_to_a_former_life heartbeats_and_short_calls_pass a_node_ends_in_time four_servers_compute \
    each_page_says_what_the_node_says
}
pool_tests() { PATH="$target/release:$PATH" python3 tests/python/pools.py "$@"; }
shared_steps() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct && ignored shared_steps &&
    STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct" pool_tests SharedSteps
}
real_pools() { pool_tests Speed; }
# It runs only when it is named, because it needs STARLING_TEST_FORMER, the program of release 0.4.0.
former_release() { pool_tests FormerRelease; }
large_tasks() { ignored large_tasks; }
stalls() { for _ in {1..20}; do ignored stalls || return; done; }
home_machines() {
  local venv="$target/venv-wheel"
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct && make packages && python3 -m venv "$venv" || return
  "$venv/bin/pip" install --quiet --disable-pip-version-check --force-reinstall "$target"/packages/*.whl &&
    STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct" PATH="$venv/bin:$PATH" \
      "$venv/bin/python" tests/python/home_machines.py TwoServers RealModel
}
# It runs only when it is named, because it needs STARLING_TEST_PREVIOUS, the program of release 0.5.0.
previous_release() {
  PATH="$target/release:$PATH" PYTHONPATH="$PWD/python" python3 tests/python/home_machines.py PreviousRelease &&
    cargo test --release --locked -p starling-tests --test integration -- --ignored --nocapture tickets::previous_release
}
long_jobs() {
  cargo test --release --locked -p starling-core --test integration -- --ignored --nocapture consensus::long_jobs::
}
volunteers() {
  scripts/fetch_models.sh "$target/models" SmolLM2-135M-Instruct SmolLM2-360M-Instruct || return
  STARLING_TEST_PYTHON_ENGINE="$(scripts/engine_cpu.sh)" || return
  export STARLING_TEST_PYTHON_ENGINE STARLING_TEST_SMOLLM2="$target/models/SmolLM2-135M-Instruct"
  STARLING_TEST_SMOLLM2_360M="$target/models/SmolLM2-360M-Instruct" cargo test --release --locked --workspace --test integration \
    -- --ignored --nocapture --test-threads=1 volunteers:: strangers::liars_that
}
simulation() { "$target/release/starling" sim --seeds 1..200; }
ignored_anywhere() { cargo test --release --locked --workspace --test integration -- --ignored --nocapture "$1::" "${@:2}"; }
seeds() { ignored_anywhere library && ignored_anywhere home_machines; }
pools() { ignored_anywhere pool; }
speed_up() { ignored_anywhere speed_up; }
# A build of its own, so that no other program has the bugs.
planted() {
  cargo test --release --locked -p starling-simulations --features planted-bugs --test planted &&
    scripts/checkers_checksum.sh >simulations/tests/planted.sha256
}
# The engine's tests include those of Vulkan. The subshell keeps the software driver from later parts.
cuda() (. scripts/vulkan.sh && vulkan "$target/vulkan" && make cuda-check)
audit() { make audit; }
packages() { make dist && ignored packages; }
windows() { scripts/platforms.sh windows; }
arm() { scripts/platforms.sh arm; }
three_systems() { scripts/platforms.sh three_systems; }
macos() { scripts/platforms.sh macos; }
old_linux() { scripts/platforms.sh old_linux; }
image() { scripts/platforms.sh image; }
tutorials() { make packages && python3 tests/python/tutorials.py "$target/packages"; }
rustdoc() { RUSTDOCFLAGS="-D warnings" cargo doc --release --locked --workspace --no-deps --document-private-items; }

# The paths whose changes can change what a part proves beyond `make test-all`. Most parts run a whole node, but `make test-all`
# covers that, so a part is not due for a change in code that it only passes through.
subject() {
  local mesh=(protocol storage node/core node/swim node/transport node/compute)
  local builtin=(node/engine node/compute node/checkpoint)
  local external=(node/external node/compute node/checkpoint)
  local learning=(node/compute/src/train protocol/src/{advantage,algorithm,credit}.rs)
  local python=(python examples/helpers)
  local packaging=(packaging scripts/cross scripts/{cross,packages,platforms,rocksdb_unity}.sh Cargo.toml .cargo)
  local systems=("${packaging[@]}" node/machine tests/tests/platforms.rs tests/python/{smoke,windows}.py)
  case "$1" in
    slow) echo "${mesh[@]}" "${external[@]}" simulations node/bench node/daemon/src/dashboard .config/nextest.toml ;;
    babyai) echo "${learning[@]}" node/compute/src/grammar examples/python/babyai.py tests/python/babyai_pool.py ;;
    conformance) echo node/gateway tests/conformance scripts/conformance.sh docs/reference/compatibility.md ;;
    environments) echo examples/environments examples/agents examples/helpers node/agents scripts/environments.sh ;;
    notebook) echo "${python[@]}" examples/python/first_gpu.ipynb tests/python/{notebook.py,requirements-notebook.txt} ;;
    comparisons) echo "${python[@]}" "${learning[@]}" node/job node/checkpoint node/gateway/src/{text,supervised.rs} tests/python/{,tool_}comparisons.py ;;
    recipes) echo "${python[@]}" "${learning[@]}" examples/python tests/python/recipes.py tests/tests/pins.rs ;;
    bfcl) echo "${learning[@]}" examples/python/bfcl.py examples/environments/bfcl node/gateway/src/text ;;
    exports) echo node/checkpoint node/daemon/src/admin/export{,_gguf}.rs tests/python/{recipes,servers,ollama_gguf}.py ;;
    engines) echo "${external[@]}" node/gateway/src/text tests/tests/engines.rs ;;
    scaling) echo node/external tests/tests/scaling.rs ;;
    engine_install) echo "${external[@]}" tests/python/vllm_cpu_plugin ;;
    cuda_stub | cuda_stub_trainer) echo "${external[@]}" tests/python/cuda_stub :!tests/python/cuda_stub/limits.json ;;
    cuda_stub_node) echo node/external node/doctor node/bench/src/benchmarks/gpu tests/python/cuda_stub :!tests/python/cuda_stub/limits.json ;;
    cuda_cards) echo node/external node/daemon/src/guest tests/python/cuda_{stub,cards.py} :!tests/python/cuda_stub/limits.json ;;
    first_gpu) echo "${python[@]}" node/external docs/getting-started/first-gpu.md tests/python/{cuda_stub,first_gpu.py} :!tests/python/cuda_stub/limits.json ;;
    many_models) echo node/core/src/{consensus,hosting,models,maintenance,client,assignment.rs} tests/tests/many_models.rs ;;
    shared_engines) echo node/external node/core/src/hosting tests/python/shared_engines.py ;;
    forks) echo protocol/src/resume.rs node/core/src/{leader,episode_list.rs} node/daemon/src/dashboard tests/python/{resuming,forks_real_model,dashboard_episodes}.py ;;
    guest) echo node/daemon/src/guest node/llama node/machine tests/python/guest.py tests/tests/volunteers/guest.rs ;;
    pairs) echo "${external[@]}" node/job tests/python/pairs.py ;;
    int4) echo "${external[@]}" node/llama tests/tests/int4.rs ;;
    int4_recipes) echo node/checkpoint node/llama tests/python/int4_recipes.py ;;
    images) echo node/external node/gateway/src/{api/images.rs,expansion.rs} node/core/src/*/images.rs tests/python/images.py ;;
    browser) echo "${learning[@]}" examples/python/browser.py node/external/src/torch tests/python/images.py ;;
    publish) echo storage node/core/src/{blobs,leader/publish.rs} tests/tests/publish.rs ;;
    homes) echo node/mesh node/transport node/swim tests/tests/homes.rs ;;
    internet) echo node/mesh node/transport node/core/src/{consensus,membership,blobs} node/daemon/src/admin/{tickets,connect}.rs tests/tests/internet ;;
    timing) echo node/mesh node/agents node/core/src/client node/daemon/src/dashboard/web tests/tests/{life,throughput}.rs ;;
    large_tasks) echo node/job protocol/src/task{,.rs} node/core/src/{task_sets.rs,blobs,client/long_tasks.rs} tests/tests/large_tasks.rs ;;
    stalls) echo node/mesh node/core/src/{blobs,leader,rollouts,deadlines.rs,task.rs} tests/tests/stalls.rs ;;
    home_machines | previous_release) echo node/core/src/{consensus,stopping.rs} protocol/src/meeting.rs "${python[@]}" tests/python/home_machines.py ;;
    long_jobs) echo storage node/core/src/consensus protocol/src/{control,consumed,job_state}.rs node/core/tests/consensus ;;
    shared_steps | former_release) echo node/compute/src/train node/core/src/leader/sharing protocol/src/shared_step tests/tests/shared_steps.rs tests/python/pools.py ;;
    real_pools) echo protocol/src/{ledger,shared_step,volunteers} node/core/src/{client,leader} tests/python/pools.py ;;
    volunteers) echo node/compute node/engine protocol/src/{draw.rs,volunteers,volunteers.rs} node/core/src/*/volunteers.rs tests/tests/volunteers ;;
    simulation | seeds | pools | speed_up) echo "${mesh[@]}" node/memory-network simulations ;;
    planted) echo simulations/src/{invariants,oracle.rs} simulations/tests/planted.rs protocol/src/planted.rs ;;
    windows | arm | three_systems | macos | old_linux) echo "${systems[@]}" ;;
    image) echo "${packaging[@]}" scripts/image.sh ;;
    packages) echo "${packaging[@]}" tests/tests/packages.rs ;;
    tutorials) echo README.md docs/getting-started packaging "${python[@]}" node/src/cli.rs tests/python/tutorials.py ;;
    rustdoc) echo ':(glob)**/src/**/*.rs' ;;
    cuda) echo "${builtin[@]}" scripts/cuda.sh ;;
    audit) echo deny.toml ;;
    learning) echo "${learning[@]}" tests/learning ;;
  esac
  echo Cargo.lock ":!$record" :!simulations/tests/planted.sha256
}
# is_unchanged PART COMMIT
is_unchanged() {
  local paths
  read -ra paths <<<"$(subject "$1" | xargs)"
  git diff --quiet "$2" -- "${paths[@]}" 2>/dev/null && [ -z "$(git ls-files --others --exclude-standard -- "${paths[@]}")" ]
}
is_due() {
  local commit result
  read -r _ commit result < <(grep -w "^$1" "$record") || return 0
  [ "$result" != passed ] || ! is_unchanged "$1" "$commit"
}

if [ "${1:-}" = --status ]; then
  for part in "${all[@]}"; do
    last="$(awk -v part="$part" '$1 == part { print $3 " at " $2 }' "$record")"
    printf '%-18s %s%s\n' "$part" "${last:-no run on record}" "$(! is_due "$part" || echo ', due')"
  done
  exit
fi
if [ $# -eq 0 ]; then
  for part in "${all[@]}"; do
    if is_due "$part"; then set -- "$@" "$part"; else echo "acceptance: $part has passed, and its subject is unchanged"; fi
  done
fi
for part in "$@"; do
  [[ " ${all[*]} learning former_release previous_release " == *" $part "* ]] || { echo "acceptance: expected one of ${all[*]} learning former_release previous_release, got $part" >&2; exit 2; }
done
# A part whose tests were skipped must not go on record as passed.
export STARLING_TEST_SKIP=never
failed=()
for part in "$@"; do
  SECONDS=0
  commit="$(git rev-parse --short=8 HEAD)" result=passed
  is_unchanged "$part" "$commit" || commit+=+changes
  "$part" || { failed+=("$part") && result=failed; }
  { grep -vw "^$part" "$record" || true; printf '%s\t%s\t%s\n' "$part" "$commit" "$result"; } | sort -o "$record"
  echo "acceptance: $part took $((SECONDS / 60)) min $((SECONDS % 60)) s"
done
[ ${#failed[@]} -eq 0 ] || { echo "acceptance: failed: ${failed[*]}" >&2; exit 1; }
