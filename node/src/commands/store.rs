//! `starling store`: the contents of a node's store, a check of it, and the deletion of values that nothing needs.

use anyhow::Context;
use serde_json::{Value, json};
use starling_api::client::AdminClient;
use starling_api::data_dir::DataDir;
use starling_api::print;
use starling_api::progress::Progress;
use starling_api::routes;
use starling_api::units::{show_bytes, show_length};
use starling_bootstrap::identity::Ed25519Verifier;
use starling_core::consensus::{self, stored_member_count, stored_states};
use starling_core::maintenance::{Collected, Collector, CollectorView, MaintenanceConfig, SPACE_FREED_WITHIN};
use starling_daemon::config::retention::Retention;
use starling_protocol::ModelName;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use starling_protocol::words::count;
use starling_storage::blobs::has_blob;
use starling_storage::salvage::salvage;
use starling_storage::schema::FORMAT_VERSION;
use starling_storage::stat::stat as look;
use starling_storage::{RocksOptions, RocksStore, SharedStore, Store, StoreError, quarantine, unreclaimed};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// `store stat`: from the running node if there is one, else from its folder.
///
/// # Errors
/// When there is no store, or it cannot be read.
pub async fn stat(data: &DataDir, json: bool) -> anyhow::Result<()> {
    let asked = match AdminClient::of(data) {
        Ok(client) => client.fetch(routes::STORE).await.ok(),
        Err(_nobody_runs) => None,
    };
    let s = match asked {
        Some(s) => s,
        None => look(&RocksStore::open_read_only(data.store())?).context("cannot count what is in the store")?,
    };
    print(json, &s, || {
        let room = s.headroom_bytes.map(|bytes| format!(" ({} left)", show_bytes(bytes))).unwrap_or_default();
        let mut out = format!("size         {}{room}\n", show_bytes(s.size_bytes));
        out.push_str(&format!("chunks       {} ({})\n", s.blobs, show_bytes(s.blob_bytes)));
        for (job, c) in &s.jobs {
            out.push_str(&format!("rollouts     {} of job {job}, {} not trained on\n", c.rollouts, c.unconsumed));
        }
        out.push_str(&format!("acknowledged {}\nquarantined  {}", s.acknowledged, s.quarantined));
        out
    })
}

