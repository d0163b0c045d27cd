//! Constrained decoding: the tokens that a grammar allows next. Parsing and masks are llguidance's.
//!
//! [`Grammars`] belongs to one vocabulary: it compiles grammars and remembers them. A [`Constraint`] is one answer's
//! place in its grammar. Neither compiling nor masks run on an engine's thread: a mask is made on threads of its own,
//! while the model computes the logits that it will meet (`infer/scheduler.rs`).

mod mask;
mod replay;

pub use mask::{MaskTable, TokenMask};
pub use replay::{ConstrainedCompletion, ReplayLimits, ReplayReport, replay};

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use llguidance::api::{GrammarInit, ParserLimits, TopLevelGrammar};
use llguidance::toktrie::{ApproximateTokEnv, SimpleVob, TokEnv, TokRxInfo, TokTrie};
use llguidance::{Matcher, ParserFactory, token_bytes_from_tokenizer_json};
use parking_lot::Mutex;
use starling_machine::threads;

use crate::EngineError;

/// Compiled grammars that are kept for a vocabulary. With [`limits`] the lexers of all take at most 16 × 16 Ki × 2 KB =
/// 512 MiB; those of usual schemas have some hundred states, so some MiB.
const REMEMBERED: usize = 16;
/// Threads for masks. One answer's mask takes some 50 µs, so two threads serve a batch of 64 within a decoding step.
const THREADS: usize = 2;
/// The niceness of a node's engines, whose steps wait for the masks.
const NICE: i32 = 10;

/// Bounds for a caller's grammar: by llguidance's own figures 10 ms to build its lexer, 5 ms a mask.
fn limits() -> ParserLimits {
    ParserLimits {
        initial_lexer_fuel: 500_000,
        step_lexer_fuel: 50_000,
        step_max_items: 20_000,
        max_lexer_states: 16 << 10,
        max_grammar_size: 100_000,
        verbose_errors: false,
        ..ParserLimits::default()
    }
}

/// The compiled grammars of one vocabulary.
pub struct Grammars {
    factory: ParserFactory,
    /// Stands for the end of an answer, whichever tokens end it: an id beyond the vocabulary.
    end: u32,
    /// Compiled grammars, the last used one at the end.
    known: Mutex<Vec<(String, Matcher)>>,
    masks: Arc<rayon::ThreadPool>,
}

impl fmt::Debug for Grammars {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Grammars").field("vocabulary", &self.end).finish_non_exhaustive()
    }
}

fn refused(reason: impl fmt::Display) -> EngineError {
    // The rest of the text describes llguidance's state, not the caller's mistake.
    let reason = reason.to_string();
    let reason = reason.split("\n<").next().unwrap_or_default().trim().to_owned();
    EngineError::Grammar { reason }
}

/// Turns a panic into an error. llguidance catches its own panics where it parses, but not elsewhere.
fn guarded<T>(what: &str, f: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
    catch_unwind(AssertUnwindSafe(f)).unwrap_or_else(|_panic| Err(refused(format_args!("{what} failed"))))
}

impl Grammars {
    /// The threads that compute masks.
    #[must_use]
    pub fn mask_threads(&self) -> &rayon::ThreadPool {
        &self.masks
    }

    /// The grammars for the tokens of a `tokenizer.json`. Takes some 100 ms for a large vocabulary.
    ///
    /// # Errors
    /// `Grammar` if the file does not say which bytes its tokens stand for; `Threads`.
    pub fn new(tokenizer_json: &[u8]) -> Result<Self, EngineError> {
        let masks = threads::pool(THREADS, NICE, "starling-grammar");
        let masks = Arc::new(masks.map_err(|e| EngineError::Threads { what: e.to_string() })?);
        guarded("reading the tokenizer", || {
            let tokenizer = serde_json::from_slice(tokenizer_json).map_err(refused)?;
            let mut tokens = token_bytes_from_tokenizer_json(&tokenizer).map_err(refused)?;
            let end = u32::try_from(tokens.len()).map_err(refused)?;
            tokens.push(b"\xff<end>".to_vec());
            let trie = TokTrie::from(&TokRxInfo::new(end + 1, end), &tokens);
            let env: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
            let mut factory = ParserFactory::new_simple(&env).map_err(refused)?;
            factory.quiet();
            *factory.limits_mut() = limits();
            Ok(Self { factory, end, known: Mutex::default(), masks })
        })
    }

    /// The place behind the tokens `answer` in `grammar`, with the tokens that may follow. The answer may end with
    /// `stop_ids` where the grammar is complete. Compiling takes milliseconds, unless the grammar is remembered.
    ///
    /// # Errors
    /// `Grammar` if it does not compile, is too large, or the tokens do not match it.
    pub fn constrain(&self, grammar: &str, answer: &[u32], stop_ids: &[u32]) -> Result<Constraint, EngineError> {
        guarded("the grammar", || {
            let mut matcher = self.matcher(grammar)?;
            matcher.consume_tokens(answer).map_err(refused)?;
            let (stop_ids, masks) = (stop_ids.into(), Arc::clone(&self.masks));
            let (source, env, next) = (grammar.into(), self.factory.tok_env().clone(), Ok(Allowed::default()));
            let mut constraint = Constraint { matcher, source, env, end: self.end, stop_ids, masks, next };
            constraint.next = constraint.allowed();
            match &constraint.next {
                Ok(_) => Ok(constraint),
                Err(reason) => Err(refused(reason)),
            }
        })
    }

