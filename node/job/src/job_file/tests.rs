use super::*;
use futures::executor::block_on;
use starling_api::types::jobs::ModelOrigin;
use starling_protocol::algorithm::{Aggregation, AlgorithmSpec, Bounds, Correction, Objective, Preset};
use starling_protocol::job::JobSpec;
use starling_protocol::job::Schedule;
use starling_protocol::judge::Judging;
use starling_protocol::mix::{BySuccess, Ramp};
use starling_protocol::timeline::CompareLevel;
use std::path::Path;

#[test]
fn an_unknown_key_is_refused_by_name() {
    let err = JobFile::parse("name='a'\nsteps=1\nlearning_rte=1\nmodel={name='m'}\ntasks=[]").unwrap_err();
    assert!(err.to_string().contains("learning_rte"), "{err}");
    let err = JobFile::parse("name = 'a'\nsteps =\u{a0}1").unwrap_err().to_string();
    assert!(err.contains("line 2") && err.ends_with("U+00A0: write a plain space instead"), "{err}");
}

#[test]
fn a_bad_value_names_its_field() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("t.jsonl"), "{\"id\":\"a\"}\n").unwrap();
    let text = "name='a'\nsteps=1\ngroup_size=1\nmodel={name='m'}\n[[tasks]]\nname='t'\ntrain='t.jsonl'\n";
    let err = block_on(JobFile::parse(text).unwrap().into_submission(dir.path())).unwrap_err();
    assert_eq!(err.to_string(), "job: field `group_size`: expected 2 to 256, got 1");
    let text = text.replace("t.jsonl", "none.jsonl");
    let err = block_on(JobFile::parse(&text).unwrap().into_submission(dir.path())).unwrap_err();
    assert!(err.to_string().contains("none.jsonl"), "{err}");
}

fn job(algorithm: &str) -> anyhow::Result<JobSpec> {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("t.jsonl"), "{\"id\":\"a\"}\n")?;
    let head = "name='a'\nsteps=1\nmodel={name='m'}\nsampling={max_tokens=24}\n";
    let text = format!("{head}{algorithm}\n[[tasks]]\nname='t'\ntrain='t.jsonl'\n");
    Ok(block_on(JobFile::parse(&text)?.into_submission(dir.path()))?.spec)
}

#[test]
fn an_algorithm_is_a_name_or_a_table_over_a_preset() {
    assert_eq!(job("").unwrap().trainer.algorithm, Preset::Grpo.spec(24));
    let dapo = job("algorithm = 'dapo'").unwrap();
    assert_eq!(dapo.trainer.algorithm, Preset::Dapo.spec(24));
    assert_eq!(dapo.collection, CollectionRule::InformativeGroups);
    assert_eq!(job("collection='groups'\nalgorithm='dapo'").unwrap().collection, CollectionRule::Groups);
    let dr = job("algorithm = 'dr_grpo'").unwrap().trainer.algorithm;
    assert_eq!(dr.aggregation, Aggregation::SequenceSum { divisor: 24.0 });
    let table = "[algorithm]\npreset = 'reinforce++'\nobjective = { clip = { high = 0.3 } }\n\
                     old_policy = 'recomputed'\ncorrection = { tis = {} }\naggregation = 'sequence_mean'\n\
                     outlier_guard = { low = 1e-4, high = 100 }\nkl = { estimator = 'k3', coefficient = 0.01 }\n\
                     entropy_bonus = 0.001";
    let got = job(table).unwrap().trainer.algorithm;
    assert_eq!(got.advantage, AdvantageRule::Batch);
    assert_eq!(got.objective, Objective::Clip { low: 0.2, high: 0.3, ratio_max: None });
    assert!(matches!(got.correction, Correction::Tis { cap: 2.0, .. }));
    assert_eq!(got.outlier_guard, Some(Bounds { low: 1e-4, high: 100.0 }));
    assert!(got.needs_reference());
    got.validate().unwrap();
}

