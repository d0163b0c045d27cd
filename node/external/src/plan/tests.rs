use super::*;

const GIB: u64 = 1 << 30;

/// A shape, and the length of its weights in bf16.
type Model = (ModelShape, u64);

fn qwen3(hidden_size: usize, layers: usize, millions: u64) -> Model {
    let shape = ModelShape {
        model_type: "qwen3".into(),
        vocab_size: 151_936,
        context_len: 40_960,
        hidden_size,
        layers,
        attention_heads: 32,
        kv_heads: 8,
        query_size: 4096,
        mlp_size: hidden_size * 7 / 2,
        linear_attention_layers: 0,
        state_size: 0,
        linear_attention_heads: 0,
        parameters: 1_000_000 * millions,
        embedding_parameters: 151_936 * hidden_size as u64,
        cached_values_per_token: 2 * 1024 * layers,
        is_wrapped: false,
        is_hybrid: false,
        has_experts: false,
        is_int4: false,
    };
    (shape, 2_000_000 * millions)
}

fn qwen3_4b() -> Model {
    qwen3(2560, 36, 4022)
}

fn qwen3_8b() -> Model {
    qwen3(4096, 36, 8191)
}

/// GPUs of these nominal sizes, of which the driver and the context that measures take 0.8 GiB.
fn gpus(gib: &[u64]) -> Vec<Gpu> {
    let gpu = |(index, gib): (u32, &u64)| Gpu {
        index,
        name: "Test".into(),
        uuid: None,
        compute_capability: (8, 9),
        total_bytes: gib * GIB,
        free_bytes: gib * GIB - 4 * GIB / 5,
    };
    (0..).zip(gib).map(gpu).collect()
}

fn lora() -> TrainerSpec {
    usual_trainer()
}

fn input<'a>(model: &'a Model, trainer: &'a TrainerSpec, gpus: &'a [Gpu], host_gib: u64) -> PlanInput<'a> {
    PlanInput {
        shape: &model.0,
        weights_len_bytes: model.1,
        stored_dtype: Some(Dtype::BF16),
        dtype: WeightDtype::Bf16,
        trainer: Some(trainer),
        may_train: true,
        gpus,
        parallelism: Parallelism::default(),
        host_free_bytes: host_gib * GIB,
        others_bytes: 0,
        cache_bytes: None,
    }
}

#[test]
fn usual_models_get_the_first_plan_that_fits() {
    let (lora, full) = (lora(), TrainerSpec::default());
    for (model, trainer, sizes, host_gib, sharing, places) in [
        (qwen3_4b(), &lora, &[24][..], 14, Sharing::SideBySide, (0, Some(0))),
        (qwen3_4b(), &lora, &[24], 28, Sharing::InTurns, (0, Some(0))),
        // Side by side, the KV cache would not hold a step at the defaults.
        (qwen3_4b(), &lora, &[32], 28, Sharing::InTurns, (0, Some(0))),
        (qwen3_4b(), &lora, &[40], 28, Sharing::SideBySide, (0, Some(0))),
        (qwen3(2048, 28, 2032), &lora, &[24], 64, Sharing::SideBySide, (0, Some(0))),
        (qwen3_4b(), &lora, &[48], 28, Sharing::SideBySide, (0, Some(0))),
        (qwen3_8b(), &lora, &[24], 44, Sharing::InTurns, (0, Some(0))),
        (qwen3_8b(), &lora, &[24], 28, Sharing::ServeOnly, (0, None)),
        (qwen3_8b(), &lora, &[24, 24], 28, Sharing::SeparateGpus, (0, Some(1))),
        (qwen3_8b(), &lora, &[8, 80], 28, Sharing::SideBySide, (1, Some(1))),
        (qwen3(5120, 64, 32_762), &lora, &[80, 80], 64, Sharing::SeparateGpus, (0, Some(1))),
        (qwen3(1024, 28, 596), &full, &[24], 28, Sharing::InTurns, (0, Some(0))),
        (qwen3(1024, 28, 596), &full, &[48], 28, Sharing::SideBySide, (0, Some(0))),
        (qwen3_4b(), &full, &[80], 128, Sharing::InTurns, (0, Some(0))),
        (qwen3_8b(), &full, &[80], 512, Sharing::ServeOnly, (0, None)),
    ] {
        let plan = Plan::new(input(&model, trainer, &gpus(sizes), host_gib)).unwrap();
        let one = |gpu| Devices::Gpus(vec![gpu]);
        assert_eq!(
            (plan.sharing, &plan.samplers, &plan.trainer),
            (sharing, &vec![one(places.0)], &places.1.map(one)),
            "{plan}"
        );
        assert!(plan.context_len >= 8192 && (plan.longest_sample >= 1024) == plan.cannot_train.is_none(), "{plan}");
    }
}

