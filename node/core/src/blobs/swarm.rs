//! Servers that need the same weights fetch them from each other, as in BitTorrent.
//!
//! Each wants the chunks in an order of its own, and asks a few peers at a time which of them they offer. The leader is
//! asked only for chunks that it has given to nobody, as a super-seed would serve them, unless the peers yield nothing
//! or are far slower. Whatever the swarm does not bring is left to the [ordinary transfer](super::transfer).

use super::fetching::Fetching;
use super::transfer::{Target, get};
use super::weights::Work;
use super::{BlobError, Blobs, HAVE_LIMIT};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use starling_protocol::node_status::Slowness;
use starling_protocol::transfer::Outcome;
use starling_protocol::wire::{BlobCall, BlobReply, OFFER_WANTED_MAX};
use starling_protocol::{Hash, NodeId};
use starling_transport::distance::delay;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// With fewer chunks, the offers would take longer than they save.
const CHUNKS_MIN: usize = 4;
/// Even fewer chunks are traded if the leader would otherwise send so many to all servers together.
const CHUNKS_OF_ALL_MIN: usize = 24;
/// Peers that a server trades with, and those among them that it asks at a time.
const PEERS_MAX: usize = 16;
const LANES: usize = 4;
/// Most chunks that are asked of one peer at once. With all lanes they take 40 MiB.
const WINDOW_MAX: u8 = 8;
/// A peer is asked for more chunks at once while it sends them within this time.
const QUICK: Duration = Duration::from_millis(500);
/// A distant peer has so many round trips more, because its link idles for two of them between two rounds.
const ROUND_TRIPS_OF_A_ROUND: u32 = 16;
/// First and longest pause after an empty offer.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));
const CHUNK_LIMIT: Duration = Duration::from_secs(60);

/// Whether invited servers and volunteers may fetch this version in separate swarms. The leader then sends two copies, so it
/// must consist of adapters, or be as small.
pub(crate) fn is_traded_apart(state: &ModelState) -> bool {
    const SMALL_LEN_BYTES: u64 = 16 << 20;
    state.made_by_adapters().is_some() || state.weights.as_ref().is_some_and(|it| it.len_bytes <= SMALL_LEN_BYTES)
}

/// A model's leader, and its other servers.
#[derive(Debug)]
pub(crate) struct Swarm {
    pub(crate) leader: NodeId,
    pub(crate) peers: Vec<NodeId>,
}

impl Swarm {
    /// A single chunk may have only a few bytes, so it is never traded.
    fn is_worth_trading(&self, chunks: usize) -> bool {
        chunks >= CHUNKS_MIN || (chunks > 1 && chunks * self.peers.len() >= CHUNKS_OF_ALL_MIN)
    }
}

struct Wanted {
    targets: Vec<Target>,
    asked_at: Option<Instant>,
}

struct State {
    /// By a rank that differs from node to node.
    wanted: BTreeMap<(Hash, Hash), Wanted>,
    /// Peers that no lane asks now.
    idle: VecDeque<NodeId>,
    /// When a peer last sent a chunk, or the download began.
    fed_at: Instant,
    /// The smoothed time of a chunk from the leader, and from the peers.
    of_leader: Option<Duration>,
    of_peers: Option<Duration>,
}

impl State {
    /// How long a peer is waited for before its chunk is asked of another.
    fn patience(&self) -> Duration {
        3 * self.of_peers.into_iter().chain(self.of_leader).min().unwrap_or(QUICK).max(PAUSE.1)
    }

    fn is_starved(&self) -> bool {
        self.fed_at.elapsed() > self.patience()
    }
}

struct Download<'a> {
    blobs: &'a Blobs,
    swarm: &'a Swarm,
    fetching: &'a Fetching,
    state: Mutex<State>,
    done: Notify,
}

impl Blobs {
    /// The same store, whose downloads go through `swarm`.
    pub(crate) fn among(&self, swarm: Option<Swarm>) -> Self {
        Self { swarm: swarm.filter(|swarm| !swarm.peers.is_empty()).map(Arc::new), ..self.clone() }
    }

