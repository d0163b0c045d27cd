//! Manifests that the models' states name: the search for their other holders, and copies for those on too few nodes.

use super::sweep::Piece;
use super::{BLOB_REPLICATION, Maintenance};
use crate::runtime::blocking;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::NodeRecord;
use starling_protocol::repair::Holders;
use starling_protocol::{Hash, ModelName, NodeId};
use starling_storage::blobs::missing_chunks;
use std::collections::BTreeSet;

impl Maintenance {
    /// Whoever serves the newest version has its weights: with two such servers no other node needs a copy.
    fn is_served(&self, model: &ModelName, state: &ModelState, manifest: &Manifest, leaving: bool) -> bool {
        let invited = &self.services.invited;
        let serves =
            |r: &NodeRecord| r.hosted(model, state.roster.model_id()).is_some_and(|m| m.version == state.version);
        let stays = |node: &NodeId| invited.has_for(model, *node) && (!leaving || *node != self.services.node());
        state.served_manifests().any(|served| served == manifest)
            && invited.of_holders(|r| serves(r).then_some(r.node)).into_iter().filter(stays).count() >= BLOB_REPLICATION
    }

    /// Checks the first manifest after `after`, in the order of their hashes: one question of 32 bytes a chunk to each
    /// node of its window, answered from an index, and at most one transfer to each of two nodes.
    pub(super) async fn sweep_manifest(&self, after: Option<Hash>, holders: &Holders, leaving: bool) -> Piece<Hash> {
        let states = self.states();
        let first_after = |after: Option<Hash>| {
            let mut first: Option<(&ModelName, &Manifest)> = None;
            for (model, state) in &states {
                for manifest in state.needed_manifests().filter(|manifest| Some(manifest.hash) > after) {
                    if first.is_none_or(|(_, first)| manifest.hash < first.hash)
                        && !self.is_served(model, state, manifest, leaving)
                    {
                        first = Some((model, manifest));
                    }
                }
            }
            first.map(|(model, manifest)| (model.clone(), manifest.clone()))
        };
        let Some((model, manifest)) = first_after(after) else { return Piece::default() };
        let hash = manifest.hash;
        let (invited, groups, local) = (&self.services.invited, &self.services.groups, self.services.node());
        let holders = holders.among(|node| invited.has_for(&model, node));
        // Only members of the group learn when a manifest is superseded, and delete it: others hold it where those are
        // too few.
        let members = [groups.voters(&model), groups.learners(&model)].concat();
        let of_group = holders.among(|node| members.contains(&node));
        let holders = if of_group.open.len() >= BLOB_REPLICATION { of_group } else { holders };
        let mut piece = Piece { next: first_after(Some(hash)).map(|_| hash), ..Piece::default() };
        let (store, m) = (self.services.store.clone(), manifest.clone());
        match blocking(move || missing_chunks(&*store, &m)).await {
            Ok(Ok(missing)) if missing.is_empty() => {}
            // The holders in the window look after the manifest.
            Ok(Ok(_)) | Err(_) => return piece,
            Ok(Err(e)) => {
                self.report_trouble(Some(format!("reading the index of chunks: {e}")));
                piece.uncertain += 1;
                return piece;
            }
        }
        let window = holders.window(hash, BLOB_REPLICATION);
        let others = window.iter().copied().filter(|n| *n != local && !holders.away.contains(n));
        let asked = others.map(|node| {
            let chunks = self.services.blobs.chunks_of(&manifest);
            async move { (node, self.services.blobs.missing_at(node, chunks).await) }
        });
        let mut have = BTreeSet::new();
        for (node, message) in futures::future::join_all(asked).await {
            match message {
                Ok(missing) if missing.is_empty() => drop(have.insert(node)),
                Ok(_) => {}
                Err(why) => {
                    self.report_trouble(Some(format!("{} does not say which chunks it has: {why}", node.short())));
                    piece.uncertain += 1;
                    have.insert(node);
                }
            }
        }
        let repair = holders.repair(local, &window, &have, BLOB_REPLICATION, leaving);
        if repair.unplaced > 0 {
            let what = hash.short();
            self.report_trouble(Some(format!(
                "weights or files ({what}) lie on too few nodes, and no other one has room"
            )));
            piece.uncertain += 1;
        }
        for target in repair.targets {
            match self.services.blobs.place(target, vec![manifest.clone()], None).await {
                Ok(()) => {
                    tracing::info!(manifest = %hash.short(), to = %target.short(), "chunks on too few nodes were copied");
                    piece.restored += 1;
                }
                Err(why) => {
                    self.report_trouble(Some(format!("{} does not take chunks: {why}", target.short())));
                    piece.uncertain += 1;
                }
            }
        }
        piece
    }
}