#[test]
fn a_job_with_short_samples_takes_no_turns_if_a_smaller_kv_cache_makes_room() {
    let (small, full, gpus) = (qwen3(1024, 28, 596), TrainerSpec::default(), gpus(&[24]));
    for (model, trainer, tokens, sharing) in [
        (qwen3_4b(), lora(), 512, Sharing::SideBySide),
        (qwen3_4b(), lora(), 8000, Sharing::InTurns),
        (qwen3_8b(), lora(), 512, Sharing::InTurns),
        (small, full, 512, Sharing::SideBySide),
    ] {
        let trainer = TrainerSpec { sample_tokens_max: Some(tokens), ..trainer };
        let input = input(&model, &trainer, &gpus, 64);
        let plan = Plan::new(input).unwrap();
        assert!(
            plan.sharing == sharing && plan.longest_sample >= tokens as usize && plan.context_len >= 8192,
            "{plan}"
        );
        let together = BasePlan::together(&[BaseInput { input, trainers: vec![&trainer] }]).unwrap().remove(0);
        assert_eq!((together.serving.sampler_bytes, &together.trainers[0]), (plan.sampler_bytes, &plan));
        let beside = if sharing == Sharing::SideBySide { plan.sampler_bytes } else { 0 };
        assert!(beside + plan.trainer_bytes + plan.activation_bytes <= gpus[0].free_bytes, "{plan}");
    }
}

#[test]
fn no_plan_takes_more_than_is_free_and_the_sampler_does_not_depend_on_the_job() {
    let models = [qwen3(64, 2, 1), qwen3(1024, 28, 596), qwen3_4b(), qwen3_8b()];
    for (model, gib) in models.iter().flat_map(|model| (2..100).map(move |gib| (model, gib))) {
        for (gpus, trainer) in [vec![], gpus(&[gib]), gpus(&[gib, 24]), gpus(&[24, gib, 12, gib, 48]), gpus(&[gib; 8])]
            .iter()
            .flat_map(|gpus| [lora(), TrainerSpec::default()].map(|trainer| (gpus, trainer)))
        {
            let input = input(model, &trainer, gpus, gib);
            let (plan, idle) = match (Plan::new(input), Plan::new(PlanInput { trainer: None, ..input })) {
                (Ok(plan), Ok(idle)) => (plan, idle),
                (with, without) => {
                    assert_eq!(with, without);
                    continue;
                }
            };
            let sampler = |plan: &Plan| (plan.samplers.clone(), plan.kv_cache_bytes, plan.context_len);
            assert_eq!(sampler(&plan), sampler(&idle));
            let free =
                |all: &Devices| all.gpus().iter().map(|i| gpus[*i as usize].free_bytes).min().unwrap_or(gib * GIB);
            let apart = plan.trainer.iter().filter(|_| plan.sharing == Sharing::SeparateGpus);
            let used: Vec<_> = plan.samplers.iter().chain(apart).flat_map(Devices::gpus).collect();
            assert_eq!(used.iter().collect::<std::collections::BTreeSet<_>>().len(), used.len(), "{plan}");
            let beside = if plan.sharing == Sharing::SideBySide { plan.sampler_bytes } else { 0 };
            assert!(plan.samplers.iter().all(|own| plan.sampler_bytes <= free(own)), "{plan}");
            assert!(
                plan.trainer.iter().all(|own| beside + plan.trainer_bytes + plan.activation_bytes <= free(own)),
                "{plan}"
            );
            assert!(plan.context_len >= LEAST_TOKENS, "{plan}");
            let cache_bytes = plan.kv_cache_bytes * plan.samplers[0].processes() as u64;
            assert!(2 * (plan.context_len * model.0.cached_values_per_token) as u64 <= cache_bytes, "{plan}");
            assert!(plan.cannot_train.is_none_or(|shortage| shortage.needed_bytes > shortage.free_bytes));
        }
    }
}

