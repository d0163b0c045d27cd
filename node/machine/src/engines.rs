//! The running engine processes of this node, which its GPU watch must tell from other programs.

use crate::child::{GuardedChild, ProcessTree};
use crate::processes::ProcessTable;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::Command;

struct Engines {
    running: BTreeMap<u32, ProcessTree>,
    are_allowed: bool,
}

static ENGINES: Mutex<Engines> = Mutex::new(Engines { running: BTreeMap::new(), are_allowed: true });

/// Keeps an engine's process on the list until it is dropped.
#[derive(Debug)]
pub(crate) struct Registration(u32);

impl Drop for Registration {
    fn drop(&mut self) {
        ENGINES.lock().running.remove(&self.0);
    }
}

pub(crate) fn spawn(command: &mut Command) -> io::Result<(GuardedChild, Registration)> {
    let mut engines = ENGINES.lock();
    if !engines.are_allowed {
        return Err(io::Error::other("this node is paused"));
    }
    let (child, _pipes) = GuardedChild::spawn(command)?;
    engines.running.insert(child.id(), child.tree().clone());
    let registration = Registration(child.id());
    Ok((child, registration))
}

/// While engines are not allowed, the running ones are killed and new ones fail to start. That cancels a start, which
/// takes minutes and has retries of its own.
pub fn set_allowed(are_allowed: bool) {
    let mut engines = ENGINES.lock();
    engines.are_allowed = are_allowed;
    if !are_allowed {
        engines.running.values().for_each(ProcessTree::kill);
    }
}

/// The id of each engine's first process.
#[must_use]
pub fn running() -> Vec<u32> {
    ENGINES.lock().running.keys().copied().collect()
}

/// The ids of these processes and of all that they have started.
#[must_use]
pub fn with_descendants(roots: &[u32]) -> BTreeSet<u32> {
    let table = ProcessTable::default();
    roots.iter().flat_map(|root| table.tree(*root)).collect()
}
