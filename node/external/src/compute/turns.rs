//! A GPU that samplers and trainers use in turns.

use parking_lot::{FairMutex, Mutex};
use std::sync::{Arc, Weak};

/// A sampler that can leave its GPU for a while.
pub(super) trait Sleeper {
    fn sleep(&self);
    fn wake(&self);
}

/// The node's running samplers.
#[derive(Debug)]
pub(super) struct Samplers<S> {
    running: Mutex<Vec<Weak<S>>>,
    /// Held during a trainer's turn, and while a sampler starts and takes its memory.
    gpu: FairMutex<()>,
}

impl<S> Default for Samplers<S> {
    fn default() -> Self {
        Self { running: Mutex::default(), gpu: FairMutex::default() }
    }
}

impl<S: Sleeper> Samplers<S> {
    pub(super) fn all(&self) -> Vec<Arc<S>> {
        self.running.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Calls `start` between two turns of a trainer.
    pub(super) fn between_turns<T>(&self, start: impl FnOnce() -> T) -> T {
        let _gpu = self.gpu.lock();
        start()
    }

    /// Adds a sampler that has started [between two turns](Self::between_turns).
    pub(super) fn add(&self, sampler: &Arc<S>) {
        let mut running = self.running.lock();
        running.retain(|sampler| sampler.strong_count() > 0);
        running.push(Arc::downgrade(sampler));
    }

    /// Calls `work` while all samplers sleep. It must have left the GPU when it returns.
    pub(super) fn asleep<T>(&self, work: impl FnOnce() -> T) -> T {
        let _gpu = self.gpu.lock();
        self.all().iter().for_each(|sampler| sampler.sleep());
        let done = work();
        self.all().iter().for_each(|sampler| sampler.wake());
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Recorded(&'static str, Arc<Mutex<Vec<String>>>);

    impl Sleeper for Recorded {
        fn sleep(&self) {
            self.1.lock().push(format!("{} sleeps", self.0));
        }
        fn wake(&self) {
            self.1.lock().push(format!("{} wakes", self.0));
        }
    }

    #[test]
    fn samplers_sleep_through_a_turn_and_none_starts_within_it() {
        let (samplers, events) = (Samplers::default(), Arc::new(Mutex::new(Vec::new())));
        let start = |name| {
            samplers.between_turns(|| {
                events.lock().push(format!("{name} starts"));
                let sampler = Arc::new(Recorded(name, events.clone()));
                samplers.add(&sampler);
                sampler
            })
        };
        let _first = start("a");
        drop(start("ended"));
        std::thread::scope(|scope| {
            samplers.asleep(|| {
                scope.spawn(|| drop(start("b")));
                std::thread::sleep(std::time::Duration::from_millis(50));
                events.lock().push("training".into());
            });
        });
        assert_eq!(*events.lock(), ["a starts", "ended starts", "a sleeps", "training", "a wakes", "b starts"]);
    }
}
