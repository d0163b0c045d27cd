//! The disk with the node's folder: its room, the time of a synced write, and whether it is another machine's.

use super::models::Model;
use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::units::show_bytes;
use starling_core::maintenance::MaintenanceConfig;
use starling_protocol::job::{TrainerSpec, WeightDtype};
use starling_storage::blobs::{delete_blobs, put_blob};
use starling_storage::{Durability, RocksOptions, RocksStore, Store, StoreError};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

/// Bytes of a synced write: a small part of a step.
const PROBE_LEN_BYTES: usize = 64 << 10;
/// Writes of which the fastest counts.
const TRIES: u8 = 3;
/// No further write is tried after so long.
const TRIES_WITHIN: Duration = Duration::from_secs(1);
/// Votes and log entries are synced before they are answered, and a heartbeat leaves less than 190 ms for all of it.
const SYNC_MAX: Duration = Duration::from_millis(100);
/// Bytes a parameter of an optimizer state, without master weights: two moments in f32.
const MOMENT_BYTES: u64 = 8;
/// The newest optimizer state, and the one that it replaces.
const OPTIMIZER_STATES: u64 = 2;
/// Room for a store without a model: its log and its files.
const STORE_LEN_BYTES: u64 = 128 << 20;
/// Room that rollouts take besides weights.
const ROLLOUTS_LEN_BYTES: u64 = 64 << 20;

/// File systems that are another machine's.
const REMOTE: [&str; 12] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "smbfs",
    "ceph",
    "lustre",
    "afs",
    "fuse.sshfs",
    "fuse.glusterfs",
    "fuse.ceph",
    "fuse.s3fs",
];

#[derive(Debug, Default)]
struct Facts {
    folder: String,
    /// Bytes that the store would still take, or why it takes none.
    room: Option<Result<u64, WriteError>>,
    /// Room for models of `--model`, or for the next version of those that the node has.
    needed_bytes: u64,
    sync: Option<Duration>,
    kind: Option<String>,
}

/// Blocks.
pub(super) fn look(target: &Target) -> Vec<Outcome> {
    judge(&read(target))
}

fn read(target: &Target) -> Facts {
    let folder = target.data.path();
    let kind = starling_machine::system::file_system(folder);
    let facts = Facts { folder: folder.display().to_string(), kind, ..Facts::default() };
    let (tried, needed_bytes) = match &target.node {
        Some(node) => {
            let models = node.core.models().list().into_iter().map(|known| node.core.model_status(&known.model));
            let weights = models.filter_map(|status| status.weights).map(|weights| weights.len_bytes).max();
            (try_out(node.core.store()), weights.unwrap_or_default())
        }
        None => (try_new(folder, target), needed_before(target)),
    };
    match tried {
        Ok((room, sync)) => Facts { room: room.map(Ok), needed_bytes, sync: Some(sync), ..facts },
        Err(why) => Facts { room: Some(Err(why)), needed_bytes, ..facts },
    }
}

/// Bytes that new models will take: their files once, and what training all weights adds where the memory allows that.
fn needed_before(target: &Target) -> u64 {
    let needed = |model: &Model| {
        let trained = match super::engine::is_vllm(target) {
            true => super::engine::trained_parameters(target, model),
            false => {
                let config = model.config.as_ref().filter(|_| super::memory::trains_all_weights(target, model));
                config.map_or(0, |config| config.parameter_count())
            }
        };
        let dtype = target.trainer(model).map_or(TrainerSpec::default().dtype, |trainer| trainer.dtype);
        model.len_bytes + trained * trained_bytes(dtype)
    };
    STORE_LEN_BYTES + target.models().iter().map(needed).sum::<u64>()
}

/// Bytes a parameter of the versions that are kept, and of the optimizer's states.
fn trained_bytes(dtype: WeightDtype) -> u64 {
    let (published, masters) = match dtype {
        WeightDtype::F32 => (4, 0),
        WeightDtype::Bf16 => (2, 4),
    };
    (MaintenanceConfig::default().versions_kept + 1) * published + OPTIMIZER_STATES * (MOMENT_BYTES + masters)
}

