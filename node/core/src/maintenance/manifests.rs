//! Manifests that the models' states name: the search for their other holders, and copies for those on too few nodes.

use super::sweep::Piece;
use super::{BLOB_REPLICATION, Maintenance};
use crate::runtime::blocking;
use starling_protocol::Hash;
use starling_protocol::manifest::Manifest;
use starling_protocol::record::NodeRecord;
use starling_protocol::repair::Holders;
use starling_storage::blobs::missing_chunks;
use std::collections::{BTreeMap, BTreeSet};

impl Maintenance {
    /// Checks the first manifest after `after`, in the order of their hashes: one question of 32 bytes a chunk to each
    /// node of its window, answered from an index, and at most one transfer to each of two nodes.
    pub(super) async fn sweep_manifest(&self, after: Option<Hash>, holders: &Holders, leaving: bool) -> Piece<Hash> {
        let mut needed = BTreeMap::new();
        for (model, state) in self.states() {
            // Whoever serves the newest version has its weights: with two such servers no other node needs a copy.
            let serves = |r: &NodeRecord| r.models.iter().any(|m| m.model == model && m.version == state.version);
            let servers = self.services.invited.of_holders(|r| serves(r).then_some(r.node));
            let servers: Vec<_> = servers.into_iter().filter(|n| self.services.invited.has_for(&model, *n)).collect();
            let staying = servers.iter().filter(|n| !leaving || **n != self.services.node()).count();
            let is_served = |m: &&Manifest| staying >= BLOB_REPLICATION && state.served_manifests().any(|s| s == *m);
            needed.extend(
                state.needed_manifests().filter(|m| !is_served(m)).map(|m| (m.hash, (model.clone(), m.clone()))),
            );
        }
        let mut rest = needed.into_iter().filter(|(hash, _)| after.is_none_or(|a| *hash > a));
        let Some((hash, (model, manifest))) = rest.next() else { return Piece::default() };
        let (invited, groups, local) = (&self.services.invited, &self.services.groups, self.services.node());
        let holders = holders.among(|node| invited.has_for(&model, node) && invited.knows(node, manifest.layout()));
        // Only members of the group learn when a manifest is superseded, and delete it: others hold it where those are
        // too few.
        let members = [groups.voters(&model), groups.learners(&model)].concat();
        let of_group = holders.among(|node| members.contains(&node));
        let holders = if of_group.open.len() >= BLOB_REPLICATION { of_group } else { holders };
        let mut piece = Piece { next: rest.next().map(|_| hash), ..Piece::default() };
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