    /// Whether `grammar` is compiled already.
    #[must_use]
    pub fn remembers(&self, grammar: &str) -> bool {
        self.known.lock().iter().any(|(text, _)| text == grammar)
    }

    fn forget(&self, grammar: &str) {
        self.known.lock().retain(|(text, _)| text != grammar);
    }

    /// A matcher at the grammar's beginning. Matchers of one grammar share the states of its lexer.
    fn matcher(&self, grammar: &str) -> Result<Matcher, EngineError> {
        let known = || self.known.lock();
        {
            let mut known = known();
            if let Some(at) = known.iter().position(|(text, _)| text == grammar) {
                let entry = known.remove(at);
                let matcher = entry.1.clone();
                known.push(entry);
                return Ok(matcher);
            }
        }
        let init = GrammarInit::Serialized(TopLevelGrammar::from_lark(grammar.to_owned()));
        let parser = self.factory.create_parser_from_init_default(init).map_err(refused)?;
        let matcher = Matcher::new(Ok(parser));
        let mut known = known();
        if known.len() == REMEMBERED {
            known.remove(0);
        }
        known.push((grammar.to_owned(), matcher.clone()));
        Ok(matcher)
    }
}

/// The allowed continuations of an answer.
#[derive(Clone, Debug, Default)]
struct Allowed {
    /// Tokens that may follow, including those that end the answer.
    tokens: SimpleVob,
    /// The text that must come next, however it is cut into tokens.
    forced: Vec<u8>,
}

/// One answer's place in its grammar.
#[derive(Clone)]
pub struct Constraint {
    matcher: Matcher,
    source: Arc<str>,
    env: TokEnv,
    end: u32,
    stop_ids: Arc<[u32]>,
    masks: Arc<rayon::ThreadPool>,
    next: Result<Allowed, String>,
}

impl fmt::Debug for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Constraint").field("next", &self.next).finish_non_exhaustive()
    }
}

impl Constraint {
    /// The grammar's text.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// The tokens that may end the completion where the grammar is complete.
    #[must_use]
    pub fn stop_ids(&self) -> &[u32] {
        &self.stop_ids
    }

    /// The bytes of each token as llguidance has them, and last those of the token that stands for the end.
    pub fn vocabulary(&self) -> impl Iterator<Item = &[u8]> {
        (0..=self.end).map(|id| self.env.tok_trie().token(id))
    }

    /// The tokens that may follow, as a set over the vocabulary; ids beyond its end are not in it.
    ///
    /// # Errors
    /// `Grammar` when the grammar turned out too large on the way.
    pub fn next(&self) -> Result<&SimpleVob, EngineError> {
        self.next.as_ref().map(|a| &a.tokens).map_err(refused)
    }

    /// Whether `token`, one of the allowed tokens, was no choice: no other token, or no other text, can follow.
    #[must_use]
    pub fn forces(&self, token: u32) -> bool {
        let Ok(Allowed { tokens, forced }) = &self.next else { return false };
        is_prefix(&self.env, token, forced) || tokens.num_set() == 1
    }

    /// Moves behind `token` and finds the tokens that may follow there.
    pub fn advance(&mut self, token: u32) {
        let gone = catch_unwind(AssertUnwindSafe(|| {
            self.matcher.consume_token(token).map_err(|e| e.to_string())?;
            self.allowed()
        }));
        self.next = gone.unwrap_or_else(|_panic| Err("the grammar failed".into()));
    }

    /// [`Constraint::advance`] on a thread for masks. The channel closes without a message if that thread is gone.
    pub fn advance_aside(mut self: Box<Self>, token: u32) -> Receiver<Box<Self>> {
        let (back, arrives) = sync_channel(1);
        let masks = Arc::clone(&self.masks);
        masks.spawn(move || {
            self.advance(token);
            let _ = back.send(self);
        });
        arrives
    }

    fn allowed(&mut self) -> Result<Allowed, String> {
        let forced = forced_text(&self.matcher);
        Ok(Allowed { tokens: allowed_tokens(&mut self.matcher, self.end, &self.stop_ids)?, forced })
    }
}

/// See [`Allowed::forced`].
fn forced_text(matcher: &Matcher) -> Vec<u8> {
    // A copy is asked: the question makes a matcher go on as if it had read that text, and then it knows no special
    // token in it.
    matcher.clone().compute_ff_bytes()
}

/// Whether `text` begins with the bytes of `token`.
fn is_prefix(env: &TokEnv, token: u32, text: &[u8]) -> bool {
    let bytes = env.tok_trie().token(token);
    !bytes.is_empty() && text.starts_with(bytes)
}

/// See [`Allowed::tokens`], and [`Grammars::end`].
fn allowed_tokens(matcher: &mut Matcher, end: u32, stop_ids: &[u32]) -> Result<SimpleVob, String> {
    let mut tokens = matcher.compute_mask_or_eos().map_err(|e| e.to_string())?;
    let ends = tokens.is_allowed(end);
    tokens.disallow_token(end);
    // A token that ends answers does so anywhere.
    for &id in stop_ids.iter().filter(|id| **id < end) {
        tokens.set(id as usize, ends);
    }
    if tokens.is_zero() {
        return Err("no token of the vocabulary may follow".into());
    }
    Ok(tokens)
}

#[cfg(test)]
#[path = "grammar_tests.rs"]
mod tests;
