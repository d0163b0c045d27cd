//! Several ranks with FSDP on gloo, against a single rank and the built-in trainer.

use super::*;
use starling_compute::train::driver;
use starling_external::{RemoteRanks, run_remote_rank};
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// How far the gradient of two ranks may be from that of one, as a share of its norm.
const GRADIENT_ERROR_MAX: f64 = 1e-5;

/// Each rank divides by its own tokens, and the ranks' gradients are averaged.
const PER_RANK_DENOMINATOR: &str = "
summed = LanguageModel.backward
def averaged(self, derivatives):
    total = torch.tensor(float(len(derivatives)))
    torch.distributed.all_reduce(total)
    summed(self, derivatives * total / len(derivatives) / torch.distributed.get_world_size())
LanguageModel.backward = averaged
";

/// Rank 1 is killed in the backward pass of its second step, while rank 0 waits for its gradient.
const KILLED: &str = "
healthy, passes = LanguageModel.backward, []
def killed(self, derivatives):
    passes.append(None)
    if torch.distributed.get_rank() == 1 and len(passes) == 2:
        os.kill(os.getpid(), 9)
    healthy(self, derivatives)
LanguageModel.backward = killed
";

/// A start on the tiny Llama, after two steps of the built-in trainer: fresh adapters would have half a gradient.
fn warmed_up(python: &Python, config: &TrainerConfig) -> TorchStart {
    let (config_json, first) = llama();
    let mut builtin = builtin(&first, config);
    assert!((0..2).all(|seed| builtin.supervised_step(&batch(seed)).unwrap().changed));
    let (adapters, mut files) = (builtin.published_adapters().unwrap(), Files::new());
    builtin.write_weights(&mut files).unwrap();
    let base = if adapters.is_some() { first.clone() } else { named_files(files) };
    TorchStart {
        reference: adapters.is_none().then(|| model_dir(python, &config_json, &first)),
        adapters: adapters.map(Into::into),
        ..start(python, &model_dir(python, &config_json, &base), config)
    }
}

/// The distance between the gradients of two trainers with equal weights. The step is too small to change those.
fn gradient_error(trainers: &mut [TorchTrainer; 2], config: &TrainerConfig, batch: Vec<Sample>) -> f64 {
    // Without momentum the first moment is the gradient.
    let config = TrainerConfig { betas: (0.0, 0.999), learning_rate: 1e-30, max_grad_norm: 0.0, ..config.clone() };
    let batch = sampled(&mut trainers[0], batch);
    let [one, two] = trainers.each_mut().map(|trainer| {
        let report = driver::step(trainer, &config, &batch).unwrap();
        (report, values(&state_of(trainer), "m."))
    });
    assert!(one.0.changed && one.0.trained_tokens == two.0.trained_tokens && (one.0.loss - two.0.loss).abs() < 1e-5);
    relative_error(&two.1, &one.1, &[]).max((two.0.grad_norm / one.0.grad_norm - 1.0).abs())
}

fn two_ranks_equal_one(lora: Option<LoraSpec>) {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    // Each sample has a pass of its own in both trainers. Matrices of other shapes would round otherwise, by up to 7e-6.
    let config = TrainerConfig {
        gradient_checkpointing: lora.is_some(),
        micro_batch_tokens: 1,
        ..options(lora, WeightDtype::F32)
    };
    let start = warmed_up(&python, &config);
    let mut trainers = [1, 2].map(|ranks| TorchTrainer::start(on_ranks(ranks, start.clone())).unwrap());
    for (seed, preset) in (0..).zip(Preset::ALL) {
        let config = TrainerConfig { algorithm: preset.spec(16), ..config.clone() };
        // Five samples of the first batch train, so its last round leaves one rank without any.
        for batch in [batch(seed), [batch(seed), vec![sample(130, seed)]].concat()] {
            let error = gradient_error(&mut trainers, &config, batch);
            eprintln!("{preset:?}: {error:.1e}");
            assert!(error < GRADIENT_ERROR_MAX, "{preset:?}: {error}");
        }
    }
    assert!(gradient_error(&mut trainers, &config, vec![sample(30, 0)]) < GRADIENT_ERROR_MAX);
}

#[test]
fn two_ranks_give_one_ranks_gradient_of_all_weights_for_every_preset() {
    two_ranks_equal_one(None);
}

#[test]
fn two_ranks_give_one_ranks_gradient_of_adapters_for_every_preset() {
    two_ranks_equal_one(Some(all_linear()));
}

