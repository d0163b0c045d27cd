//! Callers' grammars, compiled for a model that this node serves: one at a time, and never on an engine's thread.

use crate::blobs::Blobs;
use crate::runtime::blocking;
use starling_compute::{Constraint, EngineError, Grammars};
use starling_protocol::manifest::Manifest;
use starling_protocol::wire::{GRAMMAR_LEN_BYTES_MAX, Generate, GenerateFrame};
use std::sync::Arc;
use tokio::sync::{OnceCell, Semaphore};

/// Requests that may wait for their grammar to be compiled; one takes some milliseconds.
const WAITING_MAX: usize = 64;

/// The grammars of one model. Its tokenizer is read when the first one comes.
#[derive(Debug)]
pub(crate) struct Constraints {
    tokenizer: Option<Manifest>,
    grammars: OnceCell<Arc<Grammars>>,
    waiting: Semaphore,
    compiling: Semaphore,
}

fn failed(retryable: bool, reason: impl ToString) -> GenerateFrame {
    GenerateFrame::Failed { retryable, reason: reason.to_string() }
}

fn refused(e: EngineError) -> GenerateFrame {
    match e {
        EngineError::Grammar { reason } => GenerateFrame::GrammarRefused(reason),
        e => failed(true, e),
    }
}

impl Constraints {
    /// Grammars for a model with this `tokenizer.json`.
    pub(crate) fn new(tokenizer: Option<Manifest>) -> Self {
        let (waiting, compiling) = (Semaphore::new(WAITING_MAX), Semaphore::new(1));
        Self { tokenizer, grammars: OnceCell::new(), waiting, compiling }
    }

    /// The state of `request`'s grammar, if it has one, behind the tokens that were drawn before.
    pub(crate) async fn of(&self, request: &Generate, blobs: &Blobs) -> Result<Option<Constraint>, GenerateFrame> {
        let Some(grammar) = request.grammar.clone() else { return Ok(None) };
        if grammar.len() > GRAMMAR_LEN_BYTES_MAX {
            let reason = format!("expected a grammar of at most {GRAMMAR_LEN_BYTES_MAX} bytes, got {}", grammar.len());
            return Err(GenerateFrame::GrammarRefused(reason));
        }
        let _place =
            self.waiting.try_acquire().map_err(|_full| failed(true, "too many grammars wait to be compiled"))?;
        let grammars = self.grammars.get_or_try_init(|| self.read_tokenizer(blobs)).await?.clone();
        // A grammar that is remembered need not wait for others to compile.
        let _turn = match grammars.remembers(&grammar) {
            true => None,
            false => Some(self.compiling.acquire().await.map_err(|e| failed(true, e))?),
        };
        let drawn = request.prompt.len().saturating_sub(request.drawn as usize);
        let (answer, stop_ids) = (request.prompt[drawn..].to_vec(), request.stop_token_ids.clone());
        let constraint = blocking(move || grammars.constrain(&grammar, &answer, &stop_ids)).await;
        constraint.map_err(|e| failed(true, e))?.map(Some).map_err(refused)
    }

    async fn read_tokenizer(&self, blobs: &Blobs) -> Result<Arc<Grammars>, GenerateFrame> {
        let none = || GenerateFrame::GrammarRefused("the model has no tokenizer.json".into());
        let manifest = self.tokenizer.as_ref().ok_or_else(none)?;
        // This server holds the model's files.
        let tokenizer = blobs.fetch(manifest, &[]).await.map_err(|e| failed(true, e))?;
        let grammars = blocking(move || Grammars::new(&tokenizer)).await.map_err(|e| failed(true, e))?;
        grammars.map(Arc::new).map_err(refused)
    }
}
