//! A worker that is killed, lacks memory, or gets what it cannot train.

use super::*;
use starling_protocol::files::FileSink;
use std::sync::atomic::Ordering;

/// The model lacks memory for more than 150 tokens, gives NaN for a pass of 33, and is killed in one of 34. The output
/// layer is computed for seven tokens at a time.
const FRAIL: &str = "
embed = torch.nn.functional.embedding
def frail(tokens, *args):
    if tokens.numel() > 150:
        raise torch.OutOfMemoryError('no room for %d tokens' % tokens.numel())
    if tokens.numel() == 34:
        print('last words')
        os.kill(os.getpid(), 9)
    return embed(tokens, *args) * (float('nan') if tokens.numel() == 33 else 1)
torch.nn.functional.embedding = frail
CHUNK_BYTES = 7 * 264 * 16
";

/// A start on the tiny Llama with the real worker and `patch`.
fn patched(directory: &Path, patch: &str, config: TrainerConfig) -> Option<TorchStart> {
    let (python, (config_json, weights)) = (patched_python(directory, "language_model.py", patch)?, llama());
    let config = TrainerConfig { algorithm: Preset::Supervised.spec(16), ..config };
    Some(start(&python, &model_dir(&python, &config_json, &weights), &config))
}

/// A sink on a full disk.
struct Full(std::io::Cursor<Box<[u8]>>);

impl FileSink for Full {
    fn create(&mut self, _name: &str, _len_bytes: u64) -> std::io::Result<&mut dyn std::io::Write> {
        Ok(&mut self.0)
    }
}

#[test]
fn a_bad_batch_changes_nothing_and_a_killed_worker_publishes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let config = TrainerConfig { lora: Some(all_linear()), seed: 7, share_prefixes: false, ..TrainerConfig::default() };
    let Some(start) = patched(directory.path(), FRAIL, config) else { return };
    let mut trainer = TorchTrainer::start(start.clone()).unwrap();
    let fresh = trainer.published_adapters().unwrap().unwrap();
    assert!(
        values(&fresh, "") == values(&builtin(&llama().1, &start.config).published_adapters().unwrap().unwrap(), "")
    );

    let outside = Sample { tokens: vec![264; 9], ..sample(9, 0) };
    assert!(matches!(trainer.step(&[outside]), Err(TrainError::Sample { field: "tokens", .. })));
    assert!(matches!(trainer.step(&[sample(3, 0)]), Err(TrainError::NothingToTrain { .. })));
    // The first pass has added to the gradient when the second one fails.
    assert!(matches!(trainer.step(&[sample(140, 0), sample(34, 1)]), Err(TrainError::NonFinite { .. })));
    let mut full = Full(std::io::Cursor::new(vec![0; 100_000].into()));
    assert!(matches!(trainer.write_optimizer_state(&mut full), Err(TrainError::Checkpoint(_))));
    assert!(trainer.published_adapters().unwrap().unwrap() == fresh);
    let (ours, theirs) =
        (builtin(&llama().1, &start.config).step(&batch(0)).unwrap(), trainer.step(&batch(0)).unwrap());
    assert!((theirs.grad_norm / ours.grad_norm - 1.0).abs() < 1e-3, "{ours:?} {theirs:?}");

    let why = why_lost(trainer.step(&[sample(35, 0)]));
    assert!(why.contains("SIGKILL") && why.ends_with("last words"), "{why}");
    let mut files = Files::new();
    assert_eq!(why_lost(trainer.published_adapters()), why);
    assert_eq!(why_lost(trainer.write_weights(&mut files)), why);
    assert_eq!(why_lost(trainer.write_optimizer_state(&mut files)), why);
    assert!(files.is_empty());
}

#[test]
fn passes_are_halved_and_a_sample_beyond_the_budget_or_the_memory_is_left_out() {
    let directory = tempfile::tempdir().unwrap();
    let config = TrainerConfig { activation_bytes: Some(10 << 20), ..TrainerConfig::default() };
    let Some(start) = patched(directory.path(), FRAIL, config) else { return };
    let lora = TrainerConfig { lora: Some(all_linear()), ..start.config.clone() };
    let of_a_former_job = builtin(&llama().1, &lora).optimizer_state().unwrap();
    let mut trainer =
        TorchTrainer::start(TorchStart { optimizer_state: Some(Arc::new(of_a_former_job)), ..start.clone() }).unwrap();
    // The longest sample fits into a pass of its own, and not beside the others.
    let fitting = [sample(41, 0), sample(41, 1), sample(140, 2), sample(41, 3), sample(41, 4)];
    let report = trainer.step(&[&fitting[..], &[sample(512, 5)]].concat()).unwrap();
    let ours = builtin(&llama().1, &start.config).step(&fitting).unwrap();
    assert!((report.grad_norm / ours.grad_norm - 1.0).abs() < 1e-3, "{ours:?} {report:?}");
    let left_out = report.left_out.unwrap();
    assert_eq!((left_out.samples, left_out.longest_tokens, report.trained_tokens), (1, 512, ours.trained_tokens));
    assert!(left_out.fitting_tokens > 160 && left_out.needed_bytes > left_out.available_bytes, "{left_out}");

    // This one is within the budget, and runs out of memory all the same.
    let report = trainer.step(&[sample(160, 0), sample(41, 1)]).unwrap();
    let left_out = report.left_out.unwrap();
    assert_eq!((left_out.samples, left_out.longest_tokens, report.changed), (1, 160, true));
    assert!(!trainer.step(&[sample(160, 0)]).unwrap().changed);

    let roomy = TrainerConfig { activation_bytes: Some(1 << 30), ..start.config.clone() };
    let why = why_lost(TorchTrainer::start(TorchStart { config: roomy, ..start }).unwrap().step(&[sample(160, 0)]));
    assert!(why.contains("out of memory (no room for 159 tokens)"), "{why}");
}

