//! PyTorch and the built-in trainer share a step, each in both roles.

use super::*;
use starling_compute::train::batch::BatchSize;
use starling_compute::train::shared::{self, GradientSum, PartReport, SharedWork, Work};
use starling_protocol::algorithm::{AlgorithmSpec, Objective};
use starling_protocol::formula::Lines;
use tokio::sync::{mpsc, oneshot};

/// A queue that has all of a trainer's work already.
fn work_of(planned: BatchSize, work: [Work; 2]) -> SharedWork {
    let (sender, queue) = mpsc::channel(work.len());
    for work in work {
        sender.try_send(work).unwrap();
    }
    SharedWork { planned, queue }
}

#[test]
fn either_trainer_adds_the_others_sum_to_the_lone_gradient_of_a_formula() {
    share_a_step_in_both_roles(llama());
}

mod acceptance {
    #[test]
    #[ignore = "needs SmolLM2: `make acceptance` runs it"]
    fn the_trainers_share_a_step_of_smollm2() {
        super::share_a_step_in_both_roles(super::read_model(std::env::var("STARLING_TEST_SMOLLM2").unwrap().as_ref()));
    }
}

fn share_a_step_in_both_roles((config_json, weights): (Vec<u8>, NamedFiles)) {
    let directory = tempfile::tempdir().unwrap();
    let Some(python) = crate::common::python(directory.path()) else { return };
    let sapo = Lines::from([
        ("tau", "where(advantage > 0, 1.0, 1.05)"),
        ("loss", "-sigmoid(tau * (exp(logp - old_logp) - 1)) * 4 / tau * advantage + 0.1 * entropy"),
    ]);
    let algorithm = AlgorithmSpec { objective: Objective::Formula(sapo.into()), ..AlgorithmSpec::default() };
    // Without momentum the first moment is the last gradient.
    let config = TrainerConfig { algorithm, betas: (0.0, 0.999), ..options(Some(all_linear()), WeightDtype::F32) };
    let builtin = || {
        let model = LlamaConfig::from_json(&config_json).unwrap();
        let weights = Weights::from_files(&model, &weights).unwrap();
        Trainer::new(model, &weights, TrainerConfig { activation_bytes: None, ..config.clone() }, Device::Cpu).unwrap()
    };
    let mut ours = builtin();
    let base = model_dir(&python, &config_json, &weights);
    let adapters = ours.published_adapters().unwrap().map(Into::into);
    let mut theirs = TorchTrainer::start(TorchStart { adapters, ..start(&python, &base, &config) }).unwrap();
    let mut lone = builtin();
    assert!((0..2).all(|seed| lone.supervised_step(&batch(seed)).unwrap().changed));

    for torch_leads in [false, true] {
        let adapters = lone.published_adapters().unwrap().unwrap();
        ours.follow(Some(&adapters)).unwrap();
        theirs.follow(Some(&adapters)).unwrap();
        let batch = sampled(&mut theirs, batch(2));
        let (planned, (own, part)) = (BatchSize::of(&batch), batch.split_at(3));
        lone.step(&batch).unwrap();

        let (done, report) = oneshot::channel();
        let mut work = work_of(planned, [Work::Part { samples: part.to_vec(), done }, Work::End(Box::default())]);
        let sum: GradientSum = match torch_leads {
            true => ours.contribute(&mut work, WeightDtype::Bf16).unwrap(),
            false => theirs.contribute(&mut work, WeightDtype::Bf16).unwrap(),
        };
        let (report, (added, _result)): (PartReport, _) = (report.blocking_recv().unwrap(), oneshot::channel());
        let mut work = work_of(planned, [Work::Sum { sum, added }, Work::End(Box::new(report))]);
        let state = if torch_leads {
            shared::lead(&mut theirs, &config, own, &mut work).unwrap();
            state_of(&mut theirs)
        } else {
            ours.lead(own, &mut work).unwrap();
            ours.optimizer_state().unwrap()
        };
        let error = relative_error(&values(&state, "m."), &values(&lone.optimizer_state().unwrap(), "m."), &[]);
        eprintln!("PyTorch leads: {torch_leads}, error {error:.1e}");
        assert!(error < 5e-3, "PyTorch leads: {torch_leads}, error {error}");
    }
}
