//! Gossip, and the scores of peers.

use crate::behaviour::topic_score;
use crate::driver::Driver;
use crate::score::{BAN, GOSSIP_POINTS};
use libp2p::gossipsub::{self, IdentTopic, MessageAcceptance, PublishError};
use starling_bootstrap::identity::peer_id_of_known;
use starling_bootstrap::node_id_of;
use starling_protocol::NodeId;
use starling_protocol::wire::{GOSSIP_LEN_BYTES_MAX, Topic};
use starling_transport::Verdict;
use std::time::Instant;

impl Driver {
    pub(crate) fn subscribe_wanted(&mut self) {
        for topic in self.shared.topics() {
            let name = topic.name();
            if self.topics.contains_key(&name) {
                continue;
            }
            let ident = IdentTopic::new(name.clone());
            let gossip = &mut self.swarm.behaviour_mut().gossip;
            if let Err(error) = gossip.set_topic_params(ident.clone(), topic_score()) {
                tracing::error!(topic = %name, %error, "topic parameters refused");
            }
            if let Err(error) = gossip.subscribe(&ident) {
                tracing::error!(topic = %name, %error, "cannot subscribe");
            }
            self.topics.insert(name, topic);
        }
    }

    pub(crate) fn publish(&mut self, topic: &Topic, body: Vec<u8>) {
        let name = topic.name();
        match self.swarm.behaviour_mut().gossip.publish(IdentTopic::new(name.clone()), body) {
            Ok(_) => {}
            // No peer has subscribed: later ones ask for the message.
            Err(PublishError::NoPeersSubscribedToTopic) => tracing::trace!(topic = %name, "nobody listens"),
            Err(error) => tracing::warn!(topic = %name, %error, "gossip was not published"),
        }
    }

    pub(crate) fn on_gossip(&mut self, event: gossipsub::Event) {
        match event {
            gossipsub::Event::Message { propagation_source, message_id, message } => {
                let verdict = self.judge(&message);
                if verdict == Verdict::Reject
                    && let Some(sender) = node_id_of(&propagation_source)
                {
                    self.penalise(sender, GOSSIP_POINTS, "gossip that is wrong");
                }
                let acceptance = match verdict {
                    Verdict::Accept => MessageAcceptance::Accept,
                    Verdict::Ignore => MessageAcceptance::Ignore,
                    Verdict::Reject => MessageAcceptance::Reject,
                };
                let gossip = &mut self.swarm.behaviour_mut().gossip;
                gossip.report_message_validation_result(&message_id, &propagation_source, acceptance);
            }
            gossipsub::Event::SlowPeer { peer_id, .. } => {
                tracing::debug!(peer = %peer_id, "a peer does not keep up with gossip");
            }
            _ => {}
        }
    }

    fn judge(&self, message: &gossipsub::Message) -> Verdict {
        // Strict validation: there is a source, and its signature matches.
        let author = message.source.as_ref().and_then(node_id_of);
        let Some(author) = author else { return Verdict::Reject };
        if message.data.len() > GOSSIP_LEN_BYTES_MAX {
            return Verdict::Reject;
        }
        match (self.topics.get(message.topic.as_str()), self.shared.inbound()) {
            (Some(topic), Some(logic)) => logic.on_gossip(author, topic, &message.data),
            _ => Verdict::Ignore,
        }
    }

    /// Lowers a peer's score, and bans it when it is too low.
    pub(crate) fn penalise(&mut self, node: NodeId, points: f64, why: &str) {
        let now = Instant::now();
        let banned = self.scores.add(node, points, now);
        let total = self.scores.points(node, now);
        tracing::debug!(peer = %node.short(), points = total, %why, "a peer misbehaves");
        let peer = peer_id_of_known(node);
        self.swarm.behaviour_mut().gossip.set_application_score(&peer, -total);
        if banned {
            tracing::warn!(peer = %node, %why, "a peer is banned for {BAN:?}; the last offence is given");
            self.swarm.behaviour_mut().blocked.block_peer(peer);
        }
    }

    pub(crate) fn wear_off_scores(&mut self, now: Instant) {
        let (scored, unbanned) = self.scores.sweep(now);
        for (node, points) in scored {
            self.swarm.behaviour_mut().gossip.set_application_score(&peer_id_of_known(node), -points);
        }
        for node in unbanned {
            tracing::info!(peer = %node.short(), "a ban is over");
            if !self.shut_out.contains(&node) {
                self.swarm.behaviour_mut().blocked.unblock_peer(peer_id_of_known(node));
            }
        }
    }

    /// Blocks the peers that an owner shut out, and no longer those that were taken back.
    pub(crate) fn heed_shut_out(&mut self) {
        if *self.shared.shut_out() == self.shut_out {
            return;
        }
        let wanted = self.shared.shut_out().clone();
        let blocked = &mut self.swarm.behaviour_mut().blocked;
        for node in wanted.difference(&self.shut_out) {
            tracing::info!(peer = %node, "an owner banned this peer");
            blocked.block_peer(peer_id_of_known(*node));
        }
        for node in self.shut_out.difference(&wanted).filter(|n| !self.scores.is_banned(**n)) {
            blocked.unblock_peer(peer_id_of_known(*node));
        }
        self.shut_out = wanted;
    }

    /// Why there is to be no connection with `node`, if so.
    pub(crate) fn refusal(&self, node: NodeId) -> Option<&'static str> {
        if self.shut_out.contains(&node) {
            return Some("an owner banned the peer");
        }
        self.scores.is_banned(node).then_some("this node has banned the peer for its misbehaviour")
    }

    /// gossipsub's score of a peer, which holds ours.
    pub(crate) fn score(&self, node: NodeId) -> Option<f64> {
        self.swarm.behaviour().gossip.peer_score(&peer_id_of_known(node))
    }
}