fn weight(weight: &str) -> anyhow::Result<TaskWeight> {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("t.jsonl"), "{\"id\":\"a\"}\n")?;
    let text =
        format!("name='a'\nsteps=9\nmodel={{name='m'}}\n[[tasks]]\nname='t'\ntrain='t.jsonl'\nweight={weight}\n");
    Ok(block_on(JobFile::parse(&text)?.into_submission(dir.path()))?.spec.tasks[0].weight)
}

#[test]
fn a_sets_weight_is_a_number_or_changes_over_the_job() {
    assert_eq!(weight("2").unwrap(), TaskWeight::Constant(2.0));
    let ramp = Ramp { from: 1.0, to: 0.5, start: 0, end: Some(5) };
    assert_eq!(weight("{ linear = { from = 1, to = 0.5, end = 5 } }").unwrap(), TaskWeight::Linear(ramp));
    let by = BySuccess { at_0: 1.0, at_1: 0.1 };
    assert_eq!(weight("{ by_success = { at_0 = 1, at_1 = 0.1 } }").unwrap(), TaskWeight::BySuccess(by));
    for (wrong, wanted) in [
        ("0", "tasks[0].weight`: expected a weight above 0"),
        ("-1", "tasks[0].weight`: expected a finite number"),
        ("{ linear = { from = 1, to = 2, start = 5, end = 4 } }", "linear.end`: expected a step that is not before"),
        ("{ linear = { from = 1, to = 0, end = 4 } }", "above 0 in every step, got none in step 4"),
        ("{ slowly = 1 }", "slowly"),
        ("'much'", "expected a number, or a table"),
    ] {
        let e = weight(wrong).unwrap_err().to_string();
        assert!(e.contains(wanted), "{wrong}: {e}");
    }
}

#[test]
fn callers_may_bring_the_tasks() {
    let job = |rest: &str| {
        let text = format!("name='a'\nsteps=1\nmodel={{name='m'}}\n{rest}");
        block_on(JobFile::parse(&text)?.into_submission(Path::new(".")))
    };
    let spec = job("tasks='callers'\ncollection='any_client_agrees'").unwrap().spec;
    assert!(spec.has_callers_tasks() && spec.collection == CollectionRule::AnyClientAgrees);
    for (text, wanted) in [
        ("tasks='callrs'", "callrs"),
        ("tasks=[]", "at least one task set"),
        ("tasks='callers'\nevaluate={at_end=true,samples=1}", "evaluate"),
    ] {
        let error = job(text).unwrap_err().to_string();
        assert!(error.contains(wanted), "{text}\n{error}");
    }
}

#[test]
fn a_judge_is_a_program_or_a_model_with_a_text() {
    let judge = |rest: &str| job(&format!("[[judges]]\nname = 'j'\n{rest}")).map(|spec| spec.judging);
    let got = judge("rubric = 'kind?'\nmodel = 'm'\nweight = 0.5").unwrap();
    let by = JudgedBy::Rubric(JudgeModel::Mesh(ModelName::new("m").unwrap()), "kind?".into());
    assert_eq!(got, Judging { reward_weight: 1.0, judges: vec![JudgeSpec { name: "j".into(), weight: 0.5, by }] });
    let JudgedBy::Compare(JudgeModel::Service { service, model }, _) =
        judge("compare = 'Which?'\nservice = 's'\nmodel = 'gpt/x'").unwrap().judges.remove(0).by
    else {
        panic!("not a comparison by a service")
    };
    assert_eq!((service.as_str(), model.as_str()), ("s", "gpt/x"));
    for (wrong, wanted) in [
        ("", "expected one of `program`, `rubric`, `compare`"),
        ("program = 'p'\nrubric = 'r'", "expected one of `program`"),
        ("rubric = 'r'", "judges[0].model: expected a judge"),
        ("program = 'p'\nmodel = 'm'", "judges[0].program: expected no model"),
        ("program = 'p'\nweight = 0", "judges[0].weight`: expected a finite number other than 0"),
        ("programme = 'p'", "programme"),
    ] {
        let error = judge(wrong).unwrap_err().to_string();
        assert!(error.contains(wanted), "{wrong}: {error}");
    }
}

