//! Why a server does not serve or train a model now, and how long it waits before it tries again.

use starling_protocol::ModelName;
use starling_protocol::record::UnservedModel;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The pause after a first failure; it doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A failure counts as a first one after so long without any. A large model takes minutes to load and to fail.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(1800);

/// Failures of an engine or a trainer in a row.
#[derive(Debug)]
struct Failures {
    why: String,
    pause: Duration,
    last: Instant,
}

impl Failures {
    fn note(all: &mut BTreeMap<ModelName, Self>, model: &ModelName, why: String) -> Duration {
        let recent = all.get(model).filter(|before| before.last.elapsed() < FORGOTTEN_AFTER);
        let pause = recent.map_or(PAUSE_FIRST, |before| (2 * before.pause).min(PAUSE_MAX));
        all.insert(model.clone(), Self { why, pause, last: Instant::now() });
        pause
    }

    fn pause_left(&self) -> Option<Duration> {
        self.pause.checked_sub(self.last.elapsed()).filter(|left| !left.is_zero())
    }
}

#[derive(Debug, Default)]
pub(super) struct Troubles {
    unserved: BTreeMap<ModelName, UnservedModel>,
    engines: BTreeMap<ModelName, Failures>,
    trainers: BTreeMap<ModelName, Failures>,
}

impl Troubles {
    pub(super) fn unserved(&self) -> impl Iterator<Item = &UnservedModel> {
        self.unserved.values()
    }

    pub(super) fn why_unserved(&self, model: &ModelName) -> Option<UnservedModel> {
        self.unserved.get(model).cloned()
    }

    /// Notes why an engine for `model` is starting, unless a reason for that is known. Returns whether that is news.
    pub(super) fn note_loading(&mut self, model: &ModelName, why: &str) -> bool {
        let is_news = self.unserved.get(model).is_none_or(|known| !known.restarts);
        if is_news {
            let loading = UnservedModel { model: model.clone(), reason: why.to_owned(), restarts: true };
            self.unserved.insert(model.clone(), loading);
        }
        is_news
    }

    /// Notes why the server starts no engine for `model`. Returns whether that is news.
    pub(super) fn note_unfit(&mut self, model: &ModelName, reason: String) -> bool {
        let now = UnservedModel { model: model.clone(), reason, restarts: false };
        self.unserved.insert(model.clone(), now.clone()) != Some(now)
    }

    /// Notes that `model` is served, or need not be. Returns whether that is news.
    pub(super) fn note_fine(&mut self, model: &ModelName) -> bool {
        self.unserved.remove(model).is_some()
    }

    pub(super) fn note_engine_failure(&mut self, model: &ModelName, why: &str) {
        let pause = Failures::note(&mut self.engines, model, why.to_owned());
        let reason = format!("the engine has failed, and is restarted after {pause:?}: {why}");
        tracing::warn!(%model, "{reason}");
        self.unserved.insert(model.clone(), UnservedModel { model: model.clone(), reason, restarts: true });
    }

    /// How long a new engine for `model` still has to wait.
    pub(super) fn engine_pause(&self, model: &ModelName) -> Option<Duration> {
        self.engines.get(model)?.pause_left()
    }

    pub(super) fn note_trainer_failure(&mut self, model: &ModelName, why: String) {
        Failures::note(&mut self.trainers, model, why);
    }

    pub(super) fn note_step(&mut self, model: &ModelName) {
        self.trainers.remove(model);
    }

    /// The cause with which the last trainer for `model` failed, unless a step has succeeded since.
    pub(super) fn trainer_failure(&self, model: &ModelName) -> Option<&str> {
        self.trainers.get(model)?.why.lines().next()
    }

    /// Why a new trainer for `model` still has to wait.
    pub(super) fn trainer_pause(&self, model: &ModelName) -> Option<String> {
        let Failures { why, pause, .. } = self.trainers.get(model).filter(|f| f.pause_left().is_some())?;
        Some(format!("the trainer has failed, and is restarted after {pause:?}: {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_double_up_to_a_limit_and_begin_anew_after_a_quiet_time() {
        let (mut troubles, model) = (Troubles::default(), ModelName::new("m").unwrap());
        let mut fail = || {
            troubles.note_engine_failure(&model, "it died");
            troubles.engine_pause(&model).unwrap().as_millis() / 500
        };
        let pauses: Vec<_> = (0..12).map(|_| fail()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600], "in half seconds");
        tokio::time::advance(FORGOTTEN_AFTER).await;
        assert_eq!(fail(), 1);
        tokio::time::advance(PAUSE_FIRST).await;
        assert_eq!(troubles.engine_pause(&model), None);
    }
}
