//! The last stage before the trainer: [`starling_compute::replay`] on a thread for masks, within the leader's limits.

use super::millis;
use crate::leader::Leader;
use crate::runtime::blocking;
use starling_compute::{Grammars, ReplayLimits, ReplayReport, Sample, replay};
use starling_protocol::control::ModelState;
use starling_protocol::manifest::Manifest;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

/// A step's replay may take this long, and [`TIME_PER_TOKEN`] for each token of its completions.
const TIME_MIN: Duration = Duration::from_secs(30);
const TIME_PER_TOKEN: Duration = Duration::from_millis(1);
/// A mask has a bit for each token, so this holds 14,000 masks of a vocabulary of 152,000.
const MASK_BYTES_MAX: usize = 256 << 20;

/// Replays the grammars of a job. The model's tokenizer is read when the first one comes.
pub(super) struct Replayer {
    leader: Arc<Leader>,
    tokenizer: Option<Manifest>,
    /// Not the sampler's, whose masks would wait for the replay's.
    grammars: OnceCell<Arc<Grammars>>,
}

impl Replayer {
    pub(super) fn new(leader: Arc<Leader>, state: &ModelState) -> Self {
        Self { leader, tokenizer: state.files.get("tokenizer.json").cloned(), grammars: OnceCell::new() }
    }

    /// The samples with their masks.
    pub(super) async fn replay(self: Arc<Self>, mut samples: Vec<Sample>) -> (Vec<Sample>, ReplayReport) {
        let since = Instant::now();
        let grammars = self.grammars.get_or_try_init(|| self.read_tokenizer()).await;
        let grammars = grammars
            .inspect_err(|error| tracing::warn!(model = %self.leader.model, %error, "grammars cannot be replayed"))
            .ok()
            .cloned();
        let tokens: usize = samples.iter().flat_map(|sample| &sample.constrained).map(|it| it.tokens.len()).sum();
        let time = TIME_MIN + TIME_PER_TOKEN * u32::try_from(tokens).unwrap_or(u32::MAX);
        // The thread reads no clock, so a simulation stays deterministic. It also stops when the term ends.
        let stop = self.leader.context.shutdown.child_token();
        let guard = stop.clone().drop_guard();
        let work = blocking(move || {
            let mut run = || {
                let limits = ReplayLimits { mask_bytes: MASK_BYTES_MAX, is_out_of_time: &|| stop.is_cancelled() };
                replay(grammars.as_deref(), &mut samples, limits)
            };
            let report = match &grammars {
                Some(grammars) => grammars.mask_threads().install(run),
                None => run(),
            };
            (samples, report)
        });
        let mut work = std::pin::pin!(work);
        let done = match timeout(time, &mut work).await {
            Ok(done) => done,
            Err(_elapsed) => {
                drop(guard);
                work.await
            }
        };
        // The runtime is ending, and drops this future.
        let Ok((samples, mut report)) = done else { return std::future::pending().await };
        report.figures.replay_ms = millis(since);
        (samples, report)
    }

    async fn read_tokenizer(&self) -> Result<Arc<Grammars>, Box<dyn std::error::Error + Send + Sync>> {
        let services = &self.leader.context.services;
        let manifest = self.tokenizer.as_ref().ok_or("the model has no tokenizer.json")?;
        let sources = services.models.sources_of(&self.leader.model);
        let tokenizer = timeout(TIME_MIN, services.blobs.fetch(manifest, &sources)).await??;
        Ok(Arc::new(blocking(move || Grammars::new(&tokenizer)).await??))
    }
}