#[test]
fn a_shortage_has_both_numbers_and_only_remedies_that_suffice() {
    let (model, lora, full, small, large) = (qwen3_8b(), lora(), TrainerSpec::default(), gpus(&[12]), gpus(&[24]));
    assert_eq!(
        Plan::new(input(&model, &lora, &small, 64)).unwrap_err().to_string(),
        "takes 17.5 GiB of GPU 0, and 11.2 GiB are free; it fits with a model of up to about 4.6B parameters and 4096 \
         tokens of context, or with `model.quantize = \"int4\"`"
    );
    let usual = input(&model, &lora, &large, 64);
    let refused = |input| Plan::new(input).unwrap_err().remedies;
    assert_eq!(refused(PlanInput { dtype: WeightDtype::F32, ..usual }), [Remedy::Bf16Engine, Remedy::Int4]);
    assert_eq!(refused(PlanInput { others_bytes: 10 * GIB, ..usual }), [Remedy::ServeAlone, Remedy::Int4]);
    assert_eq!(refused(PlanInput { cache_bytes: Some(20 * GIB), ..usual }), [Remedy::CacheMemory(4096)]);
    let untrained = |input| Plan::new(input).unwrap().cannot_train.unwrap().remedies;
    assert_eq!(untrained(PlanInput { trainer: Some(&full), ..usual }), [Remedy::Lora]);
    let remedies = untrained(PlanInput { host_free_bytes: 28 * GIB, ..usual });
    assert!(matches!(remedies[..], [Remedy::HostMemory(bytes), Remedy::Int4] if bytes >> 30 == 38), "{remedies:?}");
}

#[test]
fn the_cpu_has_a_modest_cache_and_never_takes_turns() {
    let (mut tiny, lora) = (qwen3(64, 2, 1), lora());
    tiny.0.context_len = 512;
    let plan = Plan::new(input(&tiny, &lora, &[], 200)).unwrap();
    assert_eq!(
        (plan.sharing, &plan.samplers[..], plan.kv_cache_bytes),
        (Sharing::SideBySide, &[Devices::Cpu(1)][..], 256 << 20)
    );
    assert_eq!((plan.context_len, plan.longest_sample), (512, 512));
    let chosen = Plan::new(PlanInput { cache_bytes: Some(8 << 20), ..input(&tiny, &lora, &[], 200) }).unwrap();
    assert_eq!(chosen.kv_cache_bytes, 8 << 20);
    assert_eq!(Plan::new(input(&qwen3_8b(), &lora, &[], 24)).unwrap().sharing, Sharing::ServeOnly);
}

#[test]
fn several_gpus_are_divided_by_their_free_memory_or_as_asked() {
    let (model, lora) = (qwen3_8b(), lora());
    let divide = |sizes: &[u64], train_gpus, tensor_parallel| {
        let (gpus, parallelism) = (gpus(sizes), Parallelism { train_gpus, tensor_parallel, ..Parallelism::default() });
        let plan = Plan::new(PlanInput { parallelism, ..input(&model, &lora, &gpus, 16) }).unwrap();
        plan.samplers.iter().chain(&plan.trainer).map(ToString::to_string).collect::<Vec<_>>().join(" | ")
    };
    assert_eq!(divide(&[80; 4], None, None), "GPU 0 | GPU 1 | GPUs 2-3");
    assert_eq!(divide(&[80; 8], Some(2), Some(2)), "GPUs 0-1 | GPUs 2-3 | GPUs 4-5 | GPUs 6-7");
    assert_eq!(divide(&[24, 4, 80, 80], None, None), "GPU 2 | GPU 3 | GPU 0", "GPU 1 would hold no equal share");
    assert_eq!(divide(&[16, 16], None, None), "GPUs 0-1", "vLLM needs both");
}

/// For SmolLM2-135M in f32 and this KV cache, vLLM 0.36 refuses a `max_model_len` above 5,632.
#[test]
fn the_context_on_the_cpu_fits_into_its_larger_blocks() {
    let shape = ModelShape { cached_values_per_token: 2 * 192 * 30, ..qwen3(576, 30, 135).0 };
    assert_eq!(cache::Cache::new(&shape, 4, 1, true).tokens_in(256 << 20) + 1, 5632);
}