#[test]
fn history_is_compared_exactly_unless_said_otherwise() {
    assert_eq!(job("").unwrap().timelines, HistoryRule::default());
    let loose = job("[timelines]\ncompare_level = 'text'\nignore_tools = true").unwrap().timelines;
    assert_eq!(loose, HistoryRule { compare_level: CompareLevel::Text, ignore_tools: true });
}

#[test]
fn adapters_are_on_every_linear_layer_unless_said_otherwise() {
    let lora = job("[trainer.lora]\nrank = 8").unwrap().trainer.lora.unwrap();
    assert_eq!(lora, LoraSpec { rank: 8, alpha: 32.0, targets: LoraTarget::ALL.to_vec() });
    let some = job("[trainer.lora]\nrank = 8\nalpha = 16.0\ntargets = ['q_proj', 'v_proj']").unwrap();
    let lora = some.trainer.lora.clone().unwrap();
    assert_eq!((lora.scale(), lora.targets), (2.0, vec![LoraTarget::QProj, LoraTarget::VProj]));
    assert!(some.trainer.needs_first_weights() && !job("").unwrap().trainer.needs_first_weights());
}

#[test]
fn a_wrong_algorithm_names_line_key_and_what_is_expected() {
    for (text, wanted) in [
        ("algorithm = 'grppo'", &["line 5", "grppo", "dr_grpo"][..]),
        ("algorithm = 3", &["line 5", "an algorithm's name, or a table"]),
        ("[algorithm]\nclip = 0.2", &["line 6", "clip", "objective"]),
        ("[algorithm]\nobjective = { clip = { hihg = 0.3 } }", &["line 6", "hihg", "ratio_max"]),
        ("[algorithm]\ncorrection = { tis = { cap = 'two' } }", &["line 6", "two", "f32"]),
        ("[algorithm]\naggregation = { sequence_sum = {} }", &["line 6", "divisor"]),
        ("[trainer]\nclip_low = 0.2", &["line 6", "clip_low", "minibatches"]),
        ("[trainer]\nschedule = { shape = 'cosin' }", &["line 6", "cosin", "cosine"]),
        ("[trainer.lora]\nrank = 8\ntargets = ['q_porj']", &["line 7", "q_porj", "down_proj"]),
        ("[trainer.lora]\nalpha = 8", &["line 5", "rank"]),
        ("[timelines]\ncompare_level = 'token'", &["line 6", "token", "exact"]),
        ("[timelines]\nignore_tool = true", &["line 6", "ignore_tool", "compare_level"]),
        ("[trainer.lora]\nrank = 0", &["trainer.lora.rank", "1 to 512", "got 0"]),
        ("[trainer.lora]\nrank = 8\nalpha = -1.0", &["trainer.lora.alpha", "above 0", "got -1"]),
        ("[trainer.lora]\nrank = 8\ntargets = []", &["trainer.lora.targets", "at least one"]),
        ("[trainer.lora]\nrank = 8\ntargets = ['q_proj', 'q_proj']", &["trainer.lora.targets", "once", "q_proj"]),
    ] {
        let err = job(text).unwrap_err().to_string();
        assert!(wanted.iter().all(|w| err.contains(w)), "{text}\n{err}");
    }
    let err = job("[algorithm]\ncorrection = { tis = {} }").unwrap_err().to_string();
    assert!(err.contains("algorithm.correction") && err.contains("old_policy"), "{err}");
}

#[test]
fn the_node_chooses_the_learning_rate_that_nobody_typed() {
    let submission = |rest: &str| {
        let text = format!("name='a'\nmodel={{name='m'}}\ntasks='callers'\n{rest}");
        block_on(JobFile::parse(&text).unwrap().into_submission(Path::new("."))).unwrap()
    };
    assert!(submission("steps=1").chooses_learning_rate);
    let typed = submission("steps=1\ntrainer={learning_rate=1e-6}");
    assert!(!typed.chooses_learning_rate);
    assert!((typed.spec.trainer.learning_rate - 1e-6).abs() < 1e-12);
}

