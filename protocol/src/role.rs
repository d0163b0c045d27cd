//! Roles: the models that take part in an episode, by the names under which its agent calls them.
//!
//! The tokens of a role that learns are an episode of their own, of that model's job. All of these end together or not
//! at all: their rollouts are sealed together, and whoever holds one holds the others
//! ([`crate::rollout::Rollout::ended_with`]).

use crate::field::{JobError, need};
use crate::ids::ModelName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The model behind a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RoleSpec {
    /// The job's own model, which is `model` too.
    Own,
    /// Another model of the mesh, which learns from its part: it has a running job that takes callers' tasks.
    Learns(ModelName),
    /// A model of the mesh that answers and does not learn.
    Frozen(ModelName),
    /// An OpenAI-compatible service outside the mesh.
    Service {
        /// Name of the service in the client's settings.
        name: String,
        /// Name of the model at that service.
        model: String,
    },
}

/// The models of an episode by the name of their role.
pub type Roles = BTreeMap<String, RoleSpec>;

/// Most roles of a job.
const ROLES_MAX: usize = 16;
/// Longest name of a role; every turn repeats it, as the agent's name.
const ROLE_LEN_BYTES_MAX: usize = 64;

/// Checks the roles of a job that trains `own`.
pub(crate) fn validate(roles: &Roles, own: &ModelName) -> Result<(), JobError> {
    need(roles.len() <= ROLES_MAX, "roles", "at most 16", roles.len())?;
    let mut learning = Vec::new();
    for (name, role) in roles {
        let at = |field: &str| format!("roles.{name}{field}");
        need((1..=ROLE_LEN_BYTES_MAX).contains(&name.len()), &at(""), "a name of 1 to 64 bytes", name.len())?;
        match role {
            RoleSpec::Learns(model) => {
                // Several agents of one model are told apart by their keys, not by roles.
                let taken = model == own || learning.contains(&model);
                need(!taken, &at(".model"), "a model that no other role of the job trains", model)?;
                learning.push(model);
            }
            RoleSpec::Service { name: service, model } => {
                need(!service.is_empty(), &at(".service"), "a service's name", "none")?;
                need(!model.is_empty(), &at(".model"), "a model's name", "none")?;
            }
            RoleSpec::Own | RoleSpec::Frozen(_) => {}
        }
    }
    let own = roles.values().filter(|role| **role == RoleSpec::Own).count();
    need(own <= 1, "roles", "one name for the job's own model", own)
}
