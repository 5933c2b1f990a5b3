//! Detects that this member has had no leader for too long. Its data may then be stale and must not
//! be served as current.

use kontiki_store::kv::Leadership;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::limits::LEADER_LOSS_TIMEOUT;

/// Returns a flag that is set after `LEADER_LOSS_TIMEOUT` without a leader, and cleared when there
/// is one again.
pub fn monitor(
    mut leadership: watch::Receiver<Leadership>,
    shutdown: CancellationToken,
) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        let mut lost_at = None;
        loop {
            if leadership.borrow_and_update().leader_id.is_some() {
                lost_at = None;
                sender.send_replace(false);
            } else {
                lost_at.get_or_insert_with(tokio::time::Instant::now);
            }
            let waiting = lost_at.filter(|_| !*sender.borrow());
            let deadline = waiting
                .map(|lost_at| lost_at + LEADER_LOSS_TIMEOUT)
                .unwrap_or_else(tokio::time::Instant::now);
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(deadline), if waiting.is_some() => {
                    sender.send_replace(true);
                }
                () = shutdown.cancelled() => return,
            }
        }
    });
    receiver
}