#[test]
fn only_what_a_job_with_adapters_leaves_open_gets_the_defaults_for_stale_batches() {
    use starling_protocol::job::ScheduleShape::{Constant, Cosine, Linear};
    let chosen = |rest: &str| {
        let text = format!("name='a'\nsteps=9\nmodel={{name='m'}}\ntasks='callers'\n{rest}");
        let spec = block_on(JobFile::parse(&text).unwrap().into_submission(Path::new("."))).unwrap().spec;
        let is_masked = spec.trainer.algorithm == AlgorithmSpec::for_adapters();
        assert!(is_masked || spec.trainer.algorithm == AlgorithmSpec::default());
        let alpha = spec.trainer.lora.as_ref().map_or(0.0, |lora| lora.alpha);
        (default_learning_rate(&spec, 886_912), alpha, spec.trainer.schedule.shape, is_masked)
    };
    for (rest, expected) in [
        ("", (2e-4, 0.0, Constant, false)),
        ("trainer.lora.rank=4", (1e-3, 32.0, Linear, true)),
        ("trainer.lora.rank=128", (1e-3, 128.0, Linear, true)),
        ("trainer.lora={rank=4,alpha=16}\nalgorithm='grpo'", (1e-3, 16.0, Linear, false)),
        ("trainer.lora.rank=4\ngroups_per_step=256", (1.4e-3, 32.0, Linear, true)),
        ("trainer={lora.rank=4,schedule.shape='cosine'}\ngroups_per_step=24", (1.2e-3, 32.0, Cosine, true)),
        ("trainer={lora.rank=4,schedule.shape='constant'}\ngroups_per_step=256", (1e-3, 32.0, Constant, true)),
    ] {
        assert_eq!(chosen(rest), expected, "{rest}");
    }
}

/// The path and the value of each key below `value`.
fn leaves(path: &str, value: &serde_json::Value) -> Vec<String> {
    match value {
        serde_json::Value::Null => Vec::new(),
        serde_json::Value::Object(keys) => {
            keys.iter().flat_map(|(key, it)| leaves(&format!("{path}.{key}"), it)).collect()
        }
        _ => vec![format!("{}={value}", &path[1..])],
    }
}

#[test]
fn naming_the_default_of_any_key_gives_the_same_job() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("t.jsonl"), r#"{"id":"a","prompt":"1+1=","completion":"2"}"#).unwrap();
    let resolved = |assignments: &[String]| {
        let text = serde_json::to_string(&changes_of(assignments).unwrap()).unwrap();
        let mut submission = block_on(JobFile::parse(&text).unwrap().into_submission(dir.path())).unwrap();
        if submission.chooses_learning_rate {
            submission.spec.trainer.learning_rate = default_learning_rate(&submission.spec, 135_000_000);
        }
        (submission.spec, submission.warm_start.map(|stage| stage.spec))
    };
    let tasks = "tasks=[{name='t',train='t.jsonl',heldout='t.jsonl'}]";
    let mut kinds = vec![
        vec![tasks],
        vec![tasks, "evaluate.at_end=true"],
        vec![tasks, "trainer.lora.rank=4"],
        vec![tasks, "trainer.lora.rank=64", "groups_per_step=256", "strangers=checked"],
        vec![tasks, "trainer.lora.rank=4", "transcripts=t.jsonl"],
        vec![tasks, "trainer.lora.rank=4", "teacher={model={name='big'}}"],
        vec!["trainer.lora.rank=4", "transcripts=t.jsonl"],
    ];
    let presets = Preset::ALL.map(|preset| format!("algorithm.preset={}", serde_json::json!(preset)));
    kinds.extend(presets.iter().map(|preset| vec![tasks, "trainer.lora.rank=4", preset]));
    for kind in kinds {
        let file: Vec<String> =
            ["name=a", "steps=9", "model.name=m"].iter().chain(&kind).map(|&it| it.into()).collect();
        let default = resolved(&file);
        let mut keys = resuming::keys_of(&default.0);
        keys["model"].take();
        // A preset stands for all parts, and a job without tasks takes no algorithm.
        keys["algorithm"]["preset"].take();
        if default.0.supervised {
            keys["algorithm"].take();
        }
        // A job that asks for one time of evaluation gets only that one.
        if default.0.evaluate.at_start && default.0.evaluate.at_end {
            keys["evaluate"]["at_start"].take();
            keys["evaluate"]["at_end"].take();
        }
        let assignments = leaves("", &keys);
        assert!(assignments.len() > 30, "{assignments:?}");
        for assignment in assignments.into_iter().filter(|it| !it.starts_with("trainer.former_versions")) {
            let named = [&file[..], std::slice::from_ref(&assignment)].concat();
            assert_eq!(resolved(&named), default, "{kind:?} with {assignment}");
        }
    }
}

