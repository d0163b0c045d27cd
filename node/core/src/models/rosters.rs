//! Rosters and drops of models that this node does not have from its own log.
//!
//! Nothing that other nodes report about them is signed. One invited node's word is therefore good only for further
//! invited nodes. Everything else, such as owners, bans, and the drop of a model, needs the word of an owner or of a
//! majority of the live voters.

use super::Models;
use crate::access::authorization::MODELS_MAX;
use crate::consensus::majority;
use crate::runtime::spawn;
use futures::future::join_all;
use starling_protocol::roster::{Level, Roster};
use starling_protocol::wire::{ModelAnnouncement, ModelsCall, ModelsReply};
use starling_protocol::{ModelId, ModelName, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

/// Pause after questions that brought nothing new: anybody can claim that there is news.
const IN_VAIN: Duration = Duration::from_secs(1);
/// Owners that are asked beside the voters.
const OWNERS_ASKED: usize = 2;
/// Voters that are asked; a group has five at most, or twice as many while they change.
const VOTERS_ASKED: usize = 10;

/// The questions that wait.
#[derive(Default)]
pub(super) struct Wanted {
    models: BTreeMap<ModelName, Questions>,
    /// A question is under way.
    asking: bool,
}

#[derive(Default)]
struct Questions {
    /// An invited node that has another roster.
    holder: Option<NodeId>,
    /// A node that says it has a newer one, and is not invited by the known one.
    doubted: Option<NodeId>,
    /// Whether the voters are to be asked for their own announcements.
    group: bool,
}

impl Models {
    /// Asks for the roster if `a` shows that `from` has another one: `from` itself if it `counts`, and else any invited
    /// node, as `from` may have been invited since. Returns whether it asks.
    pub(super) fn ask_for_roster(self: &Arc<Self>, from: NodeId, a: &ModelAnnouncement, counts: bool) -> bool {
        let before = self.lock().get(&a.model).map(|k| (k.announced.roster, k.is_drop_confirmed));
        let known = self.authorization.roster(&a.model).map_or(0, |roster| roster.revision);
        // A leader that stays at a lower revision shows that somebody has padded the known roster.
        let stays_lower = a.roster < known
            && before.is_some_and(|(roster, _)| roster == a.roster)
            && a.leader.is_some_and(|(leader, _)| leader == from);
        let is_live = !a.dropped && before.is_none_or(|(_, is_dropped)| !is_dropped);
        let asks = is_live && (a.roster > known || stays_lower) && (counts || before.is_some());
        if asks {
            self.want(&a.model, |questions| {
                *(if counts { &mut questions.holder } else { &mut questions.doubted }) = Some(from)
            });
        }
        asks
    }

    /// Asks the known voters if `a` says that their model was dropped, or that one of them who is gone was replaced.
    /// Returns whether it asks.
    pub(super) fn ask_for_group(self: &Arc<Self>, a: &ModelAnnouncement) -> bool {
        let Some((voters, is_dropped)) = self.lock().get(&a.model).map(|k| (k.voters.clone(), k.announced.dropped))
        else {
            return false;
        };
        let is_replaced = |voter: &NodeId| !a.voters.contains(voter) && !self.membership.is_live(*voter);
        let has_roster = self.authorization.roster(&a.model).is_some();
        let asks = if a.dropped { !is_dropped || has_roster } else { !is_dropped && voters.iter().any(is_replaced) };
        if asks {
            self.want(&a.model, |questions| questions.group = true);
            if voters.iter().all(|voter| !self.membership.is_live(*voter)) {
                // Nobody is left to ask: the group goes on in a new branch.
                self.lock().entry(a.model.clone()).and_modify(|k| k.voters.clone_from(&a.voters));
            }
        }
        asks
    }

    fn want(self: &Arc<Self>, model: &ModelName, add: impl FnOnce(&mut Questions)) {
        let mut wanted = self.wanted.lock();
        if wanted.models.len() >= MODELS_MAX {
            return; // the next announcement repeats it
        }
        add(wanted.models.entry(model.clone()).or_default());
        if !std::mem::replace(&mut wanted.asking, true) {
            drop(wanted);
            drop(spawn(self.clone().ask_in_turn()));
        }
    }

    async fn ask_in_turn(self: Arc<Self>) {
        loop {
            let next = {
                let mut wanted = self.wanted.lock();
                let next = wanted.models.pop_first();
                wanted.asking = next.is_some();
                next
            };
            let Some((model, Questions { holder, doubted, group })) = next else { return };
            let before = self.authorization.roster(&model);
            if holder.or(doubted).is_some() && self.fetch_roster(&model, holder).await.is_some() {
                let is_stranger = |n: &NodeId| self.authorization.level_for(&model, *n) < Level::Invited;
                doubted.filter(is_stranger).into_iter().for_each(|node| self.refuse(node));
            }
            if group {
                self.confirm_group(&model).await;
            }
            if self.authorization.roster(&model) == before {
                sleep(IN_VAIN).await;
            }
        }
    }

    /// `None` if no node reported a roster.
    async fn fetch_roster(&self, model: &ModelName, holder: Option<NodeId>) -> Option<()> {
        let (question, others) = (ModelsCall::Roster(model.clone()), self.believed());
        let other = others.get(self.asked.fetch_add(1, Ordering::Relaxed) % others.len().max(1));
        // Nothing can confirm a model's first roster, so it is best taken from an owner of the mesh.
        let is_first = self.authorization.roster(model).is_none();
        let owners = self.authorization.owners(model);
        let owner = owners.iter().copied().find(|owner| is_first && self.transport.is_connected(*owner));
        // A node may know another model of that name.
        let roster_in =
            |reply: ModelsReply| reply.roster.filter(|roster| !ModelId::differ(roster.model_id(), self.id_of(model)));
        let mut reported = None;
        for peer in owner.into_iter().chain(holder.or(other.copied())) {
            reported = self.ask(peer, &question).await.and_then(roster_in).map(|roster| (peer, roster));
            if reported.is_some() {
                break;
            }
        }
        let (peer, roster) = reported?;
        let mut confirmed = None;
        if owners.contains(&peer) {
            confirmed = Some(roster);
        } else if !self.is_retired(model) && !self.authorization.hear(model, &roster) {
            let agree = |a: &Roster, b: &Roster| a.extends(b) || b.extends(a);
            let rosters = self.confirmed(model, &question, roster_in, agree).await;
            confirmed = rosters.into_iter().map(|(_, roster)| roster).max_by_key(|r| (r.decisions, r.revision));
        }
        if let Some(roster) = confirmed.filter(|_| !self.is_retired(model)) {
            self.authorization.hear_confirmed(model, &roster);
        }
        Some(())
    }

    fn is_retired(&self, model: &ModelName) -> bool {
        self.lock().get(model).is_some_and(|k| k.is_drop_confirmed)
    }

    async fn confirm_group(&self, model: &ModelName) {
        let is_it = |a: &ModelAnnouncement| a.model == *model && !ModelId::differ(a.id, self.id_of(model));
        let of_model = |reply: ModelsReply| reply.models.into_iter().find(is_it);
        let agree = |a: &ModelAnnouncement, b: &ModelAnnouncement| {
            a.dropped == b.dropped && (a.dropped || a.voters == b.voters)
        };
        for (from, announcement) in self.confirmed(model, &ModelsCall::List, of_model, agree).await {
            self.take(from, announcement, true);
        }
    }

    /// The replies to `question` that come from an owner, or that a majority of the live voters agree with.
    async fn confirmed<T: Clone>(
        &self,
        model: &ModelName,
        question: &ModelsCall,
        pick: impl Fn(ModelsReply) -> Option<T>,
        agree: impl Fn(&T, &T) -> bool,
    ) -> Vec<(NodeId, T)> {
        let local = self.transport.local();
        let is_live =
            |n: &NodeId| self.membership.is_live(*n) && self.authorization.level_for(model, *n) != Level::ShutOut;
        let is_other = |n: &NodeId| *n != local && is_live(n);
        let voters = self.lock().get(model).map(|k| k.voters.clone()).unwrap_or_default();
        let voters: BTreeSet<NodeId> = voters.into_iter().filter(is_live).take(VOTERS_ASKED).collect();
        let owners: BTreeSet<NodeId> =
            self.authorization.owners(model).into_iter().filter(is_other).take(OWNERS_ASKED).collect();
        let replies = join_all(voters.union(&owners).map(async |peer| (*peer, self.ask(*peer, question).await))).await;
        let replies: Vec<(NodeId, T)> =
            replies.into_iter().filter_map(|(peer, reply)| Some((peer, pick(reply?)?))).collect();
        let is_confirmed = |(from, reply): &&(NodeId, T)| {
            let agreeing = replies.iter().filter(|(peer, other)| voters.contains(peer) && agree(reply, other));
            owners.contains(from) || agreeing.count() >= majority(voters.len())
        };
        replies.iter().filter(is_confirmed).cloned().collect()
    }
}
