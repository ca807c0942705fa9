//! Lets the receiver of a watch close it while the changes arrive by another way, and resume it without a new list.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The switch that pauses and resumes a watch (see [`Resource::paused_by`](crate::Resource::paused_by)). Clones refer to the
/// same switch.
#[derive(Debug, Clone, Default)]
pub struct Pause(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    resumed: Notify,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Running,
    Paused,
    Resuming(Resumption),
}

/// What the receiver knows when a watch resumes.
#[derive(Debug)]
pub(super) struct Resumption {
    pub(super) version: Option<u64>,
    pub(super) names: Vec<String>,
}

impl Pause {
    /// Closes the watch. Call this only while handling its [`Event::Progress`](crate::Event::Progress).
    pub fn begin(&self) {
        *self.0.state.lock() = State::Paused;
    }

    /// Resumes the watch after the resource version `version`, or with a new list of all objects. `names` has the objects that
    /// the receiver knows by now. While handling `Progress`, this also restarts a watch that is not paused.
    pub fn end(&self, version: Option<u64>, names: Vec<String>) {
        *self.0.state.lock() = State::Resuming(Resumption { version, names });
        self.0.resumed.notify_one();
    }

    pub(crate) fn has_begun(&self) -> bool {
        !matches!(*self.0.state.lock(), State::Running)
    }

    /// Waits until the pause ends. Cancel-safe.
    pub(super) async fn ended(&self) -> Resumption {
        loop {
            if let Some(resumption) = self.take_resumption() {
                return resumption;
            }
            self.0.resumed.notified().await;
        }
    }

    fn take_resumption(&self) -> Option<Resumption> {
        let mut state = self.0.state.lock();
        match std::mem::take(&mut *state) {
            State::Resuming(resumption) => Some(resumption),
            other => {
                *state = other;
                None
            }
        }
    }
}