#[test]
fn a_planted_per_rank_denominator_is_found() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let Some(python) = crate::common::python(directories[0].path()) else { return };
    let config = options(None, WeightDtype::F32);
    let start = warmed_up(&python, &config);
    let planted = TorchStart {
        python: patched_python(directories[1].path(), "language_model.py", PER_RANK_DENOMINATOR).unwrap(),
        ..start.clone()
    };
    let mut trainers = [start, on_ranks(2, planted)].map(|start| TorchTrainer::start(start).unwrap());
    let error = gradient_error(&mut trainers, &config, batch(0));
    assert!(error > 1000.0 * GRADIENT_ERROR_MAX, "{error}");
}

/// The tiny Llama's weights with its tied matrix under both names, as the checkpoints of the small Qwen3 have it.
fn with_output_layer(weights: &NamedFiles) -> NamedFiles {
    let file = safetensors::SafeTensors::deserialize(weights["model.safetensors"].bytes()).unwrap();
    let copy = ("lm_head.weight".to_owned(), file.tensor("model.embed_tokens.weight").unwrap());
    named_files([(
        "model.safetensors".to_owned(),
        safetensors::serialize(file.tensors().into_iter().chain([copy]), None).unwrap(),
    )])
}

/// The tiny Llama has widths that three ranks cannot share equally.
fn a_state_continues_on_other_layouts(lora: Option<LoraSpec>) {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    // With weights in bf16 the state also has the master weights.
    let config = TrainerConfig { algorithm: Preset::Supervised.spec(16), ..options(lora, WeightDtype::Bf16) };
    let (config_json, first) = llama();
    let base = model_dir(&python, &config_json, &with_output_layer(&first));
    let mut two = TorchTrainer::start(on_ranks(2, start(&python, &base, &config))).unwrap();
    assert!((0..2).all(|seed| two.step(&batch(seed)).unwrap().changed));
    let (state, adapters) = (state_of(&mut two), two.published_adapters().unwrap());
    let weights = if adapters.is_some() { first } else { named_files(weights_of(&mut two)) };
    let prefix = if adapters.is_some() { "base_model." } else { "model." };
    two.step(&batch(2)).unwrap();
    let (before, expected) = (values(&state, prefix), values(&state_of(&mut two), prefix));
    let check = |name: &str, after: &[u8], tolerance: f64| {
        let error = relative_error(&values(after, prefix), &expected, &before);
        eprintln!("{name}: the update differs by {error:.1e}");
        assert!(error < tolerance, "{name}: {error}");
    };

    let next = TorchStart {
        adapters: adapters.clone().map(Into::into),
        optimizer_state: Some(Arc::new(state.clone())),
        ..start(&python, &model_dir(&python, &config_json, &weights), &config)
    };
    for ranks in [1, 3] {
        let mut trainer = TorchTrainer::start(on_ranks(ranks, next.clone())).unwrap();
        assert!(state_of(&mut trainer) == state);
        trainer.step(&batch(2)).unwrap();
        check(&format!("{ranks} ranks"), &state_of(&mut trainer), 2e-4);
    }
    let mut builtin = builtin(&weights, &config);
    builtin.load_optimizer_state(&state).unwrap();
    adapters.inspect(|adapters| builtin.load_adapters(adapters).unwrap());
    builtin.step(&batch(2)).unwrap();
    check("the built-in trainer", &builtin.optimizer_state().unwrap(), 2e-3);
}

#[test]
fn two_ranks_state_of_all_weights_continues_on_one_on_three_and_on_the_built_in_trainer() {
    a_state_continues_on_other_layouts(None);
}

#[test]
fn two_ranks_state_of_adapters_continues_on_one_on_three_and_on_the_built_in_trainer() {
    a_state_continues_on_other_layouts(Some(all_linear()));
}

/// The local addresses of the TCP sockets on which a process listens, as `/proc` writes them.
fn listens_on(pid: u32) -> Vec<String> {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let open: Vec<_> = descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()).collect();
    let tables =
        ["tcp", "tcp6"].map(|table| std::fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default());
    let rows = tables.iter().flat_map(|table| table.lines()).map(|row| row.split_whitespace().collect::<Vec<_>>());
    let own = rows.filter(|row| row[3] == "0A" && open.contains(&format!("socket:[{}]", row[9]).into()));
    own.map(|row| row[1].split(':').next().unwrap().to_owned()).collect()
}

fn assert_listens_on_loopback_only(trainer: &TorchTrainer) {
    let addresses = listens_on(trainer.process_id());
    let is_loopback = |address: &String| ["0100007F", "00000000000000000000000001000000"].contains(&address.as_str());
    assert!(!addresses.is_empty() && addresses.iter().all(is_loopback), "{addresses:?}");
}

