//! Whether models and their trainers fit into the memory that this process may use.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::units::show_bytes;
use starling_core::compute::{Compute, LocalCompute, TrainerOptions};
use starling_daemon::config::settings::RunSettings;
use starling_engine::{Device, InferenceOptions, LlamaConfig};
use starling_machine::Memory;
use starling_protocol::job::TrainerSpec;
use starling_protocol::record::{Fitness, Role};
use std::path::Path;
use sysinfo::{MemoryRefreshKind, System};

/// Swapped memory of the node from which on its threads wait for the disk again and again.
const SWAPPED_MAX: u64 = 64 << 20;
const NEVER_TRAINS: &str = "this node votes and may run inference, but never trains the model";

#[derive(Debug)]
struct Facts {
    memory: Memory,
    /// Memory of the machine, of which this process may be allowed a part only.
    machine_bytes: u64,
    /// Models that are too large here, each with the bytes that training takes if they are known.
    too_large: Vec<(String, Option<u64>)>,
    /// Bytes of the running node that lie on the disk.
    swapped_bytes: u64,
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let memory = starling_machine::memory();
    let mut system = System::new();
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    let (too_large, swapped_bytes) = match &target.node {
        Some(node) => {
            let hosted = node.core.hosting().list().into_iter().filter(|hosted| hosted.fitness == Fitness::TooSmall);
            (hosted.map(|hosted| (hosted.model.to_string(), None)).collect(), swapped())
        }
        None => (too_large(&target.settings, memory), 0),
    };
    judge(&Facts { memory, machine_bytes: system.total_memory(), too_large, swapped_bytes })
}

/// `VmSwap` of this process, proc_pid_status(5).
fn swapped() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmSwap:"));
    line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok()).map_or(0, |kib| kib << 10)
}

/// The faults of models that [`look`] lets pass, and that do not fit once an integrated GPU takes `gpu_bytes` of main
/// memory. Only an opened device can tell that, so the device's check calls this.
pub(super) fn on_integrated_gpu(
    settings: &RunSettings,
    free_bytes: u64,
    gpu_bytes: impl Fn(&LlamaConfig) -> u64,
) -> Vec<Outcome> {
    let faults = settings.bring.iter().filter_map(|(name, path)| {
        let on_cpu = training_bytes(settings, path).filter(|bytes| *bytes <= free_bytes)?;
        let needed_bytes = Some(on_cpu + gpu_bytes(&shape(path)?)).filter(|bytes| *bytes > free_bytes)?;
        let (needed, free) = (show_bytes(needed_bytes), show_bytes(free_bytes));
        let what = format!("training {name} on the integrated GPU takes {needed} of main memory, and {free} are free");
        let remedy = "Start with --device cpu, train adapters (`[trainer.lora]`), or stop other programs.";
        Some(Outcome::Fault(Finding::new(Fault::MemoryShort, what, NEVER_TRAINS, remedy)))
    });
    faults.collect()
}

/// The models of `--model` that this processor's memory does not hold in training.
fn too_large(settings: &RunSettings, memory: Memory) -> Vec<(String, Option<u64>)> {
    if !settings.roles.contains(&Role::Server) {
        return Vec::new();
    }
    let too_large = settings.bring.iter().filter_map(|(name, path)| {
        let needed_bytes = training_bytes(settings, path)?;
        (needed_bytes > memory.free_bytes).then(|| (name.to_string(), Some(needed_bytes)))
    });
    too_large.collect()
}

/// Bytes that training a model takes on the CPU.
fn training_bytes(settings: &RunSettings, model: &Path) -> Option<u64> {
    let compute = LocalCompute {
        device: Device::Cpu.into(),
        inference: InferenceOptions { threads: settings.threads, ..InferenceOptions::default() },
        trainer: TrainerOptions { threads: settings.threads, nice: 0, micro_batch_tokens: 8192 },
        cache_is_chosen: true,
        memory_free_bytes: None,
    };
    // The engine names what is wrong with a model when it reads it.
    Some(
        compute
            .training_memory(
                starling_core::compute::ModelSize { config: &config(model)?, weights_len_bytes: u64::MAX },
                &TrainerSpec::default(),
            )
            .ok()?
            .needed_bytes,
    )
}