/// A store of its own in the folder, as the node's may be in use or broken.
fn try_new(folder: &Path, target: &Target) -> Result<(Option<u64>, Duration), WriteError> {
    let beside = tempfile::Builder::new().prefix(".doctor-").tempdir_in(folder)?;
    let sync = fastest(|bytes| {
        let mut file = File::create(beside.path().join("probe"))?;
        file.write_all(bytes)?;
        file.sync_data()
    })?;
    // Making a store takes dozens of synced writes: on a slow disk, more time than the doctor has.
    if sync > SYNC_MAX {
        return Ok((None, sync));
    }
    let leaves_a_tenth = target.ticket.as_ref().is_some_and(|ticket| ticket.invite.is_none());
    let options =
        RocksOptions { quota_bytes: target.settings.store_quota_bytes, leaves_a_tenth, ..RocksOptions::default() };
    let store = RocksStore::open(beside.path().join("store"), &options)?;
    try_out(&store)
}

/// Room of the store, and the time of a synced write.
fn try_out(store: &dyn Store) -> Result<(Option<u64>, Duration), WriteError> {
    // A file of weights is written once, so there is more room for it than for values in the database.
    let room = match store.check_room(u64::MAX) {
        Err(StoreError::NoRoom { room_bytes, .. }) => Some(room_bytes),
        unlimited => unlimited.map(|()| None)?,
    };
    let mut written = Vec::new();
    let sync = fastest(|bytes| put_blob(store, bytes, Durability::Synced).map(|hash| written.push(hash)));
    delete_blobs(store, written)?;
    Ok((room, sync?))
}

/// The time of the fastest of some writes, each of other bytes.
fn fastest<E>(mut write: impl FnMut(&[u8]) -> Result<(), E>) -> Result<Duration, E> {
    let (first, mut least) = (Instant::now(), Duration::MAX);
    for i in (0..TRIES).take_while(|i| *i == 0 || first.elapsed() < TRIES_WITHIN) {
        let (bytes, begun) = (vec![i; PROBE_LEN_BYTES], Instant::now());
        write(&bytes)?;
        least = least.min(begun.elapsed());
    }
    Ok(least)
}

/// Why nothing can be stored.
#[derive(Debug)]
enum WriteError {
    Full(String),
    Failed(String),
}

impl From<std::io::Error> for WriteError {
    fn from(error: std::io::Error) -> Self {
        if is_full(&error) { Self::Full(error.to_string()) } else { Self::Failed(error.to_string()) }
    }
}

