//! The sampler against a vLLM that dies, hangs and lies.

mod sharing;

use super::*;
use starling_compute::{Grammars, ScoreRequest};
use starling_external::{SamplerError, SamplerTimeouts, SamplerWeights, VllmSampler};
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

struct Script {
    directory: tempfile::TempDir,
    python: Python,
    first: SamplerWeights,
}

impl Script {
    fn new(faults: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let python = Python::new(env!("CARGO_BIN_EXE_scripted-vllm").into(), directory.path()).unwrap();
        let first = SamplerWeights { base: model_dir(&python, &weights(|_| Some(1.0))), adapters: None };
        let script = Self { directory, python, first };
        script.set(faults);
        script
    }

    fn started(faults: &str) -> (Self, VllmSampler) {
        let script = Self::new(faults);
        let sampler = VllmSampler::start(options(&script.python), &script.first, 1).unwrap();
        (script, sampler)
    }

    fn set(&self, faults: &str) {
        let home = self.directory.path().join("home");
        std::fs::write(home.join("next"), faults).unwrap();
        std::fs::rename(home.join("next"), home.join("scripted-vllm.faults")).unwrap();
    }

    fn log(&self) -> Vec<String> {
        let log = std::fs::read_to_string(self.directory.path().join("home/scripted-vllm.log")).unwrap();
        log.lines().map(str::to_owned).collect()
    }

    /// The calls from line `from` on, without their arguments.
    fn calls(&self, from: usize) -> Vec<String> {
        let log = self.log().into_iter().skip(from).filter(|line| line != "hang-up");
        log.map(|line| line.split(' ').next().unwrap().to_owned()).collect()
    }

    fn argument(&self, after: &str) -> String {
        self.log()[0].split(' ').skip_while(|word| *word != after).nth(1).unwrap().to_owned()
    }

