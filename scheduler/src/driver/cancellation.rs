//! Cancels a binding in progress: a pod that is still waiting for volumes or devices can be
//! preempted without being deleted.

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The cancellation state of one binding. Invariant: a cancelled binding is never sent.
#[derive(Default)]
pub struct BindCancellation {
    token: CancellationToken,
    /// Whether the binding is committed, so that it cannot be cancelled.
    is_committed: Mutex<bool>,
}

impl BindCancellation {
    /// Cancels the binding. Returns false if it is already committed.
    pub fn cancel(&self) -> bool {
        let is_committed = self.is_committed.lock();
        if !*is_committed {
            self.token.cancel();
        }
        !*is_committed
    }

    /// Commits the binding. Returns false if it is already cancelled.
    pub fn commit(&self) -> bool {
        let mut is_committed = self.is_committed.lock();
        *is_committed = !self.token.is_cancelled();
        *is_committed
    }

    /// Waits until the binding is cancelled.
    pub async fn cancelled(&self) {
        self.token.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binding_is_either_committed_or_cancelled() {
        let early = BindCancellation::default();
        let late = BindCancellation::default();
        assert!(early.cancel() && !early.commit());
        assert!(late.commit() && !late.cancel());
    }
}