impl From<StoreError> for WriteError {
    fn from(error: StoreError) -> Self {
        let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
        let message = format!("{error}{}", cause.unwrap_or_default());
        match &error {
            StoreError::DiskFull { .. } | StoreError::QuotaReached { .. } => Self::Full(message),
            StoreError::Io { source, .. } if is_full(source) => Self::Full(message),
            _ => Self::Failed(message),
        }
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let folder = &facts.folder;
    let other_folder = "Choose a --data directory on another disk.";
    match &facts.room {
        Some(Err(WriteError::Full(why))) => {
            outcomes.push(Outcome::Fault(full(folder, why, facts)));
        }
        Some(Err(WriteError::Failed(why))) => outcomes.push(Outcome::Fault(Finding::new(
            Fault::DiskFails,
            format!("nothing can be stored in {folder}: {why}"),
            "the node cannot run",
            "Give this user write permission there, or choose another --data directory.",
        ))),
        Some(Ok(room)) if *room < facts.needed_bytes.max(ROLLOUTS_LEN_BYTES) => {
            let has = format!("the store has capacity for {}", show_bytes(*room));
            outcomes.push(Outcome::Fault(full(folder, &has, facts)));
        }
        Some(Ok(room)) => outcomes.push(Outcome::Fine(format!("capacity for {}", show_bytes(*room)))),
        None => {}
    }
    match facts.sync {
        Some(took) if took > SYNC_MAX => outcomes.push(Outcome::Fault(Finding::new(
            Fault::DiskSlow,
            format!("a synced write to {folder} takes {} ms", took.as_millis()),
            "each vote, step and end of an episode waits for one or more",
            other_folder,
        ))),
        Some(took) => outcomes.push(Outcome::Fine(format!("a synced write takes {:.1} ms", took.as_secs_f64() * 1e3))),
        None => {}
    }
    if let Some(kind) = facts.kind.as_ref().filter(|kind| REMOTE.contains(&kind.as_str())) {
        outcomes.push(Outcome::Fault(Finding::new(
            Fault::DiskRemote,
            format!("{folder} is on a network file system ({kind})"),
            "a network outage stops the store, and some network file systems lose acknowledged writes",
            other_folder,
        )));
    }
    outcomes
}

fn full(folder: &str, has: &str, facts: &Facts) -> Finding {
    let needed = show_bytes(facts.needed_bytes.max(ROLLOUTS_LEN_BYTES));
    Finding::new(
        Fault::DiskFull,
        format!("{folder} is too small: {has}, and {needed} are needed"),
        "a full node takes no rollouts or weights, and leads no training",
        "Free disk space, raise --store-quota, or choose a --data directory on a larger disk.",
    )
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;

    #[test]
    fn a_folder_here_has_room_and_is_left_as_it_was() {
        let (folder, target, _) = target(&[]);
        let found = look(&target);
        assert!(found.len() >= 2, "{found:?}");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
        let (_folder, small, _) = super::super::target::tests::target(&["--store-quota", "256MiB"]);
        let text = format!("{:?}", look(&small));
        assert!(text.contains("capacity for") || text.contains("disk-full"), "{text}");
    }

    #[test]
    fn a_model_counts_once_in_its_own_precision_unless_all_its_weights_can_be_trained() {
        let needed = |hidden_size: u64| {
            let model = tempfile::tempdir().unwrap();
            let config = serde_json::json!({
                "model_type": "llama", "vocab_size": 64, "hidden_size": hidden_size, "intermediate_size": hidden_size,
                "num_hidden_layers": 16, "num_attention_heads": 4, "max_position_embeddings": 64, "rms_norm_eps": 1e-5,
                "rope_theta": 1e4, "tie_word_embeddings": true, "dtype": "bfloat16",
            });
            std::fs::write(model.path().join("config.json"), config.to_string()).unwrap();
            let (_folder, target, _) = target(&["--model", &format!("m={}", model.path().display())]);
            (needed_before(&target) - STORE_LEN_BYTES) / target.models()[0].config.as_ref().unwrap().parameter_count()
        };
        assert_eq!([needed(1 << 16), needed(64)], [2, 2 + 5 * 4 + 2 * 8]);
    }

    #[test]
    fn each_fault_of_a_disk_is_told_apart() {
        let facts = |room| Facts { folder: "/data".into(), room: Some(room), ..Facts::default() };
        assert_eq!(ids(&judge(&facts(Ok(1 << 30)))), [""; 0]);
        assert_eq!(ids(&judge(&facts(Ok(1 << 20)))), ["disk-full"]);
        assert_eq!(ids(&judge(&Facts { needed_bytes: 2 << 30, ..facts(Ok(1 << 30)) })), ["disk-full"]);
        assert_eq!(
            ids(&judge(&facts(Err(WriteError::Full("No space left on device (os error 28)".into()))))),
            ["disk-full"]
        );
        assert_eq!(
            ids(&judge(&facts(Err(WriteError::Failed("Permission denied (os error 13)".into()))))),
            ["disk-fails"]
        );
        assert_eq!(ids(&judge(&Facts { sync: Some(Duration::from_millis(400)), ..facts(Ok(1 << 30)) })), ["disk-slow"]);
        assert_eq!(ids(&judge(&Facts { kind: Some("nfs4".into()), ..facts(Ok(1 << 30)) })), ["disk-remote"]);
    }
}
