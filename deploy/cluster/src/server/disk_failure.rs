//! Keeps a server's agent running after a failed disk has stopped the server.
//!
//! A new process could not start on that disk. Without the agent, nothing would report the failure,
//! probe the pods or serve their DNS.

use std::path::PathBuf;

use kontiki_node::disk_check::{self, Outcome, TICK};
use tokio_util::sync::CancellationToken;

/// Cancels `agent` once `server` is cancelled and the disk of `data_dir` accepts a write. Returns
/// without a write if `agent` is cancelled first, as by a signal.
pub(super) async fn stop_agent_after_server(
    server: CancellationToken,
    agent: CancellationToken,
    data_dir: PathBuf,
) {
    let wait = async {
        server.cancelled().await;
        let Outcome::Failed(error) = disk_check::write(&data_dir).await else { return };
        tracing::error!(
            error,
            "the server has stopped; its agent keeps running until the disk accepts writes"
        );
        while matches!(disk_check::write(&data_dir).await, Outcome::Failed(_)) {
            tokio::time::sleep(TICK).await;
        }
    };
    agent.run_until_cancelled(wait).await;
    agent.cancel();
}