#[test]
fn a_rank_that_is_killed_in_a_step_is_named_and_nothing_is_published() {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = patched_python(directory.path(), "language_model.py", KILLED) else { return };
    let (config_json, weights) = llama();
    let config = TrainerConfig { algorithm: Preset::Supervised.spec(16), ..TrainerConfig::default() };
    // In bf16 FSDP sums the gradients in another precision than it gathers the weights in.
    let start = TorchStart {
        placement: Placement { dtype: WeightDtype::Bf16, ..CPU },
        ..start(&python, &model_dir(&python, &config_json, &weights), &config)
    };
    let mut trainer = TorchTrainer::start(on_ranks(2, start)).unwrap();
    assert_listens_on_loopback_only(&trainer);
    let (ours, theirs) = (builtin(&weights, &config).step(&batch(0)).unwrap(), trainer.step(&batch(0)).unwrap());
    assert!((theirs.grad_norm / ours.grad_norm - 1.0).abs() < 0.05, "{ours:?} {theirs:?}");
    let why = why_lost(trainer.step(&batch(1)));
    assert!(why.starts_with("rank 1 has ended"), "{why}");
    let mut files = Files::new();
    assert_eq!(why_lost(trainer.write_weights(&mut files)), why);
    assert!(files.is_empty() && trainer.smaller_passes().is_none());
}

#[test]
fn a_rank_that_runs_out_of_memory_is_named_and_the_next_trainer_gets_smaller_passes() {
    const FULL: &str = "
roomy = Rank.backward
def full(self, payload=None):
    if torch.distributed.get_rank() == 1:
        raise torch.OutOfMemoryError('no room')
    return roomy(self, payload)
Rank.backward = full
";
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = patched_python(directory.path(), "rank.py", FULL) else { return };
    let (config_json, weights) = llama();
    let start = start(&python, &model_dir(&python, &config_json, &weights), &TrainerConfig::default());
    let mut trainer = TorchTrainer::start(on_ranks(2, start)).unwrap();
    let why = why_lost(trainer.step(&[0, 1, 2, 3].map(|seed| sample(41, seed))));
    assert!(why.starts_with("rank 1 ran out of memory (no room)"), "{why}");
    assert_eq!(trainer.smaller_passes().unwrap().tokens, 40, "one sample in place of two");
}

fn free_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

/// Connects as soon as rank 0 listens.
fn connect(address: SocketAddr) -> TcpStream {
    let end = Instant::now() + starling_fixtures::patience(Duration::from_secs(120));
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => return stream,
            Err(error) => assert!(Instant::now() < end, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn with_remote_rank(python: &Python, listen: SocketAddr, wait: Duration) -> TorchStart {
    let (config_json, weights) = llama();
    let start = start(python, &model_dir(python, &config_json, &weights), &TrainerConfig::default());
    TorchStart { remote: Some(RemoteRanks { listen, count: 1, wait }), ..start }
}

#[test]
fn ranks_that_never_arrive_are_named_and_other_programs_are_not_taken_for_them() {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let address = free_address();
    let health_check = std::thread::spawn(move || connect(address).write_all(b"GET /health HTTP/1.1\r\n\r\n").unwrap());
    let why = why_lost(TorchTrainer::start(with_remote_rank(&python, address, Duration::from_secs(2))));
    let expected = format!("remote ranks: expected 1 at 127.0.0.1 port {} within 2 s, got none;", address.port());
    assert!(why.starts_with(&expected), "{why}");
    health_check.join().unwrap();
}

#[test]
fn a_rank_with_another_version_of_torch_is_refused_and_ends() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let Some(python) = crate::common::python(directories[0].path()) else { return };
    let (other, address) =
        (patched_python(directories[1].path(), "rank.py", "torch.__version__ = '1.9.0'").unwrap(), free_address());
    let rank = std::thread::spawn(move || run_remote_rank(&other, &CPU, address).unwrap());
    let why = why_lost(TorchTrainer::start(with_remote_rank(&python, address, Duration::from_secs(600))));
    assert!(why.starts_with("a rank on 127.0.0.1 is refused: the version of torch: expected 2."), "{why}");
    assert!(why.contains("as in rank 0, got 1.9.0") && rank.join().unwrap().code() == Some(2), "{why}");
}

#[test]
fn two_ranks_on_one_gpu_are_refused() {
    const SAME_GPU: &str = "describe = Rank.describe\nRank.describe = lambda self: {**describe(self), 'gpu': 'GPU-7'}";
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [Some(python), Some(other)] = directories.each_ref().map(|it| patched_python(it.path(), "rank.py", SAME_GPU))
    else {
        return;
    };
    let address = free_address();
    let rank = std::thread::spawn(move || run_remote_rank(&other, &CPU, address).unwrap());
    let why = why_lost(TorchTrainer::start(with_remote_rank(&python, address, Duration::from_secs(600))));
    assert!(
        why.contains("expected a GPU of its own, got GPU-7, which rank 0 has") && !rank.join().unwrap().success(),
        "{why}"
    );
}
