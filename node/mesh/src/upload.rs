//! The share of this machine's uplink that the mesh may have.
//!
//! Bytes are paid for before they are written, a piece at a time. Heartbeats and Raft pay too, but never wait: what they
//! take is missing from the rest. The rest waits in turn: small messages, for which somebody waits, then weights of new
//! steps, then all other copies. A message is sent whole before the next one of its kind: of two chunks at once, both
//! would come late.

use parking_lot::{Mutex, MutexGuard};
use starling_protocol::wire::Service;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Bytes that are paid for at once: an eighth of a second at 1 Mbit/s.
pub(crate) const PIECE_LEN_BYTES: usize = 16 << 10;
/// Messages up to this length do not wait behind long ones: claims, tokens, requests for chunks.
const SMALL_LEN_BYTES: usize = 4 << 10;
/// Data in a packet, and what comes with it on the wire: the headers of IP, TCP or QUIC, TLS and yamux.
const PACKET_LEN_BYTES: usize = 1400;
const PACKET_OVERHEAD_BYTES: usize = 70;
/// Time whose bytes may be sent at once after a pause: timers come late by some milliseconds.
const BURST: Duration = Duration::from_millis(50);
/// Of so many pieces, one is for other copies while weights of a step are sent: else the ends of episodes would wait for
/// minutes, and be given up.
const PIECES_PER_TURN: u32 = 8;

/// Who goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Small,
    /// Weights of a new step.
    Step,
    Copy,
}

/// What a message is for the uplink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// It keeps the mesh alive.
    Control,
    Waits(Kind),
}

impl Message {
    pub(crate) fn new(service: Service, len: usize, of_new_step: bool) -> Self {
        match (service.is_control(), of_new_step) {
            (true, _) => Self::Control,
            (false, _) if len <= SMALL_LEN_BYTES => Self::Waits(Kind::Small),
            (false, true) => Self::Waits(Kind::Step),
            (false, false) => Self::Waits(Kind::Copy),
        }
    }

    /// Whether it would hold up others if it were sent at once.
    pub(crate) fn is_long(self) -> bool {
        matches!(self, Self::Waits(Kind::Step | Kind::Copy))
    }
}

/// The uplink. Without a limit it costs nothing.
pub(crate) struct Upload {
    limit: Option<Arc<Limit>>,
    bytes_per_s: Option<u64>,
}

struct Limit {
    bytes_per_s: f64,
    state: Mutex<State>,
}

struct State {
    /// Bytes that may be sent now; below zero while more was sent than there was.
    balance: f64,
    since: Instant,
    /// Messages that wait, each with what wakes it.
    waiting: BTreeMap<(Kind, u64), Arc<Notify>>,
    messages: u64,
    /// Pieces of weights since the last one of another copy.
    pieces: u32,
}

impl State {
    /// The message whose turn it is.
    fn next(&self) -> Option<(Kind, u64)> {
        let first = *self.waiting.keys().next()?;
        let copy = self.waiting.range((Kind::Copy, 0)..).next().map(|(place, _)| *place);
        let is_due = first.0 == Kind::Step && self.pieces >= PIECES_PER_TURN - 1;
        Some(copy.filter(|_| is_due).unwrap_or(first))
    }

    fn wake_next(&self) {
        if let Some(next) = self.next().and_then(|place| self.waiting.get(&place)) {
            next.notify_one();
        }
    }
}

/// Bytes on the wire of a message.
fn on_the_wire(len: usize) -> f64 {
    (len + PACKET_OVERHEAD_BYTES * len.div_ceil(PACKET_LEN_BYTES).max(1)) as f64
}

impl Upload {
    pub(crate) fn new(bytes_per_s: Option<u64>) -> Self {
        let limit = bytes_per_s.map(|rate| {
            let bytes_per_s = rate.max(1) as f64;
            let (waiting, since) = (BTreeMap::new(), Instant::now());
            let state = State { balance: 0.0, since, waiting, messages: 0, pieces: 0 };
            Arc::new(Limit { bytes_per_s, state: Mutex::new(state) })
        });
        Self { limit, bytes_per_s }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.limit.is_some()
    }

    /// The limit, if there is one.
    pub(crate) fn bytes_per_s(&self) -> Option<u64> {
        self.bytes_per_s
    }

    /// Counts bytes that were sent without waiting here: what they take is missing from the rest.
    pub(crate) fn charge(&self, len: usize) {
        if let Some(limit) = &self.limit {
            limit.lock().balance -= on_the_wire(len);
        }
    }

    /// A place in the queue for `message`; `None` when it need not wait.
    pub(crate) fn enter(&self, message: Message, len: usize) -> Option<Turn> {
        let limit = self.limit.as_ref()?;
        let mut state = limit.lock();
        let Message::Waits(kind) = message else {
            state.balance -= on_the_wire(len);
            return None;
        };
        state.messages += 1;
        let (place, woken) = ((kind, state.messages), Arc::new(Notify::new()));
        state.waiting.insert(place, Arc::clone(&woken));
        drop(state);
        Some(Turn { limit: Arc::clone(limit), place, woken })
    }
}

