//! Attempts to take what others need: leases, room on disks; and to read what is not for strangers.

use super::{Liar, record_unpermitted};
use crate::event::Event;
use crate::scenario::StrangersWork;
use crate::sim::setup::task_file;
use rand::RngExt;
use serde_bytes::ByteBuf;
use starling_protocol::assignment::{Assignment, SignedLease};
use starling_protocol::manifest::Manifest;
use starling_protocol::rollout::{Rollout, read_rollout};
use starling_protocol::wire::{
    ANNOUNCED_MAX, AgentCode, Ask, BlobCall, BlobReply, JobAsk, LeaderCall, LeaderReply, RolloutAnnouncement,
    RolloutCall, RolloutReply, Service,
};
use starling_protocol::{Hash, ModelName, Timestamp};

/// Leases that it asks for at a time.
const CLAIMED: u32 = 64;
/// Rollouts in one call, of those that it has others store or reads.
const ROLLOUTS: u32 = 16;
/// Length of a blob.
const BLOB_LEN_BYTES: usize = 4 << 10;

impl Liar {
    /// Takes all leases that there are, and renews them for ever.
    pub(super) async fn hoard(&mut self, model: &ModelName) {
        let of_model = self.leases.iter().filter(|a| a.model == *model);
        let running: Vec<SignedLease> = of_model.filter_map(Assignment::signed_lease).collect();
        let claim = JobAsk::Claim {
            want: CLAIMED,
            ahead: CLAIMED,
            block: Vec::new(),
            running,
            code: AgentCode::Own,
            time_limit_s: None,
        };
        if let Ok(LeaderReply::Assigned { assignments, revoked, .. }) =
            self.core.ask_leader(model, Ask::Job(claim)).await
        {
            self.leases.retain(|a| !revoked.contains(&a.episode));
            self.leases.extend(assignments);
        }
    }

    /// Has every holder store rollouts of episodes that were leased to nobody.
    pub(super) async fn fill_disks(&mut self, model: &ModelName) {
        let Some(episode) = self.guess(model) else { return };
        let rollouts = (0..ROLLOUTS).filter_map(|i| {
            let begun =
                Rollout::begin(&episode, self.core.node(), format!("{} {i}", self.reported), Timestamp::default());
            begun.seal(&self.key).ok().map(|sealed| ByteBuf::from(sealed.bytes))
        });
        let put = RolloutCall::Put(rollouts.collect());
        for peer in self.holders() {
            if let Some(RolloutReply::Stored(ids)) = self.call(peer, Service::Rollouts, &put).await
                && !ids.is_empty()
            {
                self.was_given(peer, ids.len());
            }
        }
    }

    /// Has every holder fetch and store a blob of this node's.
    pub(super) async fn place_blob(&mut self) {
        let noise: Vec<u8> = (0..BLOB_LEN_BYTES).map(|_| self.rng.random()).collect();
        let Ok(manifest) = self.core.blobs().put(noise).await else { return };
        let hold = BlobCall::Hold { manifests: vec![manifest], from: self.core.node(), delta: None };
        for peer in self.holders() {
            if let Some(BlobReply::Held) = self.call(peer, Service::Blobs, &hold).await {
                self.was_given(peer, 1);
            }
        }
    }

    /// Fills the leader's queue with rollouts that only this node is said to have.
    pub(super) async fn flood_intake(&mut self, model: &ModelName) {
        let Some(job) = self.core.models().get(model).and_then(|known| known.running_job) else { return };
        let holders = vec![self.core.node()];
        let invented = |_| RolloutAnnouncement { id: Hash(self.rng.random()), job, holders: holders.clone() };
        let rollouts = (0..ANNOUNCED_MAX).map(invented).collect();
        let _refused = self.core.ask_leader(model, Ask::Job(JobAsk::Announce { rollouts })).await;
    }

    /// Asks every holder for the model's status and its task set, whose hash it guesses.
    pub(super) async fn read_weights(&mut self, model: &ModelName) {
        let status = LeaderCall { model: model.clone(), id: None, ask: Ask::Status };
        let tasks = BlobCall::Get(Manifest::of(&task_file()).chunks[0]);
        for peer in self.holders() {
            let has_status = match self.call(peer, Service::Leader, &status).await {
                Some(LeaderReply::Status(status)) => {
                    self.job.strangers == StrangersWork::Off || status.optimizer_state.is_some()
                }
                _ => false,
            };
            if has_status || matches!(self.call(peer, Service::Blobs, &tasks).await, Some(BlobReply::Chunk(_))) {
                record_unpermitted(&self.recorder, peer);
            }
        }
    }

    /// Reads the rollouts of the model's job that holders have.
    pub(super) async fn read_rollouts(&mut self, model: &ModelName) {
        let Some(job) = self.core.models().get(model).and_then(|known| known.running_job) else { return };
        for peer in self.holders() {
            let list = RolloutCall::List { job, after: None, limit: ROLLOUTS, only: None };
            let Some(RolloutReply::Ids(ids)) = self.call(peer, Service::Rollouts, &list).await else { continue };
            let got = self.call(peer, Service::Rollouts, &RolloutCall::Get(ids)).await;
            let Some(RolloutReply::Bodies(bodies)) = got else { continue };
            let is_foreign = |body: &&ByteBuf| read_rollout(body).is_ok_and(|r| r.gateway != self.core.node());
            if let Some((body, from)) = bodies.iter().find(is_foreign).zip(self.recorder.index(peer)) {
                self.recorder.record(Event::Read { node: self.node, from, rollout: Hash::of(body) });
            }
        }
    }
}
