//! Several models in one vLLM, and several vLLMs on one card.

use super::*;
use starling_compute::{Compute, Engine, ModelNeed, Outlook, TrainerOptions, WeightFiles};
use starling_external::{ExternalCompute, ExternalOptions, GpuChoice, Installation, Versions};
use starling_protocol::manifest::Manifest;
use starling_protocol::{Hash, PolicyVersion};

/// The scripted adapter of size n lowers each log-probability by n.
#[track_caller]
fn assert_sampled_with(tokens: &[SampledToken], size: f32) {
    assert!(!tokens.is_empty() && tokens.iter().all(|token| (token.logprob + 1.0 + size).abs() < 1e-3), "{tokens:?}");
}

#[test]
fn more_models_than_slots_keep_their_own_adapters_through_a_sleep_and_leave_none_behind() {
    let (script, base) = Script::started("");
    let add = |size: f32| (base.process().add(&script.with(adapters(4, size, None)), 1).unwrap(), size);
    let models = [1.0, 2.0, 3.0, 4.0].map(add);
    base.process().sleep().unwrap();
    let streams = models.each_ref().map(|(model, size)| (start(model, 50), *size));
    base.process().wake().unwrap();
    streams.into_iter().for_each(|(stream, size)| assert_sampled_with(&stream.tokens(), size));
    drop(models);
    base.swap_weights(&script.other_base(), 2).unwrap();
    let count = |call: &str| script.calls(0).iter().filter(|it| *it == call).count();
    assert_eq!((count("start"), count("/v1/load_lora_adapter")), (1, count("/v1/unload_lora_adapter")));
}

#[test]
fn a_load_that_goes_wrong_ends_only_its_model() {
    let (script, healthy) = Script::started("");
    let (stream, first) = stalled(&script, &healthy);
    let wrong_probe = Some(Probe { logprobs: vec![-3.0; 23] });
    for (fault, next, cause) in [
        ("ignore-adapters", script.with(adapters(4, 0.1, None)), "ignores adapters"),
        ("", script.with(adapters(4, 0.1, wrong_probe)), "differ from those in the trainer"),
        ("", script.with(adapters(9, 0.1, None)), "rank of the adapters"),
        ("", script.other_base(), "the base that it shares"),
    ] {
        script.set(&format!("stall-long {fault}"));
        let broken = healthy.process().add(&script.first, 1).unwrap();
        let lost = start(&broken, 500);
        broken.swap_weights(&next, 2).unwrap_err();
        assert_failed(&broken, cause);
        assert!(lost.rest().1.unwrap_err().is_retryable() && healthy.failure().is_none());
    }
    script.set("");
    let tokens = [vec![first], stream.tokens()].concat();
    assert_is_whole(&tokens);
    assert_sampled_with(&tokens, 0.0);
}

#[test]
fn a_failed_load_ends_all_models_if_vllm_itself_is_broken() {
    let (script, first) = Script::started("");
    script.set("nan");
    first.process().add(&script.first, 1).unwrap_err();
    assert_failed(&first, "NaN");
}

fn card_of_24_gb(script: &Script) -> ExternalCompute {
    let options = ExternalOptions {
        parallelism: Default::default(),
        dtype: WeightDtype::Bf16,
        cache_bytes: None,
        vllm_flags: VllmFlags::default(),
        trainer: TrainerOptions { threads: 1, nice: 0, micro_batch_tokens: 512 },
        host_free_bytes: 64 << 30,
    };
    let Ok(GpuChoice::Described(gpus)) = "24GB".parse() else { panic!("it is a size") };
    let [python, vllm, torch, transformers, peft] = <[String; 5]>::default();
    let installation = Installation {
        python: script.python.clone(),
        gpus,
        driver: starling_external::WHEEL_CUDA,
        warnings: Vec::new(),
        versions: Versions { python, vllm, torch, transformers, peft },
        architectures: Vec::new(),
    };
    ExternalCompute::new(options, installation, &mut Default::default())
}

/// A model that is planned as Qwen3-4B.
fn need(model: &str, base: Option<u8>) -> ModelNeed {
    ModelNeed {
        outlook: Outlook { model: model.parse().ok(), may_train: true, lora_rank: None },
        config: Arc::new(crate::cuda_stub::config_of("qwen3-4b")),
        weights_len_bytes: 8_044_985_520,
        served_bytes: 0,
        base: base.map(|base| Hash([base; 32])),
        trainer: None,
        is_idle: false,
    }
}

#[test]
fn a_base_has_one_vllm_which_starts_again_only_for_a_model_that_is_needed() {
    let script = Script::new("");
    let compute = card_of_24_gb(&script);
    // The scripted vLLM has room for a context of 450 tokens.
    let mut config: serde_json::Value = serde_json::from_slice(&embedded("config.json")).unwrap();
    config["max_position_embeddings"] = 400.into();
    let files = [("config.json".to_owned(), config.to_string().into_bytes())].into();
    let base = WeightFiles::new(Manifest::of(&[]), weights(|_| Some(1.0))).into();
    let serve = |needs: &[ModelNeed]| -> Vec<Arc<dyn Engine>> {
        assert!(compute.fits_together(needs));
        compute.reserve(needs);
        needs
            .iter()
            .map(|it| compute.start_engine(&files, &base, PolicyVersion(0), it.outlook.clone()).unwrap())
            .collect()
    };
    let starts = || script.calls(0).iter().filter(|call| *call == "start").count();
    let idle = |base| ModelNeed { is_idle: true, ..need("b", Some(base)) };

    let shared = serve(&[need("a", Some(1)), idle(1)]);
    assert!(starts() == 1 && shared[0].shares_queue());
    assert!(!compute.fits_together(&[need("a", Some(1)), idle(2)]));

    let apart = serve(&[need("a", Some(1)), need("b", None)]);
    script.assert_process_ends();
    assert!(starts() == 3 && shared.iter().all(|engine| engine.is_outdated()));
    assert!(apart.iter().map(|engine| engine.weights_bytes()).sum::<u64>() < 24 << 30);
    compute.reserve(&[need("b", Some(2)), need("a", Some(1))]);
    assert!(apart.iter().all(|engine| !engine.is_outdated()), "the plan does not depend on the order");
    compute.reserve(&[need("a", Some(1))]);
    assert!(apart[0].is_outdated(), "it takes the whole card again");
}
