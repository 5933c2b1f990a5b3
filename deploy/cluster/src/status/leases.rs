//! Observes whether a scheduler and the controllers run, through their Leases. That works wherever
//! they run, and for Kubernetes' own.

use std::time::Duration;

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::resources::LEASES;
use kontiki_client::Client;
use kontiki_host::lasting_failures::Failure;
use kontiki_node::lease_report::{CONTROLLERS_LEASE, Lease, NAMESPACE, SCHEDULER_LEASE};
use tokio::time::Instant;

use super::observe::{REQUEST_TIMEOUT, with_timeout};
use crate::protocol::Member;

/// The range of Lease durations that is waited for: those of Kontiki and of Kubernetes.
const DURATION_MIN_SECONDS: u64 = 4;
const DURATION_MAX_SECONDS: u64 = 15;
/// How long a candidate may take to acquire a Lease that has expired.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A component that is active only while it holds its Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    Scheduler,
    Controllers,
}

impl Component {
    pub fn lease(self) -> &'static str {
        match self {
            Self::Scheduler => SCHEDULER_LEASE,
            Self::Controllers => CONTROLLERS_LEASE,
        }
    }

    /// Whether the server reports that it runs the component.
    pub fn is_built_into(self, server: &Member) -> bool {
        server.status.as_ref().is_some_and(|status| match self {
            Self::Scheduler => status.has_scheduler == Some(true),
            Self::Controllers => status.has_controllers == Some(true),
        })
    }
}

/// The state of a component that the cluster needs. `holder` is a host name.
#[derive(Debug, PartialEq, Eq)]
pub enum Leadership {
    Active {
        holder: String,
        failures: Vec<Failure>,
    },
    /// The Lease is not renewed, and no candidate takes it. A released Lease has no holder.
    Expired {
        holder: String,
    },
    /// There is no Lease.
    NeverStarted,
}

fn duration(lease: &Lease) -> Duration {
    let seconds = lease.spec.lease_duration_seconds;
    Duration::from_secs(seconds.clamp(DURATION_MIN_SECONDS, DURATION_MAX_SECONDS))
}

/// Whether `current` shows a live holder. A renewal since `first` shows it whatever the holder's
/// clock; a recent time only saves the wait for one.
fn is_held(first: &Lease, current: &Lease, now: Timestamp) -> bool {
    let renewed = current.spec.renew_time;
    let is_recent =
        renewed.is_some_and(|time| now.duration_since(time).unsigned_abs() <= duration(current));
    !current.spec.holder_identity.is_empty() && (is_recent || renewed != first.spec.renew_time)
}

fn holder(lease: &Lease) -> String {
    let identity = lease.spec.holder_identity.as_str();
    identity.rsplit_once('_').map_or(identity, |(host, _)| host).to_owned()
}

async fn read(client: &Client, component: Component) -> Result<Option<Lease>> {
    with_timeout(REQUEST_TIMEOUT, async {
        match client.get(LEASES, NAMESPACE, component.lease()).await {
            Err(error) if error.is_not_found() => Ok(None),
            lease => Ok(Some(lease?)),
        }
    })
    .await
}

/// Waits for as long as a change of leader may take, unless the Lease is held. Returns `None` for a
/// component that has never run and is not `is_needed`.
pub async fn observe(
    client: &Client,
    component: Component,
    is_needed: bool,
) -> Result<Option<Leadership>> {
    let mut current = read(client, component).await?;
    if current.is_none() && !is_needed {
        return Ok(None);
    }
    let first = current.clone().unwrap_or_default();
    let deadline = Instant::now() + duration(&first) + TAKEOVER_TIMEOUT;
    let leadership = loop {
        match current {
            Some(lease) if is_held(&first, &lease, Timestamp::now()) => {
                break Leadership::Active { holder: holder(&lease), failures: lease.failures() };
            }
            _ if Instant::now() <= deadline => {}
            Some(lease) => break Leadership::Expired { holder: holder(&lease) },
            None => break Leadership::NeverStarted,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        current = read(client, component).await?;
    };
    Ok(Some(leadership))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lease_is_held_if_it_is_recent_or_renewed_whatever_the_clocks() {
        let at = |second: i64| Timestamp::from_second(1_800_000_000 + second).unwrap();
        let lease = |holder: &str, second: i64| {
            let spec = json!({"holderIdentity": holder, "renewTime": at(second)});
            serde_json::from_value::<Lease>(json!({"spec": spec})).unwrap()
        };
        for (first, current, expected) in [
            (lease("a", -3), lease("a", -3), true),
            (lease("a", -5), lease("a", -5), false),
            (lease("a", 9000), lease("a", 9000), false),
            (lease("a", -9000), lease("a", -8999), true),
            (lease("a", -9), lease("", 0), false),
            (Lease::default(), lease("a", -9000), true),
            (Lease::default(), Lease::default(), false),
        ] {
            assert_eq!(is_held(&first, &current, at(0)), expected, "{first:?} {current:?}");
        }
    }
}