/// `config.json` of a model's folder. That of a GGUF is not read ahead.
fn config(model: &Path) -> Option<Vec<u8>> {
    std::fs::read(model.join("config.json")).ok()
}

/// The shape of the model in a folder.
pub(super) fn shape(model: &Path) -> Option<LlamaConfig> {
    LlamaConfig::from_json(&config(model)?).ok()
}

/// Bytes of a model's weights as they are trained, in f32.
pub(super) fn weights_len_bytes(model: &Path) -> Option<u64> {
    shape(model).map(|config| 4 * config.parameter_count())
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let Memory { total_bytes, free_bytes } = facts.memory;
    let limit = if total_bytes < facts.machine_bytes {
        format!(
            ", as its container or service allows {} of the machine's {}",
            show_bytes(total_bytes),
            show_bytes(facts.machine_bytes)
        )
    } else {
        String::new()
    };
    for (model, needed) in &facts.too_large {
        let needs = needed.map(|bytes| format!(" takes {} and", show_bytes(bytes))).unwrap_or_default();
        let what = format!("training {model}{needs} does not fit: {} are free{limit}", show_bytes(free_bytes));
        let remedy = "Train adapters (`[trainer.lora]`), stop other programs, or raise the limit.";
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

    fn facts() -> Facts {
        let memory = Memory { total_bytes: 4 << 30, free_bytes: 3 << 30 };
        Facts { memory, machine_bytes: 64 << 30, too_large: Vec::new(), swapped_bytes: 0 }
    }

    #[test]
    fn a_model_that_no_machine_holds_is_named_before_it_is_read() {
        let model = tempfile::tempdir().unwrap();
        let config = r#"{"model_type": "llama", "vocab_size": 128256, "hidden_size": 16384, "intermediate_size": 53248,
            "num_hidden_layers": 126, "num_attention_heads": 128, "num_key_value_heads": 8, "max_position_embeddings": 8192,
            "rms_norm_eps": 1e-5, "rope_theta": 500000.0, "tie_word_embeddings": false}"#;
        std::fs::write(model.path().join("config.json"), config).unwrap();
        let (_folder, target, refused) = target(&["--model", &format!("huge={}", model.path().display())]);
        assert_eq!(refused, []);
        let found = look(&target);
        assert_eq!(ids(&found), ["memory-short"], "{found:?}");
        assert!(format!("{found:?}").contains("training huge takes "), "{found:?}");
        assert!(weights_len_bytes(model.path()).unwrap() > 1 << 40);

        let on_cpu = training_bytes(&target.settings, model.path()).unwrap();
        let integrated = |free_bytes| ids(&on_integrated_gpu(&target.settings, free_bytes, |_| 100)).len();
        // With less than the CPU needs, `look` has reported the model already.
        assert_eq!([on_cpu - 1, on_cpu, on_cpu + 99, on_cpu + 100].map(integrated), [0, 1, 1, 0]);
    }

    #[test]
    fn a_container_s_limit_is_told_beside_the_machine_s_memory() {
        assert_eq!(ids(&judge(&facts())), [""; 0]);
        let short = judge(&Facts { too_large: vec![("smol".into(), Some(6 << 30))], ..facts() });
        assert_eq!(ids(&short), ["memory-short"]);
        assert!(format!("{short:?}").contains("allows 4.0 GiB of the machine's 64.0 GiB"), "{short:?}");
        assert_eq!(ids(&judge(&Facts { swapped_bytes: 1 << 30, ..facts() })), ["memory-swapped"]);
    }
}
