//! Publishes the agent's failures outside the kubelet as Node conditions. Each condition exists only while it is true.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use jiff::Timestamp;
use kontiki_api::{
    object::{condition, meta},
    resources::NODES,
};
use kontiki_client::{Client, Patch};
use kontiki_proxy::failures::{Failures, Part};
use serde_json::{Value, json};
use tokio::{sync::watch, time::Instant};

use crate::{cluster::sleep_with_jitter, disk};

pub(crate) const SERVICES: &str = "ServiceProxyFailing";
pub(crate) const POLICIES: &str = "NetworkPolicyFailing";
pub(crate) const DNS: &str = "ClusterDNSFailing";
pub(crate) const DNS_CONFIGURATION: &str = "ClusterDNSMisconfigured";
pub(crate) const RENEWAL: &str = "CertificateRenewalFailing";
pub(crate) const DISK: &str = "DiskNearlyFull";
const ALL: [&str; 6] = [SERVICES, POLICIES, DNS, DNS_CONFIGURATION, RENEWAL, DISK];

const INTERVAL: Duration = Duration::from_secs(1);
/// How often the Node is compared with unchanged failures, and with none. It may have been recreated or restored from a backup.
const RESYNC: (Duration, Duration) = (Duration::from_secs(10), Duration::from_mins(5));
const MESSAGE_CHARS_MAX: usize = 300;

/// The message of each true condition, by type.
type Messages = BTreeMap<&'static str, String>;

/// The sources of the conditions.
pub(super) struct Reporter {
    pub network: Failures,
    /// The error of the last certificate renewal, for an agent that renews its own.
    pub renewal: Option<watch::Receiver<Option<String>>>,
    pub directories: [PathBuf; 2],
}

impl Reporter {
    /// Never returns.
    pub async fn run(self, client: Client, node: String) {
        let mut published: Option<(Messages, Instant)> = None;
        loop {
            sleep_with_jitter(INTERVAL).await;
            let messages = self.messages();
            let resync = if messages.is_empty() { RESYNC.1 } else { RESYNC.0 };
            if published.as_ref().is_none_or(|(last, at)| *last != messages || at.elapsed() > resync) {
                // The kubelet reports an unreachable API.
                published = publish(&client, &node, &messages).await.ok().map(|()| (messages, Instant::now()));
            }
        }
    }

    fn messages(&self) -> Messages {
        let network = self.network.current().into_iter().map(|(part, error)| match part {
            Part::Services(_) => (SERVICES, error),
            Part::Policies => (POLICIES, error),
            Part::DnsServer => (DNS, error),
            Part::DnsConfiguration => (DNS_CONFIGURATION, error),
        });
        let renewal = self.renewal.as_ref().and_then(|error| Some((RENEWAL, error.borrow().clone()?)));
        let disk = self.directories.iter().find_map(|directory| Some((DISK, disk::shortage(directory)?)));
        let excerpt = |error: &str| error.lines().next().unwrap_or_default().chars().take(MESSAGE_CHARS_MAX).collect();
        network.chain(renewal).chain(disk).map(|(type_, error)| (type_, excerpt(&error))).collect()
    }
}

async fn publish(client: &Client, name: &str, messages: &Messages) -> Result<(), kontiki_client::Error> {
    let changes = changes(&client.get(NODES, "", name).await?, messages, Timestamp::now());
    if !changes.is_empty() {
        let patch = Patch::Strategic(json!({ "status": { "conditions": changes } }));
        client.patch::<Value>(NODES, "", name, Some("status"), patch).await?;
    }
    Ok(())
}

/// The items of a strategic merge patch of the Node's conditions.
fn changes(node: &Value, messages: &Messages, now: Timestamp) -> Vec<Value> {
    let now = meta::time(now);
    let change = |type_: &str| match (condition(node, type_), messages.get(type_)) {
        (None, None) => None,
        (Some(_), None) => Some(json!({ "type": type_, "$patch": "delete" })),
        (Some(current), Some(message)) => (current["message"] != *message).then(|| json!({ "type": type_, "message": message })),
        (None, Some(message)) => Some(json!({
            "type": type_, "status": "True", "reason": type_, "message": message,
            "lastTransitionTime": now, "lastHeartbeatTime": now,
        })),
    };
    ALL.into_iter().filter_map(change).collect()
}
