//! `job.toml` files for tests.

use crate::repository;
use anyhow::Context;
use std::fmt::Write;
use std::path::{Path, PathBuf};

/// A small job on the embedded model, without evaluation.
#[derive(Clone, Debug)]
pub struct Job {
    /// A name for people; also the file's name.
    pub name: String,
    pub steps: u64,
    /// Groups in a step.
    pub groups_per_step: u32,
    /// Episodes in a group.
    pub group_size: u32,
    /// Seconds without a sign of life after which an episode is leased to another client.
    pub lease_ttl_s: u64,
    /// The optimizer's moments are stored with every n-th step.
    pub optimizer_state_every: u64,
    /// Seed of tasks and sampling.
    pub seed: u64,
    /// Folders under `tasks/`.
    pub sets: Vec<&'static str>,
    /// Whether it starts from what the mesh's model serves, instead of the embedded weights.
    pub from_mesh: bool,
    pub lora_rank: Option<u32>,
}

impl Job {
    /// A job of `steps` steps, each with one group of two on sums.
    #[must_use]
    pub fn tiny(name: &str, steps: u64) -> Self {
        Self {
            name: name.into(),
            steps,
            groups_per_step: 1,
            group_size: 2,
            lease_ttl_s: 60,
            optimizer_state_every: 1,
            seed: 1,
            sets: vec!["sums"],
            from_mesh: false,
            lora_rank: None,
        }
    }

    /// The file's text.
    #[must_use]
    pub fn toml(&self) -> String {
        let Self { name, steps, groups_per_step, group_size, lease_ttl_s, optimizer_state_every, seed, sets, .. } =
            self;
        let mut text = format!(
            "name = {name:?}\nseed = {seed}\nsteps = {steps}\ngroups_per_step = {groups_per_step}\n\
             group_size = {group_size}\nlease_ttl_s = {lease_ttl_s}\n\
             optimizer_state_every = {optimizer_state_every}\n\n[model]\nname = {model:?}\n{from}\n\
             [sampling]\nmax_tokens = 24\n\n[trainer]\nlearning_rate = 1e-5\n",
            model = crate::MODEL,
            from = if self.from_mesh { "from = 'mesh'\n" } else { "" },
        );
        text.extend(self.lora_rank.map(|rank| format!("lora = {{ rank = {rank} }}\n")));
        for set in sets {
            let train = repository().join("tasks").join(set).join("train.jsonl");
            // Writing to a text cannot fail.
            let _ = write!(text, "\n[[tasks]]\nname = {set:?}\ntrain = {:?}\n", train.display().to_string());
        }
        text
    }

    /// Writes the file into `folder`.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write(&self, folder: &Path) -> anyhow::Result<PathBuf> {
        let path = folder.join(format!("{}.toml", self.name));
        std::fs::write(&path, self.toml()).with_context(|| path.display().to_string())?;
        Ok(path)
    }
}
