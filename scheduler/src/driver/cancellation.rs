//! Cancels a binding in progress: a pod that is still waiting for volumes or devices can be preempted without being deleted.

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Whether a pod was called back. Invariant: one that was does not get its node any more.
#[derive(Default)]
pub struct BindCancellation {
    called: CancellationToken,
    /// Whether the pod is given its node by now.
    is_late: Mutex<bool>,
}

impl BindCancellation {
    /// Calls the pod back; says whether there was still time.
    pub fn call(&self) -> bool {
        let is_late = self.is_late.lock();
        if !*is_late {
            self.called.cancel();
        }
        !*is_late
    }

    /// Ends the time for that; says whether the pod may have its node.
    pub fn end(&self) -> bool {
        let mut is_late = self.is_late.lock();
        *is_late = !self.called.is_cancelled();
        *is_late
    }

    /// Waits until the pod is called back.
    pub async fn called(&self) {
        self.called.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_gets_its_node_or_is_called_back() {
        let (early, late) = (BindCancellation::default(), BindCancellation::default());
        assert!(early.call() && !early.end());
        assert!(late.end() && !late.call());
    }
}
