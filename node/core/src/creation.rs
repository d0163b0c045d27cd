//! The creation of models. A node that is not a server has one create the model for it.

use crate::NodeCore;
use crate::node::CreateModelError;
use crate::questions::QuestionError;
use crate::runtime::spawn;
use starling_protocol::control::ModelFiles;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::Role;
use starling_protocol::resume::ModelSeed;
use starling_protocol::wire::ModelsCall;
use starling_protocol::{ModelName, NodeId};
use starling_transport::CallError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The server has this long, and the time in which the files cross two links of 1 Mbit/s.
const CREATED_WITHIN: Duration = Duration::from_secs(60);
const BYTES_PER_S_MIN: u64 = 62_500;
/// The announcement of a new model reaches the node that asked for it within this time.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(10);
/// A server refuses a node that has just joined until it has that node's record with its invitation.
const INVITATION_KNOWN_WITHIN: Duration = Duration::from_secs(10);

impl NodeCore {
    /// Creates a model from `weights`, which are in this node's store.
    ///
    /// # Errors
    /// [`CreateModelError`]
    pub async fn create_model(
        self: &Arc<Self>,
        model: &ModelName,
        weights: Manifest,
        files: BTreeMap<String, Vec<u8>>,
    ) -> Result<(), CreateModelError> {
        let mut manifests = ModelFiles::new();
        for (name, bytes) in files {
            manifests.insert(name, self.blobs().put(bytes).await?);
        }
        self.create_from(ModelSeed { model: model.clone(), weights, files: manifests, copy_of: None, fork: None }).await
    }

    /// Creates a model whose files are in this node's store, or on the servers of the model that it copies.
    ///
    /// # Errors
    /// [`CreateModelError`]
    pub async fn create_from(self: &Arc<Self>, seed: ModelSeed) -> Result<(), CreateModelError> {
        self.check_new_model(&seed.model).await?;
        let server = self.creating_server(seed.copy_of.as_ref())?;
        if server == self.node() {
            return Box::pin(self.create_here(seed, None)).await;
        }
        let model = seed.model.clone();
        let manifests = with_training_state(&seed);
        let _kept = self.blobs().keep(&manifests, None);
        let len_bytes: u64 = manifests.iter().map(|manifest| manifest.len_bytes).sum();
        let limit = CREATED_WITHIN + Duration::from_secs(len_bytes / BYTES_PER_S_MIN);
        let (call, asked) = (ModelsCall::Create(Box::new(seed)), Instant::now());
        let reply = loop {
            match self.question_within(server, &call, limit).await {
                Err(QuestionError::Call(CallError::Failed { .. })) if asked.elapsed() < INVITATION_KNOWN_WITHIN => {
                    sleep(Duration::from_millis(250)).await;
                }
                reply => break reply,
            }
        };
        if let Some(why) = reply.map_or_else(|error| Some(error.to_string()), |reply| reply.refusal) {
            return Err(CreateModelError::AtServer { server, why });
        }
        let created = Instant::now();
        while self.models().get(&model).is_none() && created.elapsed() < ANNOUNCED_WITHIN {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// The server that creates models for this node. For a copy, one that has the original is preferred.
    ///
    /// # Errors
    /// [`CreateModelError::NoServer`]
    pub fn creating_server(&self, copy_of: Option<&ModelName>) -> Result<NodeId, CreateModelError> {
        if self.has(Role::Server) {
            return Ok(self.node());
        }
        let sources = copy_of.map(|model| self.models().sources_of(model)).unwrap_or_default();
        let mut servers = self.membership().live_servers();
        servers.retain(|server| self.invited().has(*server));
        let cost = |server: &NodeId| (!self.transport().is_connected(*server), !sources.contains(server));
        servers.into_iter().min_by_key(cost).ok_or(CreateModelError::NoServer)
    }

    /// Serves [`ModelsCall::Create`], to its end even if the caller goes away.
    pub(crate) async fn on_create(self: &Arc<Self>, from: NodeId, seed: ModelSeed) -> Result<(), String> {
        if !self.has(Role::Server) {
            return Err("it is not a server".into());
        }
        let core = self.clone();
        let created = spawn(async move {
            core.check_new_model(&seed.model).await?;
            Box::pin(core.create_here(seed, Some(from))).await
        });
        created.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    async fn create_here(self: &Arc<Self>, mut seed: ModelSeed, asker: Option<NodeId>) -> Result<(), CreateModelError> {
        let mut sources = seed.copy_of.as_ref().map(|model| self.models().sources_of(model)).unwrap_or_default();
        sources.extend(asker);
        let _kept = self.blobs().keep(&with_training_state(&seed), None);
        for manifest in seed.manifests().filter(|_| !sources.is_empty()).cloned().collect::<Vec<_>>() {
            self.blobs().hold(&manifest, &sources).await?;
        }
        if let Some(fork) = &mut seed.fork {
            // The copy can serve and train without these, and a resume warns that they are missing.
            for part in [&mut fork.optimizer_state, &mut fork.reference] {
                if let Some(manifest) = part
                    && let Err(error) = self.blobs().hold(manifest, &sources).await
                {
                    tracing::warn!(model = %seed.model, %error, "the copy lacks a part of its training state");
                    *part = None;
                }
            }
        }
        self.place_on_second(&seed.model, seed.weights.hash, with_training_state(&seed)).await?;
        self.found_model(seed, asker.unwrap_or(self.node())).await
    }
}

fn with_training_state(seed: &ModelSeed) -> Vec<Manifest> {
    let state = seed.fork.iter().flat_map(|fork| fork.optimizer_state.iter().chain(&fork.reference));
    seed.manifests().chain(state).cloned().collect()
}
