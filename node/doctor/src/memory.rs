//! Whether models and their trainers fit into the memory that this process may use.

use super::models::Model;
use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::units::show_bytes;
use starling_compute::memory::Shortage;
use starling_daemon::config::device::{self, Opened};
use starling_engine::memory::MemoryPlan;
use starling_engine::{ComputeDevice, Device};
use starling_machine::Memory;
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::Role;
use sysinfo::{MemoryRefreshKind, System};

/// Swapped memory of the node from which on its threads wait for the disk again and again.
const SWAPPED_MAX: u64 = 64 << 20;
pub(super) const NEVER_TRAINS: &str = "this node votes and runs inference, but does not train such a job";

#[derive(Debug)]
struct Facts {
    memory: Memory,
    /// Memory of the machine, of which this process may be allowed a part only.
    machine_bytes: u64,
    /// Models of the running node whose job it cannot train.
    too_large: Vec<String>,
    /// Why the running node does not serve each of some models.
    unserved: Vec<String>,
    /// Bytes of the running node that lie on the disk.
    swapped_bytes: u64,
}

impl Facts {
    fn of_machine() -> Self {
        let mut system = System::new();
        system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
        let (memory, machine_bytes) = (starling_machine::memory(), system.total_memory());
        Self { memory, machine_bytes, too_large: Vec::new(), unserved: Vec::new(), swapped_bytes: 0 }
    }

    /// The clause that follows the free bytes if the process has a limit.
    fn limit(&self) -> String {
        if self.memory.total_bytes >= self.machine_bytes {
            return String::new();
        }
        let (allowed, all) = (show_bytes(self.memory.total_bytes), show_bytes(self.machine_bytes));
        format!(", as its container or service allows {allowed} of the machine's {all}")
    }
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let facts = Facts::of_machine();
    if let Some(node) = &target.node {
        let hosted = node.core.hosting().list().into_iter().filter(|hosted| hosted.cannot_train.is_some());
        let too_large = hosted.map(|hosted| hosted.model.to_string()).collect();
        let known = node.core.models().list().into_iter().map(|known| known.model);
        let unserved = known.filter_map(|model| Some(format!("{model}: {}", node.core.hosting().why_unfit(&model)?)));
        return judge(&Facts {
            too_large,
            unserved: unserved.collect(),
            swapped_bytes: starling_machine::system::swapped_bytes(),
            ..facts
        });
    }
    let mut outcomes = judge(&facts);
    let is_built_in = target.settings.roles.contains(&Role::Server) && !super::engine::is_vllm(target);
    if is_built_in && !super::device::may_use_gpu(&target.settings) {
        outcomes.extend(cpu().iter().flat_map(|cpu| of_models(target, cpu)));
    }
    outcomes
}

/// The processor, without a measurement of its speed.
fn cpu() -> Option<Opened> {
    let device = ComputeDevice::from(Device::Cpu);
    let probe = starling_engine::device::probe(&device).ok()?;
    Some(Opened { device, trainer_free_bytes: probe.memory_free_bytes, probe })
}

/// What a node on this device would say of each model. Only an opened GPU tells how it takes memory, so the device's
/// check calls this where there may be one.
pub(super) fn of_models(target: &Target, opened: &Opened) -> Vec<Outcome> {
    let limit = if opened.device.tensors().is_cpu() { Facts::of_machine().limit() } else { String::new() };
    let own = target
        .models()
        .iter()
        .filter(|model| !super::torch::is_wanted(target, model) && !super::llama_cpp::serves(target, model));
    own.flat_map(|model| of_model(target, model, opened, &limit)).collect()
}

/// Whether the processor could train all weights of a model.
pub(super) fn trains_all_weights(target: &Target, model: &Model) -> bool {
    let Some(cpu) = cpu() else { return false };
    let compute = device::compute(&target.settings, &cpu);
    let trainer = compute.trainer.with(&target.trainer(model).cloned().unwrap_or_default());
    let fits = |plan: MemoryPlan<'_>| plan.check_training(&trainer, cpu.trainer_free_bytes).is_ok();
    trainer.lora.is_none() && compute.plan(model.size(), fits).unwrap_or(false)
}