#[test]
fn a_step_that_fails_after_its_first_update_loses_the_worker() {
    let directory = tempfile::tempdir().unwrap();
    let config = TrainerConfig { minibatches: 2, share_prefixes: false, ..TrainerConfig::default() };
    let Some(start) = patched(directory.path(), FRAIL, config) else { return };
    let mut trainer = TorchTrainer::start(start).unwrap();
    let before = weights_of(&mut trainer);
    trainer.set_learning_rate(1e38);
    assert!(matches!(trainer.step(&[sample(20, 0)]), Err(TrainError::NonFinite { .. })));
    assert!(weights_of(&mut trainer) == before);
    trainer.set_learning_rate(1e-4);
    assert!(why_lost(trainer.step(&[sample(20, 0), sample(34, 1)])).contains("after its first update"));
    why_lost(trainer.write_weights(&mut Files::new()));
}

#[test]
fn an_output_layer_that_the_worker_gets_wrong_is_left_to_the_model() {
    let directory = tempfile::tempdir().unwrap();
    let wrong = "LanguageModel._head = lambda self, hidden: 1.1 * self.module.lm_head(hidden)";
    let Some(start) = patched(directory.path(), wrong, TrainerConfig::default()) else { return };
    let ours = builtin(&llama().1, &start.config).step(&batch(0)).unwrap();
    let theirs = TorchTrainer::start(start).unwrap().step(&batch(0)).unwrap();
    let is_near = |a: f64, b: f64| (a / b - 1.0).abs() < 1e-3;
    assert!(is_near(ours.loss, theirs.loss) && is_near(ours.grad_norm, theirs.grad_norm), "{ours:?} {theirs:?}");
}

#[test]
fn loading_can_be_stopped_and_refuses_a_checkpoint_that_lacks_a_layer() {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let (config_json, weights) = llama();
    let deeper =
        String::from_utf8(config_json).unwrap().replace(r#""num_hidden_layers":4"#, r#""num_hidden_layers":5"#);
    let start = start(&python, &model_dir(&python, deeper.as_bytes(), &weights), &TrainerConfig::default());
    let error = TorchTrainer::start(start.clone()).unwrap_err();
    assert!(matches!(&error, TrainError::Unsupported { why } if why.contains("model.layers.4.")), "{error}");

    let stop = start.stop.clone();
    let loading = std::thread::spawn(|| TorchTrainer::start(start));
    std::thread::sleep(std::time::Duration::from_millis(100));
    stop.store(true, Ordering::Relaxed);
    assert!(matches!(loading.join().unwrap(), Err(TrainError::Stopped)));
}

/// A GPU checks its fused kernels at the start. The first two of these are wrong, and the third breaks in a step.
#[test]
fn fused_kernels_that_differ_or_fail_leave_their_work_to_plain_pytorch() {
    for (ranks, fault) in [
        (1, "return 1.5 * layer(*args, **kwargs)"),
        (1, "if args[0].dim() == 2: return 1.5 * layer(*args)"),
        (2, "assert args[0].dim() == 2 or args[0].shape[1] == 192"),
    ] {
        let patch = format!(
            "
def compiled(layer, **_):
    def fused(*args, **kwargs):
        {fault}
        return layer(*args, **kwargs)
    return fused
torch.compile = compiled
fusion.obstacle = lambda *_: None
plain_start = Rank.start
def start(self, **arguments):
    reply = plain_start(self, **arguments)
    start_checks.choose_fusion(self.models[0], arguments['probe'])
    assert start_checks.fusion._is_on == {ranks} - 1
    return reply
Rank.start = start
"
        );
        let (directory, (config_json, weights)) = (tempfile::tempdir().unwrap(), llama());
        let Some(python) = patched_python(directory.path(), "rank.py", &patch) else { return };
        let config = TrainerConfig { gradient_checkpointing: true, share_prefixes: false, ..TrainerConfig::default() };
        let start = on_ranks(ranks, start(&python, &model_dir(&python, &config_json, &weights), &config));
        let ours = builtin(&weights, &config).step(&batch(0)).unwrap();
        let theirs = TorchTrainer::start(start).unwrap().step(&batch(0)).unwrap();
        assert!((theirs.grad_norm / ours.grad_norm - 1.0).abs() < 1e-3, "{ours:?} {theirs:?}");
    }
}

#[test]
fn a_trainer_on_the_cpu_gives_back_the_tensors_that_it_has_freed() {
    // Left to itself, glibc takes blocks from the heap once it has unmapped a larger one, and keeps those below the last.
    let patch = "
import psutil
torch.ones(6 << 20)
before, tensors = psutil.Process().memory_info().rss, [torch.ones(4 << 20) for _ in range(16)]
del tensors[:-1]
assert psutil.Process().memory_info().rss - before < 64 << 20
";
    let directory = tempfile::tempdir().unwrap();
    let Some(start) = patched(directory.path(), patch, TrainerConfig::default()) else { return };
    TorchTrainer::start(start).unwrap();
}
