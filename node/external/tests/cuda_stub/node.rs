//! The `starling` program itself, with both engines on one card.

use super::*;
use crate::vllm::embedded;
use serde_json::Value;

/// The card holds only one of the engines, so a step succeeds only if they take turns.
#[test]
#[ignore = "needs the CUDA stub: `make acceptance` runs it"]
fn bench_gpu_trains_in_turns_and_the_doctor_then_prints_the_trainers_limit() {
    let card = Card::new("qwen3-0.6b", 8, 89);
    let model = card.directory.path();
    for name in ["tokenizer.json", "tokenizer_config.json", "chat_template.jinja"] {
        std::fs::write(model.join(name), embedded(name)).unwrap();
    }
    let starling = |words: &str| {
        let mut command = Command::new(crate::common::starling());
        command.env("LD_LIBRARY_PATH", stub().join("lib")).env("CUDA_STUB_MIB", "8192").current_dir(model);
        command.arg("--data").arg(stub()).args(words.split(' ')).arg("--engine-python").arg(card.python.program());
        let output = command.stderr(std::process::Stdio::inherit()).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        eprintln!("{text}");
        (output.status.success(), text)
    };
    let job = "name = 'j'\nsteps = 1\ntasks = 'callers'\nmodel = { name = 'm', path = '.' }\ntrainer.lora.rank = 16";
    std::fs::write(model.join("job.toml"), job).unwrap();
    let doctor = || starling("doctor job.toml --verbose --json --role server").1;
    drop(std::fs::remove_dir_all(stub().join("engine/home/sample-limits")));
    assert!(doctor().contains("that is an estimate"));

    assert!(starling("bench gpu --model . --runs 1 --report report.json").0);
    let report: Value = serde_json::from_slice(&std::fs::read(model.join("report.json")).unwrap()).unwrap();
    assert_eq!(report["warnings"], serde_json::json!([]));
    let turns = card.events().into_iter().filter(|event| matches!(event, Event::Offloaded { .. })).count();
    assert!(turns >= 6, "each engine leaves the GPU at the trainer's start and in two steps, got {turns}");
    let text = doctor();
    assert!(text.contains("in turns") && text.contains("as the trainer has measured here"));
}
