//! A node keeps its roles until `--role` names others, so that a client never comes back as a voting server by accident.

use anyhow::Context;
use starling_api::data_dir::DataDir;
use starling_protocol::record::Role;
use std::path::Path;

const FILE: &str = "roles.json";

/// The roles of `--role`, or else those of the last run on `data`. A new node is a server.
pub(crate) fn choose(named: &[String], data: &Path) -> anyhow::Result<Vec<Role>> {
    if !named.is_empty() {
        return named.iter().map(|role| role.parse()).collect::<Result<_, _>>().context("--role");
    }
    let path = data.join(FILE);
    let unreadable = || format!("--role: expected this option, because {} cannot be read", path.display());
    match std::fs::read(&path) {
        // Other checks explain what is wrong with a directory that cannot be entered.
        Err(_) if !path.exists() => Ok(vec![Role::Server]),
        read => serde_json::from_slice(&read.with_context(unreadable)?).with_context(unreadable),
    }
}

pub(crate) fn remember(roles: &[Role], data: &DataDir) -> anyhow::Result<()> {
    data.write_json(FILE, &roles)
}
