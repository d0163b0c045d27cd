//! The callers' end of a scheduler's thread.

use crate::scheduler::{Command, Scheduler, State};
use crate::sequence::{Sequence, Work};
use crate::{BatchingError, Sizes, Swap, Worker};
use parking_lot::Mutex;
use starling_checkpoint::ModelShape;
use starling_compute::{
    EngineError, GenerateRequest, InferenceStats, ScoreRequest, ScoreSink, TokenSink, check_token_ids,
};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel, sync_channel};

/// Requests that may wait, which also bounds the scheduler's channel: 128 MiB with 32,768 tokens each.
const WAITING_MAX: usize = 1024;

/// Its methods are those of [`starling_compute::Engine`]. Dropping it ends the worker after the current pass.
#[derive(Debug)]
pub struct Batcher<Weights> {
    commands: Sender<Command<Weights>>,
    state: Arc<Mutex<State>>,
    vocab_size: usize,
    context_len: usize,
}

impl<Weights: Send + 'static> Batcher<Weights> {
    /// The worker has no weights until the first swap.
    ///
    /// # Errors
    /// When there is no thread for it.
    pub fn start(worker: impl Worker<Weights = Weights>, shape: &ModelShape, sizes: Sizes) -> std::io::Result<Self> {
        let ModelShape { vocab_size, context_len, .. } = *shape;
        let (scheduler, (commands, received)) = (Scheduler::new(worker, vocab_size, sizes), channel());
        let state = scheduler.state.clone();
        std::thread::Builder::new().name("batching".into()).spawn(move || scheduler.run(&received))?;
        Ok(Self { commands, state, vocab_size, context_len })
    }

    /// Blocks.
    ///
    /// # Errors
    /// Why the sampler has ended.
    pub fn swap(&self, swap: Swap<Weights>) -> Result<(), BatchingError> {
        let (done, outcome) = sync_channel(1);
        drop(self.commands.send(Command::Swap(swap, done)));
        let panicked = || BatchingError::Worker("the scheduler has ended".into());
        outcome.recv().map_err(|_closed| self.failure().unwrap_or_else(panicked))
    }

    /// # Errors
    /// For a wrong request, a full queue, or a sampler that has ended.
    pub fn generate(&self, request: GenerateRequest, sink: Box<dyn TokenSink>) -> Result<(), EngineError> {
        let GenerateRequest { prompt, mut sampling, constraint } = request;
        sampling.validate()?;
        check_token_ids(self.vocab_size, "prompt", &prompt, self.context_len - 1)?;
        sampling.max_tokens =
            sampling.max_tokens.min(u32::try_from(self.context_len - prompt.len()).unwrap_or(u32::MAX));
        self.queue_up(Sequence {
            tokens: prompt,
            work: Work::Generate { sampling, constraint: constraint.map(Box::new), sink },
        })
    }

    /// # Errors
    /// As [`Self::generate`].
    pub fn score(
        &self,
        ScoreRequest { tokens, top }: ScoreRequest,
        sink: Box<dyn ScoreSink>,
    ) -> Result<(), EngineError> {
        check_token_ids(self.vocab_size, "tokens", &tokens, self.context_len)?;
        self.queue_up(Sequence { tokens, work: Work::Score { top: top.max(1), rows: Vec::new(), sink } })
    }

    fn queue_up(&self, sequence: Sequence) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        match state.stats.waiting + state.sent {
            _ if state.failure.is_some() => Err(EngineError::Stopped),
            _ if sequence.tokens.len() > state.cache_tokens => Err(EngineError::NoRoom { limit: state.cache_tokens }),
            waiting @ WAITING_MAX.. => Err(EngineError::Busy { waiting, limit: WAITING_MAX }),
            _ => {
                state.sent += 1;
                self.commands.send(Command::Run(sequence)).map_err(|_closed| EngineError::Stopped)
            }
        }
    }

    #[must_use]
    pub fn failure(&self) -> Option<BatchingError> {
        self.state.lock().failure.clone()
    }

    #[must_use]
    pub fn stats(&self) -> InferenceStats {
        let state = self.state.lock();
        InferenceStats { waiting: state.stats.waiting + state.sent, ..state.stats }
    }
}