#[test]
fn the_processes_of_the_cpu_add_up() {
    let (model, full) = (qwen3(1024, 28, 596), TrainerSpec::default());
    let parallelism = Parallelism { train_gpus: Some(3), replicas: Some(2), ..Parallelism::default() };
    let plan = Plan::new(PlanInput { parallelism, ..input(&model, &full, &[], 48) }).unwrap();
    assert_eq!((plan.samplers.len(), plan.ranks(), plan.device_bytes()), (2, 3, 2 * plan.sampler_bytes));
    assert!(plan.device_bytes() + 3 * (plan.trainer_bytes + plan.activation_bytes) <= 48 * GIB + 3, "{plan}");
}

#[test]
fn weights_count_in_the_precision_of_the_computation() {
    let (model, lora) = (qwen3_4b(), lora());
    let wrapped = (ModelShape { is_wrapped: true, ..model.0.clone() }, model.1);
    let weights = |model, stored_dtype, dtype| {
        Plan::new(PlanInput { stored_dtype, dtype, ..input(model, &lora, &[], 200) }).unwrap().weights_bytes
    };
    assert_eq!(weights(&wrapped, Some(Dtype::F32), WeightDtype::Bf16), model.1 / 2);
    assert_eq!(weights(&model, None, WeightDtype::F32), model.1 * 2);
}

#[test]
fn the_plan_stays_when_a_step_publishes_the_weights_in_other_files_or_in_f32() {
    let (model, full, gpus) = (qwen3(1024, 28, 596), TrainerSpec::default(), gpus(&[24]));
    let plan =
        |weights_len_bytes| Plan::new(PlanInput { weights_len_bytes, ..input(&model, &full, &gpus, 64) }).unwrap();
    let with_copied_embeddings = model.1 + 2 * model.0.embedding_parameters;
    for len_bytes in [model.1 - 64, 2 * model.1, with_copied_embeddings] {
        assert_eq!(plan(len_bytes), plan(model.1));
    }
}

#[test]
fn an_absurd_shape_is_refused_without_overflow() {
    let (mut model, most) = (qwen3_4b(), u32::MAX as usize);
    (model.0.layers, model.0.cached_values_per_token) = (most, usize::MAX);
    assert!(Plan::new(input(&model, &lora(), &gpus(&[80]), 64)).is_err());
    (model.0.layers, model.0.cached_values_per_token) = (36, 0);
    assert_eq!(Plan::new(input(&model, &lora(), &gpus(&[80]), 64)).unwrap().context_len, 40_960);
    (model.0.hidden_size, model.0.vocab_size, model.0.context_len, model.1) = (most, most, most, u64::MAX);
    assert!(Plan::new(input(&model, &lora(), &[], 64)).is_err());
}

#[test]
fn a_gpu_serves_larger_models_than_it_trains() {
    let capacity = |gib, host_gib| Capacity::of(&gpus(&[gib])[0], host_gib * GIB, WeightDtype::Bf16);
    let Capacity { served, lora, full } = capacity(24, 60);
    assert_eq!([served, lora, full].map(|parameters| parameters / 1_000_000_000), [11, 9, 1]);
    assert_eq!(capacity(24, 12).lora / 1_000_000_000, 4, "without main memory for turns");
    assert!(capacity(1, 60).to_string().starts_with("can serve no model"));
}

#[test]
fn former_versions_of_all_weights_need_main_memory_beside_gpus() {
    let (model, gpus) = (qwen3_8b(), gpus(&[80; 8]));
    let checked = TrainerSpec { former_versions: 1, ..TrainerSpec::default() };
    let shortage = |spec, host_gib| Plan::new(input(&model, spec, &gpus, host_gib)).unwrap().cannot_train;
    let (unchecked, short) = (TrainerSpec::default(), shortage(&checked, 64).unwrap());
    assert_eq!((short.gpu, short.needed_bytes), (None, 6 * GIB + 2 * 4 * 8_191_000_000));
    assert_eq!(short.remedies, [Remedy::Lora]);
    assert_eq!((shortage(&checked, 128), shortage(&unchecked, 64)), (None, None));
}