#[test]
fn a_setting_changes_only_itself() {
    let default = job("trainer.lora.rank=4").unwrap().trainer;
    let with = |key: &str| job(&format!("trainer.lora.rank=4\n{key}")).unwrap().trainer;
    assert_eq!(with("trainer.learning_rate=3e-3"), TrainerSpec { learning_rate: 3e-3, ..default.clone() });
    let schedule = with("trainer.schedule.final_fraction=0.5").schedule;
    assert_eq!(schedule, Schedule { final_fraction: 0.5, ..default.schedule });
    assert_eq!(
        with("algorithm.entropy_bonus=0.5").algorithm,
        AlgorithmSpec { entropy_bonus: 0.5, ..default.algorithm }
    );
    let clip = with("algorithm={preset='dapo',objective.clip.low=0.1}").algorithm.objective;
    assert_eq!(clip, Objective::Clip { low: 0.1, high: 0.28, ratio_max: None });
    let error = job("algorithm.objective.clip.ratio_max=inf").unwrap_err();
    assert!(format!("{error:#}").contains("ratio_max"), "{error:#}");
}

#[test]
fn warm_starts_and_distillation_keep_an_alpha_of_the_rank() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("t.jsonl"), r#"{"id":"a","prompt":"1+1=","completion":"2"}"#).unwrap();
    let submission = |rest: &str| {
        let text = format!("name='a'\nsteps=9\nmodel={{name='m'}}\ntrainer.lora.rank=4\n{rest}");
        block_on(JobFile::parse(&text).unwrap().into_submission(dir.path())).unwrap()
    };
    let tasks = "tasks=[{name='t',train='t.jsonl'}]";
    let warmed = submission(&format!("{tasks}\ntranscripts='t.jsonl'"));
    let others =
        [submission("transcripts='t.jsonl'"), submission(&format!("{tasks}\nteacher={{model={{name='big'}}}}"))];
    let specs = [&warmed.spec, &warmed.warm_start.as_ref().unwrap().spec, &others[0].spec, &others[1].spec];
    assert_eq!(specs.map(|spec| spec.trainer.lora.as_ref().map(|lora| lora.alpha)), [32.0, 4.0, 4.0, 4.0].map(Some));
    assert!(specs[1..].iter().all(|spec| spec.trainer.schedule == Schedule::default()));
}

#[test]
fn a_target_for_the_size_of_updates_must_be_positive_and_finite() {
    for target in ["0.0", "-0.005", "inf", "nan"] {
        let error = job(&format!("[trainer]\nupdate_kl_target = {target}")).unwrap_err().to_string();
        assert!(error.contains("trainer.update_kl_target") && error.contains("a finite number above 0"), "{error}");
    }
}

#[test]
fn a_job_says_where_its_model_has_to_come_from() {
    let submission = |model: &str| {
        let text = format!("name='a'\nsteps=1\nmodel={{name='m'{model}}}\ntasks='callers'");
        block_on(JobFile::parse(&text)?.into_submission(Path::new(".")))
    };
    for (model, from) in [
        ("", None),
        (",from='mesh'", Some(ModelOrigin::Mesh)),
        (",version='best'", Some(ModelOrigin::Mesh)),
        (",from='embedded'", Some(ModelOrigin::Embedded)),
    ] {
        let got = submission(model).unwrap();
        assert_eq!(got.model.from, from, "{model}");
    }
    for (model, wanted) in [(",from='hub'", "expected `mesh` or `embedded`"), (",path='.',from='mesh'", "model.from")] {
        let error = submission(model).unwrap_err().to_string();
        assert!(error.contains(wanted), "{model}: {error}");
    }
}