impl Limit {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Pays for `len` bytes if it is the turn of `place` and there is a balance. Otherwise returns how long to wait;
    /// `None`: until it is woken.
    fn pay(&self, place: (Kind, u64), len: usize) -> Result<(), Option<Duration>> {
        let mut state = self.lock();
        let now = Instant::now();
        let came = now.saturating_duration_since(state.since).as_secs_f64() * self.bytes_per_s;
        state.since = now;
        state.balance = (state.balance + came).min(BURST.as_secs_f64() * self.bytes_per_s);
        if state.next() != Some(place) {
            return Err(None);
        }
        if state.balance < 0.0 {
            return Err(Some(Duration::from_secs_f64(-state.balance / self.bytes_per_s)));
        }
        state.balance -= on_the_wire(len);
        match place.0 {
            Kind::Small => {}
            Kind::Step => state.pieces = state.pieces.saturating_add(1),
            Kind::Copy => state.pieces = 0,
        }
        state.wake_next();
        Ok(())
    }
}

/// A message's place in the queue; it is given up when this is dropped.
pub(crate) struct Turn {
    limit: Arc<Limit>,
    place: (Kind, u64),
    woken: Arc<Notify>,
}

impl Turn {
    /// Lets the messages behind this one go on during `wait`, and then takes its place again.
    pub(crate) async fn aside<T>(&self, wait: impl Future<Output = T>) -> T {
        self.leave();
        let waited = wait.await;
        self.limit.lock().waiting.insert(self.place, Arc::clone(&self.woken));
        waited
    }

    /// Awaits the `write` of a piece. A peer that does not read blocks it, and must not block the whole uplink.
    pub(crate) async fn aside_if_blocked<T>(&self, write: impl Future<Output = T>) -> T {
        let mut write = std::pin::pin!(write);
        match tokio::time::timeout(BURST, &mut write).await {
            Ok(written) => written,
            Err(_blocked) => self.aside(write).await,
        }
    }

    fn leave(&self) {
        let mut state = self.limit.lock();
        state.waiting.remove(&self.place);
        state.wake_next();
    }

    /// Waits until the next `len` bytes of the message may be sent. Cancel-safe.
    pub(crate) async fn pay(&self, len: usize) {
        while let Err(wait) = self.limit.pay(self.place, len) {
            match wait {
                None => self.woken.notified().await,
                // Another message may come first meanwhile, and takes the balance: then this one waits again.
                Some(wait) => tokio::time::sleep(wait).await,
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MBIT: u64 = 125_000;

    async fn send(upload: &Upload, message: Message, len: usize) {
        if let Some(turn) = upload.enter(message, len) {
            for _ in 0..len.div_ceil(PIECE_LEN_BYTES) {
                turn.pay(len.min(PIECE_LEN_BYTES)).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn messages_take_the_time_of_their_bytes_on_the_wire() {
        let (upload, start) = (Upload::new(Some(MBIT)), Instant::now());
        for _ in 0..10 {
            send(&upload, Message::Waits(Kind::Copy), 1 << 20).await;
        }
        let expected = 10.0 * on_the_wire(1 << 20) / 125_000.0;
        let took = start.elapsed().as_secs_f64();
        assert!((took / expected - 1.0).abs() < 0.02, "{took} s, expected {expected} s");
        send(&Upload::new(None), Message::Waits(Kind::Copy), 1 << 30).await;
        assert!(start.elapsed().as_secs_f64() - took < 0.01, "there is no limit");
    }

    #[tokio::test(start_paused = true)]
    async fn control_never_waits_small_messages_hardly_and_a_step_goes_before_other_copies() {
        let (upload, start) = (Upload::new(Some(MBIT)), Instant::now());
        let took = async |message, len| {
            send(&upload, message, len).await;
            start.elapsed().as_secs_f64()
        };
        let later = async |message, len| {
            tokio::time::sleep(Duration::from_secs(1)).await;
            took(message, len).await - 1.0
        };
        let (copy, step, small, control) = tokio::join!(
            took(Message::Waits(Kind::Copy), 1 << 20),
            later(Message::Waits(Kind::Step), 1 << 20),
            later(Message::Waits(Kind::Small), 100),
            later(Message::Control, 100),
        );
        let alone = on_the_wire(1 << 20) / 125_000.0;
        assert!(control < 0.001 && small < 0.3, "{control} {small}");
        assert!(step > alone && step < 1.25 * alone, "{step} s; alone it takes {alone} s");
        assert!(copy > 1.9 * alone && copy < 2.1 * alone, "{copy}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_steps_aside_holds_up_nobody_and_keeps_its_place() {
        let (upload, start) = (Upload::new(Some(MBIT)), Instant::now());
        let turn = upload.enter(Message::Waits(Kind::Copy), 1 << 20).unwrap();
        let first = async move {
            turn.aside(tokio::time::sleep(Duration::from_secs(5))).await;
            turn.pay(PIECE_LEN_BYTES).await;
            start.elapsed().as_secs_f64()
        };
        let (first, ()) = tokio::join!(first, send(&upload, Message::Waits(Kind::Copy), 1 << 20));
        let (second, alone) = (start.elapsed().as_secs_f64(), on_the_wire(1 << 20) / 125_000.0);
        assert!(first < 5.3 && second < alone + 0.3, "{first} {second}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_chunk_after_the_other_and_none_waits_for_a_caller_that_gave_up() {
        let (upload, start) = (Upload::new(Some(MBIT)), Instant::now());
        let chunk = async || {
            send(&upload, Message::Waits(Kind::Copy), 1 << 20).await;
            start.elapsed().as_secs_f64()
        };
        let given_up = tokio::time::timeout(Duration::from_secs(1), chunk());
        let (given_up, first, second) = tokio::join!(given_up, chunk(), chunk());
        let alone = on_the_wire(1 << 20) / 125_000.0;
        assert!(given_up.is_err());
        assert!((first - 1.0 - alone).abs() < 0.5 && (second - 1.0 - 2.0 * alone).abs() < 0.5, "{first} {second}");
    }
}