#[test]
fn a_volunteer_gets_the_whole_gpu_and_a_large_one_larger_batches() {
    let (model, lora) = (qwen3_4b(), lora());
    let plan = |gpus: &[Gpu], may_train| {
        Plan::new(PlanInput { trainer: None, may_train, ..input(&model, &lora, gpus, 64) }).unwrap()
    };
    let large = gpus(&[80]);
    let (volunteer, member) = (plan(&large, false), plan(&large, true));
    assert_eq!((volunteer.sampler_bytes, member.gpu_share), (large[0].free_bytes, None));
    assert!(volunteer.gpu_share > Some(0.97) && member.sampler_bytes < 50 * GIB, "{volunteer}; {member}");
    assert_eq!(volunteer.batch, Batch { sequences: 1024, pass_tokens: 8192 });
    assert_eq!(plan(&[Gpu { name: "NVIDIA A100".into(), ..large[0].clone() }], false).batch.pass_tokens, 2048);
    assert_eq!(plan(&gpus(&[12]), false).batch, Batch { sequences: 32, pass_tokens: 2048 });
}

/// The plan for bases with so many LoRA jobs each.
fn together(bases: &[(&Model, usize)], gpus: &[Gpu], host_gib: u64) -> Option<Vec<BasePlan>> {
    let lora = lora();
    let bases = bases
        .iter()
        .map(|(model, jobs)| BaseInput { input: input(model, &lora, gpus, host_gib), trainers: vec![&lora; *jobs] });
    BasePlan::together(&bases.collect::<Vec<_>>())
}

#[test]
fn a_second_job_or_a_teacher_on_24_gb_leaves_the_first_vllm_as_it_is_if_main_memory_allows_turns() {
    let (student, teacher, card) = (qwen3(2048, 28, 1721), qwen3(1024, 28, 596), gpus(&[24]));
    let alone = together(&[(&student, 1)], &card, 64).unwrap().remove(0).serving;
    assert_eq!(alone.adapter_slots, 8);
    for bases in [&[(&student, 2)][..], &[(&student, 4)], &[(&student, 1), (&teacher, 0)]] {
        let plan = together(bases, &card, 64).unwrap().remove(0);
        assert_eq!((&plan.serving, plan.trainers[0].sharing), (&alone, Sharing::InTurns));
    }
    let tight = together(&[(&student, 2)], &card, 16).unwrap().remove(0);
    assert!(tight.serving.kv_cache_bytes < alone.kv_cache_bytes && tight.trainers[0].sharing == Sharing::SideBySide);
    assert_eq!(together(&[(&student, 4)], &card, 16), None);
    assert_eq!(together(&[(&qwen3_8b(), 0), (&qwen3_8b(), 0)], &card, 64), None);
}

#[test]
fn several_bases_and_trainers_never_take_more_than_is_free() {
    let (large, small) = (qwen3_4b(), qwen3(1024, 28, 596));
    let mut seen = Vec::new();
    for (gib, cards, jobs) in (8..100).flat_map(|gib| (0..9).map(move |case| (gib, case / 3, case % 3))) {
        let gpus = gpus(&vec![gib; cards]);
        let Some(plans) = together(&[(&large, jobs), (&small, 1)], &gpus, 2 * gib) else { continue };
        let free = gpus.first().map_or(2 * gib * GIB, |gpu| gpu.free_bytes);
        let samplers: u64 = plans.iter().map(|plan| plan.serving.sampler_bytes).sum();
        let waiting = |plan: &Plan| if plan.trainer_leaves_gpu { GIB } else { plan.trainer_bytes };
        let trainers = || plans.iter().flat_map(|plan| &plan.trainers);
        let all_waiting: u64 = trainers().map(waiting).sum();
        for plan in trainers() {
            let (beside_trainer, beside_samplers) = match plan.sharing {
                Sharing::SideBySide => (samplers, all_waiting),
                Sharing::InTurns => (2 * GIB, all_waiting),
                Sharing::SeparateGpus | Sharing::ServeOnly => (0, 0),
            };
            let computing = plan.trainer_bytes + plan.activation_bytes + all_waiting - waiting(plan);
            assert!(computing + beside_trainer <= free && samplers + beside_samplers <= free, "{gib} GB: {plan}");
            assert!(plan.longest_sample >= 4000 && plan.context_len >= 2048, "{gib} GB: {plan}");
            seen.push(plan.sharing);
        }
    }
    assert!([Sharing::SideBySide, Sharing::InTurns, Sharing::SeparateGpus].iter().all(|way| seen.contains(way)));
}
