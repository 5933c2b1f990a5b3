//! On the leader, promotes learners that have caught up and removes learners that never start.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_proto::kontiki::store::v1::change_membership_request::Change;

use crate::server::ServerContext;

const INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval during a new learner's `FAST_PERIOD`, within which it usually catches up.
const FAST_INTERVAL: Duration = Duration::from_millis(20);
const FAST_PERIOD: Duration = Duration::from_secs(5);
/// How long a learner may take to start. That includes receiving a snapshot of the whole store.
const START_TIMEOUT: Duration = Duration::from_mins(30);

pub async fn run(context: Arc<ServerContext>) {
    let mut first_seen: HashMap<u64, Instant> = HashMap::new();
    loop {
        let has_new = first_seen.values().any(|seen| seen.elapsed() < FAST_PERIOD);
        tokio::time::sleep(if has_new { FAST_INTERVAL } else { INTERVAL }).await;
        let mut learners = context.store.members();
        learners.retain(|member| member.is_learner && context.is_leader());
        first_seen.retain(|id, _| learners.iter().any(|learner| learner.id == *id));
        for learner in learners {
            let waited = first_seen.entry(learner.id).or_insert_with(Instant::now).elapsed();
            let (change, outcome) = match learner.name.as_str() {
                "" if waited < START_TIMEOUT => continue,
                "" => (Change::Remove(learner.id), "removed a learner that never started"),
                // A quarantined learner listens on its peer address, but does not vote.
                _ if context.store.divergence().diverged.contains(&learner.id) => continue,
                // Do not promote a learner that is down, because an unavailable voter could break
                // the quorum.
                _ if !is_running(&learner.peer_ur_ls).await => continue,
                _ => (Change::Promote(learner.id), "promoted a learner"),
            };
            match context.store.member_change(change).await {
                Ok(()) => {
                    tracing::info!(
                        name = %learner.name,
                        id = format!("{:x}", learner.id),
                        "{outcome}",
                    );
                }
                Err(error) => tracing::debug!(name = %learner.name, %error, "the learner stays"),
            }
        }
    }
}

async fn is_running(peer_urls: &[String]) -> bool {
    match peer_urls.first().and_then(|url| url.strip_prefix("https://")?.parse().ok()) {
        Some(address) => crate::routes::is_listening(address).await,
        None => false,
    }
}