    fn assert_process_ends(&self) {
        let stat = format!("/proc/{}/stat", self.argument("start"));
        until(|| !std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ")));
    }

    fn other_base(&self) -> SamplerWeights {
        SamplerWeights { base: model_dir(&self.python, &weights(|_| Some(0.5))), adapters: None }
    }

    fn with(&self, adapters: Arc<[u8]>) -> SamplerWeights {
        SamplerWeights { adapters: Some(adapters), ..self.first.clone() }
    }
}

fn until(is_done: impl Fn() -> bool) {
    let end = Instant::now() + patience();
    while !is_done() {
        assert!(Instant::now() < end);
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn start(sampler: &VllmSampler, max_tokens: u32) -> Stream {
    let (sink, stream) = Stream::new(Duration::ZERO);
    sampler
        .generate(request(&[1], max_tokens, SamplingParams { seed: u64::MAX, ..SamplingParams::default() }), sink)
        .unwrap();
    stream
}

/// A completion that has its first token, and gets no more until the faults change.
fn stalled(script: &Script, sampler: &VllmSampler) -> (Stream, SampledToken) {
    script.set("slow");
    let stream = start(sampler, 500);
    let first = stream.token();
    script.set("stall");
    (stream, first)
}

#[track_caller]
fn assert_failed(sampler: &VllmSampler, cause: &str) {
    until(|| sampler.failure().is_some());
    let failure = sampler.failure().unwrap();
    assert!(failure.contains(cause), "{failure}");
    let refusal = sampler.generate(request(&[1], 1, SamplingParams::default()), Stream::new(Duration::ZERO).0);
    assert!(refusal.unwrap_err().is_retryable());
}

#[track_caller]
fn assert_is_whole(tokens: &[SampledToken]) {
    assert_eq!(tokens.len(), 500);
    assert!(tokens.windows(2).all(|pair| (pair[0].id - 96) % 26 == pair[1].id - 97), "a token is lost or repeated");
}

#[test]
fn a_start_that_fails_shows_the_last_lines() {
    let script = Script::new("die");
    let error = VllmSampler::start(options(&script.python), &script.first, 1).unwrap_err().to_string();
    let expected =
        "vLLM has ended (exit status: 3). Its last lines:\n(EngineCore pid=1) ERROR RuntimeError: scripted death\n";
    assert!(error.starts_with(expected), "{error}");
    let missing = Python::new("/no/python".into(), &script.directory.path().join("other")).unwrap();
    let error = VllmSampler::start(options(&missing), &script.first, 1).unwrap_err();
    assert!(error.to_string().starts_with("cannot run /no/python"), "{error}");
}

#[test]
fn death_ends_completions_as_retryable() {
    let (script, sampler) = Script::started("");
    let (stream, _) = stalled(&script, &sampler);
    script.set("die");
    assert!(stream.rest().1.unwrap_err().is_retryable());
    assert_failed(&sampler, "exit status: 3");
    until(|| sampler.failure().unwrap().contains("scripted death"));
}

#[test]
fn a_stall_is_no_progress_and_ends_the_process() {
    let script = Script::new("");
    let timeouts = SamplerTimeouts { stall: Duration::from_secs(2), ..SamplerTimeouts::default() };
    let sampler = VllmSampler::start_with(options(&script.python), timeouts, &script.first, 1).unwrap();
    script.set("stall");
    assert!(matches!(start(&sampler, 9).next(), Event::End(Err(EngineError::Stopped))));
    assert_failed(&sampler, "vLLM is stuck");
    script.assert_process_ends();
}

#[test]
fn a_cut_stream_is_retryable_and_many_are_a_failure() {
    let (script, sampler) = Script::started("cut");
    assert!(start(&sampler, 9).rest().1.unwrap_err().is_retryable());
    script.set("");
    assert_eq!((start(&sampler, 9).tokens().len(), sampler.failure()), (9, None));
    script.set("cut");
    (0..16).for_each(|_| assert!(start(&sampler, 9).rest().1.unwrap_err().is_retryable()));
    assert_failed(&sampler, "16 requests in a row failed");
}

#[test]
fn broken_logits_and_tokens_outside_the_grammar_end_only_their_request() {
    let (script, sampler) = Script::started("");
    let grammars = Grammars::new(&embedded("tokenizer.json")).unwrap();
    let (constraint, (sink, stream)) =
        (grammars.constrain("start: /[0-9]+/", &[], &[257]).ok(), Stream::new(Duration::ZERO));
    sampler.generate(GenerateRequest { constraint, ..request(&[1], 9, SamplingParams::default()) }, sink).unwrap();
    assert!(matches!(stream.rest(), (tokens, Err(EngineError::Grammar { .. })) if tokens.is_empty()));
    script.set("nan");
    assert!(matches!(start(&sampler, 9).rest().1, Err(EngineError::NonFiniteLogits { policy_version: 1 })));
    let scored = scores(|sink| sampler.score(ScoreRequest { tokens: vec![1, 2], top: 1 }, sink));
    assert!(matches!(scored, Err(EngineError::NonFiniteLogits { .. })) && sampler.failure().is_none());
}

#[test]
fn a_caller_that_leaves_hangs_up() {
    let (script, sampler) = Script::started("slow");
    start(&sampler, 500).token();
    until(|| script.log().contains(&"hang-up".into()) && sampler.stats().running == 0);
}

#[test]
fn the_queue_and_the_context_have_bounds() {
    let script = Script::new("slow");
    let sampler = VllmSampler::start(
        SamplerOptions { batch: batch(1), context_len: 400, ..options(&script.python) },
        &script.first,
        1,
    )
    .unwrap();
    let refusal =
        |len| sampler.generate(request(&vec![1; len], 1, SamplingParams::default()), Stream::new(Duration::ZERO).0);
    assert!(matches!(refusal(400), Err(EngineError::NoRoom { limit: 400 })));
    let running = start(&sampler, 500);
    running.token();
    let waiting: Vec<_> = (0..16).map(|_| start(&sampler, 1)).collect();
    assert!(matches!(refusal(1), Err(EngineError::Busy { limit: 16, .. })));
    assert_eq!((sampler.stats().running, sampler.stats().waiting), (1, 16));
    assert_eq!(waiting[0].until(Delay::Queued), []);
    assert!(matches!(running.rest(), (tokens, Err(EngineError::NoRoom { limit: 400 })) if tokens.len() == 398));
    assert!(waiting.into_iter().all(|stream| stream.tokens().len() == 1));
}

#[test]
fn a_reload_is_probed_before_completions_continue() {
    let (script, sampler) = Script::started("");
    let ((stream, first), from) = (stalled(&script, &sampler), script.log().len());
    script.set("stall slow-reload");
    let before = std::thread::scope(|scope| {
        scope.spawn(|| sampler.swap_weights(&script.other_base(), 2).unwrap());
        let before = [vec![first], stream.until(Delay::Loading)].concat();
        script.set("");
        before
    });
    let after = stream.tokens();
    assert!(before.iter().all(|t| t.policy_version == 1) && after.iter().all(|t| t.policy_version == 2));
    assert_is_whole(&[before, after].concat());
    assert_eq!(
        script.calls(from),
        ["/pause", "/collective_rpc", "/update_weight_version", "/resume", "score", "generate"]
    );
}

#[test]
fn a_load_that_goes_wrong_never_serves() {
    let wrong_probe = Probe { logprobs: vec![-3.0; 23] };
    type Next<'a> = &'a dyn Fn(&Script) -> SamplerWeights;
    let without_layer = weights(|name| (!name.contains("layers.3.")).then_some(1.0));
    let cases: [(&str, Next<'_>, &str); 8] = [
        ("fail-reload", &Script::other_base, "CUDA out of memory"),
        ("keep-version", &Script::other_base, "sampled from the weights [\"base-1\"] instead of"),
        ("stale-cache", &Script::other_base, "prefix cache of other weights"),
        ("nan", &Script::other_base, "NaN"),
        (
            "",
            &|s| SamplerWeights { base: model_dir(&s.python, &without_layer), adapters: None },
            "tensor model.layers.3.",
        ),
        ("ignore-adapters", &|s| s.with(adapters(4, 0.1, None)), "ignores adapters on model.layers.*.mlp.down_proj"),
        ("", &|s| s.with(adapters(4, 0.1, Some(wrong_probe.clone()))), "differ from those in the trainer by 1.900"),
        ("", &|s| s.with(adapters(9, 0.1, None)), "rank of the adapters: expected at most 8"),
    ];
    for (fault, next, cause) in cases {
        let (script, sampler) = Script::started("");
        let (next, (stream, _)) = (next(&script), stalled(&script, &sampler));
        script.set(fault);
        assert!(matches!(sampler.swap_weights(&next, 2), Err(SamplerError::Failed(_))), "{cause}");
        assert_failed(&sampler, cause);
        let (tokens, end) = stream.rest();
        assert!(end.unwrap_err().is_retryable() && tokens.iter().all(|token| token.policy_version == 1));
        script.assert_process_ends();
    }
}

#[test]
fn adapters_that_fit_no_matrix_change_nothing() {
    let (script, sampler) = Script::started("");
    for (layer, shape, reason) in [
        ("model.language_model.layers.0.self_attn.v_proj", [128, 128], "no such matrix"),
        ("model.layers.0.self_attn.v_proj", [64, 128], "expected a matrix [128, 4], got [64, 4]"),
    ] {
        let error =
            sampler.swap_weights(&script.with(adapters_on(&[(layer.into(), shape)], 4, 0.1, None)), 2).unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    assert_eq!((start(&sampler, 1).token().policy_version, sampler.failure()), (1, None));
}

#[test]
fn a_completion_keeps_its_adapter_for_one_swap() {
    let script = Script::new("");
    let options = SamplerOptions { max_lora_rank: 0, ..options(&script.python) };
    let sampler = VllmSampler::start(options, &script.with(adapters(9, 1.0, None)), 1).unwrap();
    assert!(script.log()[0].contains("--max-lora-rank=16"));
    let [second, third] = [2.0, 3.0].map(|size| script.with(adapters(9, size, None)));
    script.set("slow");
    let stream = start(&sampler, 500);
    let (mut tokens, from) = (vec![stream.token()], script.log().len());
    script.set("stall-long");
    sampler.swap_weights(&second, 2).unwrap();
    assert_eq!(start(&sampler, 1).tokens()[0].policy_version, 2);
    assert_eq!(script.calls(from), ["/v1/load_lora_adapter", "score", "generate"]);
    sampler.swap_weights(&third, 3).unwrap();
    script.set("");
    tokens.extend(stream.tokens());
    assert_is_whole(&tokens);
    assert!(tokens[499].policy_version > 1 && tokens.is_sorted_by_key(|token| token.policy_version));
    // The scripted adapter of version n lowers each log-probability by n.
    assert!(tokens.iter().all(|token| (token.logprob + 1.0 + token.policy_version as f32).abs() < 1e-3));
    assert_eq!(script.calls(from).iter().filter(|call| *call == "/v1/unload_lora_adapter").count(), 1);
}

#[test]
fn requests_and_swaps_wait_while_it_sleeps() {
    let (script, sampler) = Script::started("");
    let ((stream, first), from) = (stalled(&script, &sampler), script.log().len());
    sampler.process().sleep().unwrap();
    sampler.process().sleep().unwrap();
    script.set("");
    let before = [vec![first], stream.until(Delay::Training)].concat();
    sampler.swap_weights(&script.other_base(), 2).unwrap();
    sampler.swap_weights(&script.other_base(), 3).unwrap();
    assert_eq!((stream.until(Delay::Training), script.calls(from)), (vec![], vec!["/sleep".into()]));
    sampler.process().wake().unwrap();
    sampler.process().wake().unwrap();
    let after = stream.tokens();
    assert!(after.iter().all(|token| token.policy_version == 3));
    assert_is_whole(&[before, after].concat());
    let reload = ["/pause", "/collective_rpc", "/update_weight_version", "/resume", "score"];
    assert_eq!(script.calls(from), [&["/sleep", "/wake_up", "score"], &reload[..], &["generate"]].concat());
}

#[test]
fn weights_that_sleep_has_changed_never_serve() {
    let (script, sampler) = Script::started("");
    sampler.process().sleep().unwrap();
    let stream = start(&sampler, 9);
    script.set("corrupt");
    sampler.process().wake().unwrap_err();
    assert_failed(&sampler, "differ from those before it slept");
    assert!(matches!(stream.rest(), (tokens, Err(EngineError::Stopped)) if tokens.is_empty()));
}

#[test]
fn a_drop_on_an_async_thread_leaves_nothing() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let (script, sampler) = runtime.block_on(runtime.spawn_blocking(|| Script::started(""))).unwrap();
    let (stream, _) = stalled(&script, &sampler);
    let sockets = Path::new(&script.argument("--uds")).parent().unwrap().to_owned();
    assert_eq!(sockets.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    runtime.block_on(async { drop(sampler) });
    assert!(matches!(stream.rest().1, Err(EngineError::Stopped)) && !sockets.exists());
    script.assert_process_ends();
}

#[test]
#[ignore = "a benchmark: `make acceptance` runs it"]
fn throughput() {
    let script = Script::new("");
    let sampler =
        VllmSampler::start(SamplerOptions { batch: batch(256), ..options(&script.python) }, &script.first, 1).unwrap();
    let cpu_seconds = || {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
        stat.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<f64>().unwrap() / 100.0).sum::<f64>()
    };
    for temperature in [1.0, 0.7] {
        let (started, cpu) = (Instant::now(), cpu_seconds());
        let streams = (0..512).map(|seed| {
            let (sink, stream) = Stream::new(Duration::ZERO);
            sampler
                .generate(request(&[1], 500, SamplingParams { seed, temperature, ..SamplingParams::default() }), sink)
                .unwrap();
            stream
        });
        let tokens: usize = streams.collect::<Vec<_>>().into_iter().map(|stream| stream.tokens().len()).sum();
        assert_eq!(tokens, 512 * 500);
        let (rate, cost) =
            (tokens as f64 / started.elapsed().as_secs_f64(), (cpu_seconds() - cpu) * 1e6 / tokens as f64);
        eprintln!("temperature {temperature}: {rate:.0} tokens/s to 256 streams, {cost:.1} µs of CPU a token");
    }
}

#[test]
fn on_a_gpu_of_its_own_vllm_measures_its_cache_and_context_and_the_operator_has_the_last_word() {
    let script = Script::new("");
    let options = SamplerOptions {
        placement: Placement { devices: Devices::Gpus(vec![0]), dtype: WeightDtype::Bf16, threads: 8 },
        memory: SamplerMemory::Share(0.93),
        context_len: 400,
        batch: Batch { sequences: 1024, pass_tokens: 8192 },
        flags: VllmFlags::new(&["--stream-interval=1".into()]).unwrap(),
        ..options(&script.python)
    };
    let sampler = VllmSampler::start(options, &script.first, 1).unwrap();
    let command = script.log().remove(0);
    let own = [
        "gpu-memory-utilization=0.9300",
        "max-model-len=auto",
        "max-num-seqs=1025",
        "max-num-batched-tokens=8192",
        "max-lora-rank=8",
    ];
    assert!(own.iter().all(|flag| command.contains(&format!(" --{flag} "))), "{command}");
    assert!(command.ends_with(" --stream-interval=1") && !command.contains("kv-cache-memory"), "{command}");
    assert_eq!(sampler.context_len(), 450);
    let variables = std::fs::read(format!("/proc/{}/environ", script.argument("start"))).unwrap();
    assert!(!String::from_utf8_lossy(&variables).contains("OMP_NUM_THREADS"));
}

#[test]
fn the_first_directory_for_a_configuration_always_has_the_same_path() {
    let script = Script::new("");
    let (first, second) = (script.first.base.path().to_owned(), script.other_base().base);
    drop(script.first);
    assert!(second.path() != first && model_dir(&script.python, &weights(|_| Some(2.0))).path() == first);
}