fn of_model(target: &Target, model: &Model, opened: &Opened, limit: &str) -> Vec<Outcome> {
    let (name, free_bytes) = (&model.name, opened.trainer_free_bytes);
    let short = |doing: &str, shortage: &Shortage, effect: &str| {
        let remedy =
            format!("Stop other programs, raise the limit, or use a larger machine. Otherwise {}.", shortage.help());
        Outcome::Fault(Finding::new(
            Fault::MemoryShort,
            format!("{doing} {}{limit}", shortage.numbers()),
            effect,
            remedy,
        ))
    };
    let compute = device::compute(&target.settings, opened);
    let planned = compute.plan(model.size(), |plan| {
        let serves = match plan.check_serving(free_bytes) {
            Ok(()) => Outcome::Fine(format!("serving {name} takes at least {}", plan.least_serving())),
            Err(shortage) => return vec![short(&format!("serving {name}"), &shortage, "this node cannot serve it")],
        };
        let (doing, spec) = match target.trainer(model) {
            Some(spec) => (format!("training {name} as the job does"), spec.clone()),
            None => (format!("training {name}"), TrainerSpec::default()),
        };
        let trainer = compute.trainer.with(&spec);
        let trains = match plan.check_training(&trainer, free_bytes) {
            Ok(()) => Outcome::Fine(format!(
                "{doing} takes at least {}; samples of up to {} tokens fit",
                plan.least_training(&trainer),
                plan.longest_sample(&trainer, free_bytes)
            )),
            Err(shortage) => short(&doing, &shortage, NEVER_TRAINS),
        };
        vec![serves, trains]
    });
    let unknown = || Outcome::NotMeasured(format!("the engine does not know the architecture of {name}"));
    planned.unwrap_or_else(|_| vec![unknown()])
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let (Memory { total_bytes, free_bytes }, limit) = (facts.memory, facts.limit());
    for why in &facts.unserved {
        let remedy = "Start this node with more free memory, or serve the model on another server.";
        outcomes.push(Outcome::Fault(Finding::new(
            Fault::MemoryShort,
            why,
            "other servers must answer for it",
            remedy,
        )));
    }
    for model in &facts.too_large {
        let what = format!("training {model} does not fit: {} are free{limit}", show_bytes(free_bytes));
        let remedy =
            "Train adapters (`[trainer.lora]`), lower --cache-memory, stop other programs, or raise the limit.";
        outcomes.push(Outcome::Fault(Finding::new(Fault::MemoryShort, what, NEVER_TRAINS, remedy)));
    }
    if facts.swapped_bytes > SWAPPED_MAX {
        let what = format!("{} of this node's memory are swapped to the disk", show_bytes(facts.swapped_bytes));
        let effect = "heartbeats come late, and leaders are replaced unnecessarily";
        let remedy = "Stop other programs, or reduce the node's memory use: --cache-memory, --slots.";
        outcomes.push(Outcome::Fault(Finding::new(Fault::MemorySwapped, what, effect, remedy)));
    }
    if outcomes.is_empty() {
        outcomes.push(Outcome::Fine(format!(
            "{} of {} are free{limit}",
            show_bytes(free_bytes),
            show_bytes(total_bytes)
        )));
    }
    outcomes
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;
    use crate::job::JobTrainer;
    use starling_protocol::lora::{LoraSpec, LoraTarget};
    use std::sync::Arc;

    fn facts() -> Facts {
        let memory = Memory { total_bytes: 4 << 30, free_bytes: 3 << 30 };
        Facts { memory, machine_bytes: 64 << 30, too_large: Vec::new(), unserved: Vec::new(), swapped_bytes: 0 }
    }

    #[test]
    fn a_model_that_no_machine_holds_is_named_before_it_is_read() {
        let model = tempfile::tempdir().unwrap();
        let config = r#"{"model_type": "llama", "vocab_size": 128256, "hidden_size": 16384, "intermediate_size": 53248,
            "num_hidden_layers": 126, "num_attention_heads": 128, "num_key_value_heads": 8, "max_position_embeddings": 8192,
            "rms_norm_eps": 1e-5, "rope_theta": 500000.0, "tie_word_embeddings": false}"#;
        std::fs::write(model.path().join("config.json"), config).unwrap();
        let (_folder, target, refused) =
            target(&["--device", "cpu", "--model", &format!("huge={}", model.path().display())]);
        assert_eq!(refused, []);
        let found = look(&target);
        assert_eq!(ids(&found), ["memory-short"], "{found:?}");
        assert!(format!("{found:?}").contains("serving huge takes "), "{found:?}");
        assert!(format!("{found:?}").contains("this node cannot serve it"), "{found:?}");
        assert!(target.models()[0].len_bytes > 1 << 40);
    }

    #[test]
    fn serving_and_training_are_judged_apart_and_a_job_counts_with_its_own_trainer() {
        let model = tempfile::tempdir().unwrap();
        let config = r#"{"model_type": "qwen3", "vocab_size": 151936, "hidden_size": 2560, "intermediate_size": 9728,
            "num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128,
            "max_position_embeddings": 40960, "rms_norm_eps": 1e-6, "rope_theta": 1e6, "tie_word_embeddings": true,
            "torch_dtype": "bfloat16"}"#;
        std::fs::write(model.path().join("config.json"), config).unwrap();
        let (_folder, target, _) = target(&["--threads", "2", "--model", &format!("m={}", model.path().display())]);
        let found = |target: &Target, gib: u64| {
            let mut cpu = cpu().unwrap();
            (cpu.probe.memory_free_bytes, cpu.trainer_free_bytes) = (gib << 30, gib << 30);
            let outcomes = of_models(target, &cpu);
            (ids(&outcomes).len(), format!("{outcomes:?}"))
        };
        let (faults, text) = found(&target, 6);
        assert!(faults == 1 && text.contains("cannot serve it") && text.contains("--weight-format q8_0"), "{text}");
        let (faults, text) = found(&target, 12);
        assert!(faults == 1 && text.contains("(weights 7.5 GiB") && text.contains("trainer.lora.rank"), "{text}");
        assert_eq!(found(&target, 128).0, 0);
        let lora = LoraSpec { rank: 16, alpha: 32.0, targets: LoraTarget::ALL.into() };
        let trainer = TrainerSpec { lora: Some(lora), ..TrainerSpec::default() };
        let job = JobTrainer { model: "m".parse().unwrap(), path: None, quantize: None, trainer, teacher: None };
        let (faults, text) = found(&Target { job: Some(Arc::new(job)), ..target }, 12);
        assert!(faults == 0 && text.contains("as the job does takes at least"), "{text}");
        // The engine widens f16 to f32, and the store does not.
        std::fs::write(model.path().join("config.json"), config.replace("bfloat16", "float16")).unwrap();
        let (_folder, half, _) = self::target(&["--model", &format!("m={}", model.path().display())]);
        assert!(found(&half, 128).1.contains("(weights 15.0 GiB"), "{}", found(&half, 128).1);
        assert_eq!(half.models()[0].len_bytes >> 30, 7);
    }

    #[test]
    fn a_container_s_limit_is_told_beside_the_machine_s_memory() {
        assert_eq!(ids(&judge(&facts())), [""; 0]);
        let short = judge(&Facts { too_large: vec!["smol".into()], ..facts() });
        assert_eq!(ids(&short), ["memory-short"]);
        assert!(format!("{short:?}").contains("allows 4.0 GiB of the machine's 64.0 GiB"), "{short:?}");
        assert_eq!(ids(&judge(&Facts { unserved: vec!["m: it takes more".into()], ..facts() })), ["memory-short"]);
        assert_eq!(ids(&judge(&Facts { swapped_bytes: 1 << 30, ..facts() })), ["memory-swapped"]);
    }
}