    fn rank(&self, of: &[u8; 32]) -> Hash {
        Hash::of(&[self.transport.local().0, *of].concat())
    }

    /// Fetches from the swarm what it has of `files`. `sources` are those of the ordinary transfer, which waits meanwhile.
    pub(super) async fn share_files(&self, files: Vec<Manifest>, sources: &[NodeId], fetching: &Fetching) {
        let files: BTreeMap<Hash, Manifest> = files.into_iter().map(|file| (file.hash, file)).collect();
        let chunks = files.values().map(|file| file.chunks.len()).sum();
        if !self.swarm.as_ref().is_some_and(|swarm| swarm.is_worth_trading(chunks)) {
            return;
        }
        let (mut alone, mut parts) = (Vec::new(), Vec::new());
        for (hash, file) in files {
            alone.push(self.registry.lock(Work::Fetch(hash, sources.to_vec())).await);
            // The ordinary transfer meets the same error, and reports it.
            let Ok(file) = self.resume(&file).await else { return };
            parts.extend(file.map(|file| (file.missing(), Target::File(file.into()))));
        }
        self.share(parts, fetching).await;
        self.offers.forget_finished();
    }

    /// Fetches the chunks of each target from the swarm. Returns whether all are stored.
    pub(super) async fn share(&self, parts: Vec<(Vec<Hash>, Target)>, fetching: &Fetching) -> bool {
        let Some(swarm) = self.swarm.as_deref() else { return false };
        let mut wanted = BTreeMap::new();
        for (chunk, target) in
            parts.iter().flat_map(|(chunks, target)| chunks.iter().map(move |chunk| (*chunk, target)))
        {
            let new = Wanted { targets: Vec::new(), asked_at: None };
            wanted.entry((self.rank(&chunk.0), chunk)).or_insert(new).targets.push(target.clone());
        }
        if !swarm.is_worth_trading(wanted.len()) {
            return false;
        }
        let mut peers = swarm.peers.clone();
        peers.sort_by_cached_key(|peer| self.rank(&peer.0));
        peers.truncate(PEERS_MAX);
        let state = State { wanted, idle: peers.into(), fed_at: Instant::now(), of_leader: None, of_peers: None };
        let download = Download { blobs: self, swarm, fetching, state: Mutex::new(state), done: Notify::new() };
        let ended = tokio::select! {
            biased;
            () = download.done.notified() => Ok(()),
            ended = download.ask_leader() => ended,
            Err(error) = try_join_all((0..LANES).map(|_| download.ask_peers())) => Err(error),
        };
        let is_whole = ended.is_ok() && download.state.lock().wanted.is_empty();
        is_whole
            && self.in_store(move |store| parts.iter().try_for_each(|(_, target)| target.finish(store))).await.is_ok()
    }
}

/// What came of asking one node for an offer, and then for its chunks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Came,
    /// All missing chunks are on their way.
    NothingWanted,
    NothingOffered,
    /// It did not answer, or did not send what it had offered.
    Failed,
}