/// `store fsck`: salvages a damaged log, reads and checks everything, sets aside what is corrupt. Exit code 1 when
/// something is missing or broken that this store alone cannot mend.
///
/// # Errors
/// When the store cannot be opened, with the database's own words, such as a missing table.
pub fn fsck(data: &DataDir, json: bool) -> anyhow::Result<ExitCode> {
    let (store, salvaged) = match open(data) {
        Err(error) if matches!(error.downcast_ref(), Some(StoreError::DamagedLog { .. })) => {
            let salvaged = salvage(&data.store()).context("cannot salvage the store")?;
            (open(data)?, salvaged)
        }
        opened => (opened?, None),
    };
    let states = stored_states(&store).context("cannot read the models' states")?;
    let (mut expected, mut not_stored) = (Vec::new(), Vec::new());
    for (model, state) in &states {
        let members = stored_member_count(&store, model).context("cannot read the models' states")?;
        for (name, manifest) in needed(model, state) {
            if is_left_to_others(&*store, members, &manifest) {
                not_stored.push(name);
            } else {
                expected.push((name, manifest));
            }
        }
    }
    let report = starling_storage::fsck(&*store, &expected).context("cannot check the store")?;
    store.flush()?;
    let findings: Vec<Value> = report
        .findings
        .iter()
        .map(|f| {
            json!({
                "family": f.family.name(), "key": f.key, "fault": f.fault.to_string(),
                "quarantined": f.quarantined, "mended": f.mended,
            })
        })
        .collect();
    let v = json!({
        "blobs": report.blobs.0, "blob_bytes": report.blobs.1,
        "rollouts": report.rollouts.0, "rollout_bytes": report.rollouts.1,
        "findings": findings, "not_stored": not_stored, "broken": report.is_broken(), "salvaged": salvaged,
    });
    print(json, &v, || {
        let mut out = format!(
            "read {} ({}) and {} ({})\n",
            count(report.blobs.0, "chunk"),
            show_bytes(report.blobs.1),
            count(report.rollouts.0, "rollout"),
            show_bytes(report.rollouts.1)
        );
        if let Some(lost) = &salvaged {
            out.push_str(&format!("{:<18} {lost}\n", "salvaged"));
            for (model, state) in &states {
                out.push_str(&format!("{:<18} {model} up to version {}\n", "recovered", state.version));
            }
        }
        for f in &report.findings {
            let done = match (f.quarantined, f.mended) {
                (true, _) => "quarantined",
                (false, true) => "mended",
                (false, false) => "missing or broken",
            };
            out.push_str(&format!("{done:<18} {}/{}: {}\n", f.family, f.key, f.fault));
        }
        for name in &not_stored {
            out.push_str(&format!("{:<18} {name}\n", "no replica here"));
        }
        out.push_str(match (report.findings.is_empty(), report.is_broken()) {
            (_, false) if salvaged.is_some() => "start the node: it goes on as a new member, with a new store id",
            (true, _) => "everything is as it was written",
            (false, false) => "all repaired",
            (false, true) => "missing data is fetched from other replicas when the node runs",
        });
        out
    })?;
    Ok(if report.is_broken() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// `store upgrade`: rewrites what a former release stored in today's form.
///
/// # Errors
/// When the store cannot be opened, read or written. What was rewritten stays so, and the next try goes on.
pub fn upgrade(data: &DataDir, json: bool) -> anyhow::Result<()> {
    let store = open(data)?;
    let mut progress = Progress::default();
    let say = |done, of| progress.say_part("rewriting values", done, of);
    let rewritten = consensus::upgrade(&store, &Ed25519Verifier, consensus::UPGRADE_ROWS, say)
        .context("cannot upgrade the store")?;
    drop(progress);
    store.flush()?;
    print(json, &json!({ "rewritten": rewritten, "format": FORMAT_VERSION }), || match rewritten {
        0 => format!("the store has format {FORMAT_VERSION} already"),
        _ => format!("{} rewritten: the store has format {FORMAT_VERSION}", count(rewritten as u64, "value")),
    })
}

/// `store gc`: deletes values that nothing needs, now instead of little by little.
///
/// # Errors
/// When the store cannot be opened or written.
pub fn gc(data: &DataDir, retention: Retention, orphans: bool, json: bool) -> anyhow::Result<()> {
    let store = open(data)?;
    let before = store.size_bytes()?;
    let states = stored_states(&store).context("cannot read the models' states")?;
    let models = states.into_iter().map(|(m, s)| (m, Arc::new(s))).collect();
    let known = CollectorView {
        models,
        superseded: Vec::new(),
        in_use: Vec::new(),
        complete: orphans,
        now: starling_api::wall_clock(),
    };
    let config = MaintenanceConfig { orphans_kept: Duration::ZERO, ..retention.maintenance(data.path(), None) };
    let mut collector = Collector::default();
    let mut sum = Collected::default();
    while !sum.wrapped {
        let done = collector.step(&*store, &known, &config, false).context("cannot delete")?;
        sum.rollouts += done.rollouts;
        sum.blobs += done.blobs;
        sum.blob_bytes += done.blob_bytes;
        sum.wrapped = done.wrapped;
    }
    let set_aside = quarantine::quarantined(&*store)?.len();
    quarantine::empty(&*store)?;
    store.reclaim().context("cannot free the disk space")?;
    unreclaimed::set(&*store, 0)?;
    let after = store.size_bytes()?;
    let v = json!({
        "rollouts": sum.rollouts, "blobs": sum.blobs, "blob_bytes": sum.blob_bytes, "quarantined": set_aside,
        "size_before_bytes": before, "size_bytes": after,
    });
    print(json, &v, || {
        format!(
            "deleted {}, {} ({}) and {}\nsize {}, was {}",
            count(sum.rollouts, "rollout"),
            count(sum.blobs, "chunk"),
            show_bytes(sum.blob_bytes),
            count(set_aside, "quarantined value"),
            show_bytes(after),
            show_bytes(before)
        )
    })
}

/// What a command that deletes a run or a model says about the disk.
pub(crate) fn when_space_returns() -> String {
    let within = show_length(SPACE_FREED_WITHIN);
    format!("running nodes free its disk space within {within}; on a stopped node, `starling store gc` does")
}

/// Opens a stopped node's store for writing; never creates one.
fn open(data: &DataDir) -> anyhow::Result<SharedStore> {
    if !data.store().join("CURRENT").exists() {
        return Err(StoreError::Missing { path: data.store() }.into());
    }
    match RocksStore::open(data.store(), &RocksOptions::default()) {
        Ok(store) => Ok(Arc::new(store)),
        Err(e @ StoreError::Locked { .. }) => Err(anyhow::Error::new(e)
            .context("stop the node first (`starling store stat` asks a running one for its numbers)")),
        Err(e) => Err(anyhow::Error::new(e).context("cannot open the store")),
    }
}

/// Whether this node has no chunk of `manifest` and need not have one: only two of a group's members must hold a replica.
fn is_left_to_others(store: &dyn Store, members: usize, manifest: &Manifest) -> bool {
    let is_absent = |part: &Manifest| {
        !part.chunks.is_empty() && part.chunks.iter().all(|chunk| matches!(has_blob(store, *chunk), Ok(false)))
    };
    members > 2 && is_absent(manifest.list().as_ref().unwrap_or(manifest))
}

/// Every manifest that a model uses, with a name for people.
fn needed(model: &ModelName, s: &ModelState) -> Vec<(String, Manifest)> {
    let mut all = Vec::new();
    let mut add = |what: String, m: &Manifest| all.push((format!("{what} of {model}"), m.clone()));
    match s.made_by_adapters() {
        None => s.weights.iter().for_each(|m| add(format!("weights of version {}", s.version), m)),
        Some(made) => {
            add(format!("adapters of version {}", s.version), &made.patch);
            add("weights under the adapters".into(), &made.base);
        }
    }
    s.optimizer_state.iter().for_each(|(v, m)| add(format!("optimizer state of version {v}"), m));
    s.files.iter().for_each(|(name, m)| add(format!("file {name}"), m));
    for job in s.jobs.iter().filter(|j| j.end.is_none()) {
        for t in &job.spec.tasks {
            let sets = std::iter::once(&t.train).chain(&t.heldout);
            sets.for_each(|m| add(format!("a task set of job {}", job.spec.name), m));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_fixtures::noise;
    use starling_protocol::{JobId, Timestamp};
    use starling_storage::blobs::{get_blob, put_blob, put_manifest_bytes};
    use starling_storage::{Batch, Durability, Family, MemoryStore, history, rollouts};

    fn data() -> (tempfile::TempDir, DataDir) {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(dir.path())).unwrap();
        (dir, data)
    }
    fn code(code: ExitCode) -> String {
        format!("{code:?}")
    }

    #[test]
    fn a_running_nodes_store_is_refused_with_what_to_do_and_a_missing_one_is_not_made() {
        let (_dir, data) = data();
        let err = format!("{:#}", fsck(&data, true).unwrap_err());
        assert!(err.starts_with("there is no store at"), "{err}");
        assert!(!data.store().exists());
        let _running = RocksStore::open(data.store(), &RocksOptions::default()).unwrap();
        for err in [fsck(&data, true).unwrap_err(), gc(&data, Retention::default(), false, true).unwrap_err()] {
            let err = format!("{err:#}");
            assert!(err.starts_with("stop the node first") && err.contains("is open elsewhere"), "{err}");
        }
    }

    #[test]
    fn fsck_fails_once_for_a_corrupt_chunk_and_leaves_a_store_that_lacks_it() {
        let (_dir, data) = data();
        let bytes = noise(1, 10_000);
        let hash = {
            let store = RocksStore::open(data.store(), &RocksOptions::default()).unwrap();
            put_blob(&store, &bytes, Durability::Synced).unwrap()
        };
        assert_eq!(code(fsck(&data, true).unwrap()), code(ExitCode::SUCCESS));
        {
            let store = RocksStore::open(data.store(), &RocksOptions::default()).unwrap();
            let mut batch = Batch::new();
            batch.put(Family::Blobs, hash.0, b"bad".to_vec());
            store.write(batch, Durability::Synced).unwrap();
        }
        assert_eq!(code(fsck(&data, true).unwrap()), code(ExitCode::FAILURE));
        assert_eq!(code(fsck(&data, true).unwrap()), code(ExitCode::SUCCESS));
        gc(&data, Retention::default(), true, true).unwrap();
        let store = RocksStore::open(data.store(), &RocksOptions::default()).unwrap();
        assert_eq!(get_blob(&store, hash).unwrap(), None);
        assert_eq!(quarantine::quarantined(&store).unwrap(), []);
    }

    #[test]
    fn gc_keeps_the_newest_episodes_that_the_remembered_quota_has_room_for() {
        let (_dir, data) = data();
        let job = JobId([1; 16]);
        let ids = {
            let store = RocksStore::open(data.store(), &RocksOptions::default()).unwrap();
            [1, 2, 3].map(|at| {
                let id = rollouts::put_envelopes(&store, &[(&noise(at, 1024), job)], Durability::Synced).unwrap()[0];
                history::add(&store, &[history::Entry { at: Timestamp(at), job, id, len_bytes: 1024 }]).unwrap();
                id
            })
        };
        let held_after_gc = || {
            gc(&data, Retention::choose(None, None, data.path()).unwrap(), false, true).unwrap();
            let store = RocksStore::open(data.store(), &RocksOptions::default()).unwrap();
            ids.map(|id| rollouts::has_rollout(&store, id).unwrap())
        };
        assert_eq!(held_after_gc(), [true; 3]);
        Retention::choose(Some("2KiB"), None, data.path()).unwrap().remember(&data).unwrap();
        assert_eq!(held_after_gc(), [false, true, true]);
    }

    #[test]
    fn fsck_expects_a_replica_in_a_group_of_two_and_on_a_node_with_a_part_of_it() {
        let (holder, store) = (MemoryStore::new(), MemoryStore::new());
        let manifest = put_manifest_bytes(&holder, &noise(1, 2 << 20)).unwrap();
        assert!(is_left_to_others(&store, 3, &manifest));
        assert!(!is_left_to_others(&store, 2, &manifest));
        put_blob(&store, &get_blob(&holder, manifest.chunks[1]).unwrap().unwrap(), Durability::Synced).unwrap();
        assert!(!is_left_to_others(&store, 3, &manifest));
    }

    #[test]
    fn a_synced_log_that_was_cut_is_refused_with_the_command_that_salvages_it() {
        let (_dir, data) = data();
        {
            let store = RocksStore::open(data.store(), &RocksOptions::default()).unwrap();
            for i in 0..12 {
                put_blob(&store, &noise(i, 1 << 20), Durability::Synced).unwrap();
            }
        }
        let is_log = |p: &std::path::PathBuf| p.extension().is_some_and(|e| e == "log");
        let files = std::fs::read_dir(data.store()).unwrap().map(|e| e.unwrap().path());
        let mut logs: Vec<_> = files.filter(is_log).collect();
        logs.sort();
        assert!(logs.len() > 1, "{logs:?}");
        // The log is cut in the middle, as a disk leaves it that reported a sync it did not do.
        let file = std::fs::OpenOptions::new().write(true).open(&logs[0]).unwrap();
        file.set_len(file.metadata().unwrap().len() / 2).unwrap();
        let err = format!("{:#}", upgrade(&data, true).unwrap_err());
        assert!(err.contains(&format!("`starling store fsck --data \"{}\"`", data.path().display())), "{err}");
        assert_eq!(code(fsck(&data, true).unwrap()), code(ExitCode::SUCCESS));
        upgrade(&data, true).unwrap();
    }
}