#[test]
fn an_evaluation_has_episodes_unless_none_are_typed() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("t.jsonl"), "{\"id\":\"a\"}\n").unwrap();
    let evaluation = |evaluate: &str| {
        let text = format!(
            "name='a'\nsteps=1\nmodel={{name='m'}}\nevaluate={{{evaluate}}}\n[[tasks]]\nname='t'\ntrain='t.jsonl'\nheldout='t.jsonl'"
        );
        let got = block_on(JobFile::parse(&text)?.into_submission(dir.path()))?.spec.evaluate;
        anyhow::Ok((got.samples, got.greedy))
    };
    for (typed, wanted) in [
        ("at_end=true", (EVALUATED, 0)),
        ("every=1,samples=7", (7, 0)),
        ("at_start=true,greedy=5", (0, 5)),
        ("at_start=true,greedy=5,samples=7", (7, 5)),
        ("", (EVALUATED, 0)),
        ("at_start=false", (EVALUATED, 0)),
        ("at_start=false,at_end=false", (0, 0)),
    ] {
        assert_eq!(evaluation(typed).unwrap(), wanted, "{typed}");
    }
    assert!(evaluation("at_end=true,samples=0").unwrap_err().to_string().contains("evaluate.samples"));
}

#[test]
fn only_a_lora_job_with_volunteers_and_an_importance_ratio_allows_a_staleness_of_four_by_default() {
    let staleness = |keys: &[&str]| job(&keys.join("\n")).unwrap().staleness_max;
    let (lora, checked) = ("trainer.lora.rank=4", "strangers='checked'");
    assert_eq!([staleness(&[lora, checked]), staleness(&[lora, "strangers='trusted'"])], [4, 1]);
    assert_eq!([staleness(&[lora]), staleness(&[checked])], [1; 2]);
    assert_eq!(staleness(&[lora, checked, "staleness_max=0"]), 0);
    for preset in ["rloo", "ppo", "gspo"] {
        let algorithm = format!("algorithm='{preset}'");
        assert_eq!([staleness(&[&algorithm]), staleness(&[lora, checked, &algorithm])], [0, 0], "{preset}");
        assert_eq!(staleness(&[&algorithm, "staleness_max=2"]), 2);
    }
}

#[test]
fn a_job_on_rated_calls_has_its_own_defaults_and_refuses_what_cannot_work() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("t.jsonl"), "{\"id\":\"a\"}\n").unwrap();
    let read = |keys: &str| {
        let file = JobFile::parse(&format!("model={{name='m'}}\ntasks='feedback'\n{keys}"))?;
        anyhow::Ok(block_on(file.into_submission(dir.path()))?.spec)
    };
    let spec = read("serve='shop'\nevaluate={heldout='t.jsonl'}\ntrainer={lora={rank=4}}").unwrap();
    assert_eq!((spec.steps, spec.staleness_max, spec.trainer.schedule), (5000, 8, Schedule::default()));
    assert_eq!(
        (spec.evaluate.at_start, spec.evaluate.every, spec.evaluate.greedy, spec.evaluate.samples),
        (true, 5, 256, 0)
    );
    for (keys, field) in [
        ("", "serve"),
        ("serve='m'", "serve.as"),
        ("serve={as='shop', margin=-1}", "serve.margin"),
        ("serve='shop'\nfeedback={keep='soon'}", "feedback.keep"),
        ("serve='shop'\nfeedback={keep='10s'}", "feedback.settle"),
        ("serve='shop'\nstrangers='trusted'", "strangers"),
        ("serve='shop'\nevaluate={every=5}", "evaluate"),
    ] {
        let refusal = format!("{:#}", read(keys).unwrap_err());
        assert!(refusal.contains(field), "{keys}: {refusal}");
    }
}