impl Download<'_> {
    /// Returns when neither the leader nor the peers bring any more.
    async fn ask_leader(&self) -> Result<(), BlobError> {
        let mut window = 1;
        loop {
            let (is_starved, is_far_faster) = {
                let state = self.state.lock();
                let is_far_faster = state
                    .of_peers
                    .is_some_and(|peers| state.of_leader.map_or(peers > 4 * QUICK, |leader| peers > 8 * leader));
                (state.is_starved(), is_far_faster)
            };
            match self.round(self.swarm.leader, &mut window, !is_starved && !is_far_faster).await? {
                Round::Came => {}
                Round::NothingOffered | Round::Failed if is_starved => return Ok(()),
                _ => sleep(PAUSE.1).await,
            }
        }
    }

    async fn ask_peers(&self) -> Result<(), BlobError> {
        let (mut window, mut pause) = (1, PAUSE.0);
        loop {
            let Some(peer) = self.state.lock().idle.pop_front() else { return Ok(()) };
            let round = self.round(peer, &mut window, false).await?;
            match round {
                Round::Failed => window = 1,
                Round::Came if window > 1 => self.state.lock().idle.push_front(peer),
                _ => self.state.lock().idle.push_back(peer),
            }
            if round == Round::Came {
                pause = PAUSE.0;
            } else {
                sleep(pause).await;
                (window, pause) = (1, (2 * pause).min(PAUSE.1));
            }
        }
    }

    async fn round(&self, peer: NodeId, window: &mut u8, only_new: bool) -> Result<Round, BlobError> {
        let patience = self.state.lock().patience();
        let is_free = |wanted: &Wanted| wanted.asked_at.is_none_or(|at| at.elapsed() > patience);
        let mut wanted: Vec<Hash> = self
            .state
            .lock()
            .wanted
            .iter()
            .filter(|(_, it)| is_free(it))
            .map(|((_, chunk), _)| *chunk)
            .take(OFFER_WANTED_MAX)
            .collect();
        if wanted.is_empty() {
            return Ok(Round::NothingWanted);
        }
        // Peers that are asked at the same time should not all offer the same chunk.
        let shift = usize::from(peer.0[0]) % wanted.len();
        wanted.rotate_left(shift);
        let mut offered =
            match self.blobs.ask(peer, &BlobCall::Offer { wanted, count: *window, only_new }, HAVE_LIMIT).await {
                Ok(BlobReply::Offered(offered)) if !offered.is_empty() => offered,
                // A newcomer refuses until it has heard of the model.
                Ok(_) => return Ok(Round::NothingOffered),
                Err(_) => return Ok(Round::Failed),
            };
        let since = Instant::now();
        offered.truncate((*window).into());
        offered.retain(|chunk| {
            let mut state = self.state.lock();
            let free = state.wanted.get_mut(&(self.blobs.rank(&chunk.0), *chunk)).filter(|it| is_free(it));
            free.map(|it| it.asked_at = Some(since)).is_some()
        });
        if offered.is_empty() {
            return Ok(Round::NothingWanted);
        }
        let came = join_all(offered.into_iter().map(|chunk| self.fetch(peer, chunk))).await;
        let quick = QUICK + ROUND_TRIPS_OF_A_ROUND * delay(self.blobs.transport.round_trip(peer));
        *window = if since.elapsed() < quick { *window + 1 } else { *window / 2 }.clamp(1, WINDOW_MAX);
        came.into_iter().try_fold(Round::Came, |round, came| Ok(if came? { round } else { Round::Failed }))
    }

    /// Returns whether `peer` sent the chunk.
    async fn fetch(&self, peer: NodeId, chunk: Hash) -> Result<bool, BlobError> {
        let (key, response) = ((self.blobs.rank(&chunk.0), chunk), get(self.blobs, peer, chunk, CHUNK_LIMIT).await);
        let Outcome::Came { after } = response.outcome else {
            tracing::warn!(peer = %peer.short(), why = response.message, "a peer did not send a chunk that it had offered");
            self.blobs.slow_peers.note(peer, Slowness::FalseOffer);
            self.state.lock().wanted.entry(key).and_modify(|it| it.asked_at = None);
            return Ok(false);
        };
        let targets = {
            let state = &mut *self.state.lock();
            let mean = if peer == self.swarm.leader {
                &mut state.of_leader
            } else {
                state.fed_at = Instant::now();
                &mut state.of_peers
            };
            *mean = Some(mean.map_or(after, |mean| (3 * mean + after) / 4));
            // Of two copies only the first is written, so that no write follows the end of its file.
            state.wanted.get_mut(&key).map(|it| std::mem::take(&mut it.targets)).unwrap_or_default()
        };
        let Some(first) = targets.first().cloned() else { return Ok(true) };
        self.fetching.came(response.bytes.len());
        let came = [(chunk, response.bytes)];
        self.blobs.in_store(move |store| targets.iter().try_for_each(|target| target.write(store, &came))).await?;
        if let Target::File(file) = &first {
            self.blobs.offers.note_written(chunk, file);
        }
        let mut state = self.state.lock();
        state.wanted.remove(&key);
        if state.wanted.is_empty() {
            self.done.notify_one();
        }
        Ok(true)
    }
}
