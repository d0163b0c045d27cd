//! The other models of an episode: their names, and their own episodes if they learn.

use crate::backend::{ClaimError, ClaimRequest};
use crate::episode::Episode;
use crate::gateway::{BeginError, Gateway};
use starling_protocol::ModelName;
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::role::RoleSpec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The model behind a role.
#[derive(Clone, Debug)]
pub(crate) enum RoleTarget {
    /// A model that learns: it has an episode of its own, which ends with the episode that it takes part in.
    Learner(Arc<Episode>),
    /// A model that answers and does not learn.
    Frozen(ModelName),
    /// A service outside the mesh.
    Service { name: String, model: String },
}

impl RoleTarget {
    fn model(&self) -> &str {
        match self {
            Self::Learner(episode) => episode.assignment.model.as_str(),
            Self::Frozen(model) => model.as_str(),
            Self::Service { model, .. } => model,
        }
    }
}

/// The models behind an episode's roles, without its own model.
#[derive(Debug, Default)]
pub(crate) struct RoleBindings(BTreeMap<String, RoleTarget>);

impl RoleBindings {
    /// The model behind `name`: that of a role if there is one, else a model of this name, preferably one that learns.
    pub(crate) fn named(&self, name: &str) -> Option<&RoleTarget> {
        let of_model = || {
            let targets = self.0.values().filter(|target| target.model() == name);
            targets.min_by_key(|target| !matches!(target, RoleTarget::Learner(_)))
        };
        self.0.get(name).or_else(of_model)
    }

    pub(crate) fn models(&self) -> impl Iterator<Item = &str> {
        self.0.values().map(RoleTarget::model)
    }

    pub(crate) fn has_services(&self) -> bool {
        self.0.values().any(|target| matches!(target, RoleTarget::Service { .. }))
    }

    /// Roles that learn, with their episodes.
    pub(crate) fn learners(&self) -> impl Iterator<Item = (&str, &Arc<Episode>)> {
        self.0.iter().filter_map(|(role, target)| match target {
            RoleTarget::Learner(episode) => Some((role.as_str(), episode)),
            RoleTarget::Frozen(_) | RoleTarget::Service { .. } => None,
        })
    }
}

impl Gateway {
    /// Claims an episode for each role that learns. In an evaluation no model learns.
    pub(crate) async fn bind_roles(&self, assignment: &Assignment, agent: &str) -> Result<RoleBindings, BeginError> {
        let mut roles = RoleBindings::default();
        for (role, spec) in &assignment.roles {
            let target = match spec {
                RoleSpec::Own => continue,
                RoleSpec::Learns(model) if assignment.purpose == Purpose::Train => {
                    self.learner(model, assignment, agent).await
                }
                RoleSpec::Learns(model) | RoleSpec::Frozen(model) => Ok(RoleTarget::Frozen(model.clone())),
                RoleSpec::Service { name, model } if self.0.backend.has_service(name) => {
                    Ok(RoleTarget::Service { name: name.clone(), model: model.clone() })
                }
                RoleSpec::Service { name, .. } => {
                    Err(ClaimError::Wait(format!("this node is not configured with a service {name:?}: --service"))
                        .into())
                }
            };
            match target {
                Ok(target) => drop(roles.0.insert(role.clone(), target)),
                Err(e) => {
                    self.release_roles(&roles, "another model of the episode is not to be had").await;
                    return Err(match e {
                        BeginError::Claim(e) => ClaimError::Wait(format!("role {role:?}: {e}")).into(),
                        e @ BeginError::Format(_) => e,
                    });
                }
            }
        }
        Ok(roles)
    }

    async fn learner(&self, model: &ModelName, leads: &Assignment, agent: &str) -> Result<RoleTarget, BeginError> {
        let backend = &self.0.backend;
        let wanted = ClaimRequest { model: Some(model.clone()), job: None, brings_task: true };
        let assignment = backend.claim(wanted).await?;
        let format = match backend.chat_format(model).await {
            Ok(format) => format,
            Err(e) => {
                backend.abort(&assignment, format!("chat format: {e}")).await;
                return Err(e.into());
            }
        };
        let episode = Episode::new(assignment, agent.to_owned(), format, backend.now(), self.0.config.episode_limits);
        Ok(RoleTarget::Learner(Arc::new(episode.part_of(leads.episode))))
    }

    /// Gives back the episodes of the roles that learn.
    pub(crate) async fn release_roles(&self, roles: &RoleBindings, cause: &str) {
        for (_, episode) in roles.learners() {
            self.0.backend.abort(&episode.assignment, cause.to_owned()).await;
        }
    }
}
