//! Publishes the lasting failures of the controllers or the scheduler in an annotation of their
//! Lease, the one object that they may write wherever they run.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::{object::Metadata, resources::LEASES};
use kontiki_client::{Client, Error};
use kontiki_host::lasting_failures::{self, Failure, Scope};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::sleep_with_jitter;

pub const NAMESPACE: &str = "kube-system";
pub const CONTROLLERS_LEASE: &str = "kube-controller-manager";
pub const SCHEDULER_LEASE: &str = "kube-scheduler";
const ANNOTATION: &str = "kontiki.io/failures";
/// A write can conflict with one renewal of the Lease. The interval leaves time for the next.
const INTERVAL: Duration = Duration::from_secs(3);

/// The fields of a component's Lease that show its holder and that holder's failures.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Lease {
    metadata: Metadata,
    pub spec: LeaseSpec,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LeaseSpec {
    /// Empty once the Lease is released.
    pub holder_identity: String,
    pub lease_duration_seconds: u64,
    pub acquire_time: Option<Timestamp>,
    pub renew_time: Option<Timestamp>,
}

/// The value of the annotation.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    /// Identifies the holder's term.
    acquire_time: Option<Timestamp>,
    failures: Vec<Failure>,
}

impl Lease {
    /// The failures of the current holder. Those of an earlier term are ignored, because a new
    /// holder writes nothing while it has none.
    #[must_use]
    pub fn failures(&self) -> Vec<Failure> {
        let annotation = self.metadata.annotations.get(ANNOTATION);
        let report = annotation.and_then(|text| serde_json::from_str::<Report>(text).ok());
        let current = report.filter(|report| report.acquire_time == self.spec.acquire_time);
        current.map(|report| report.failures).unwrap_or_default()
    }
}

/// The Lease with `current` as its failures, unless it has them or another process holds it.
fn annotate(mut object: Value, identity: &str, current: &[Failure]) -> Option<Value> {
    let lease = Lease::deserialize(&object).ok()?;
    if lease.spec.holder_identity != identity || lease.failures() == current {
        return None;
    }
    let report = Report { acquire_time: lease.spec.acquire_time, failures: current.to_vec() };
    object["metadata"]["annotations"][ANNOTATION] = json!(report).to_string().into();
    Some(object)
}

/// Keeps the annotation up to date whenever `identity` holds the Lease. Never returns, and sends no
/// request while nothing fails.
pub(crate) async fn run(client: Client, name: &str, identity: String, scopes: &[Scope]) {
    let mut may_have_failures = false;
    loop {
        sleep_with_jitter(INTERVAL).await;
        let current = lasting_failures::list(scopes);
        if current.is_empty() && !may_have_failures {
            continue;
        }
        let publish = async {
            let lease = client.get(LEASES, NAMESPACE, name).await?;
            if let Some(lease) = annotate(lease, &identity, &current) {
                client.update::<Value>(LEASES, NAMESPACE, name, &lease).await?;
            }
            Ok::<_, Error>(())
        };
        // Retry without logging: leader election already reports a Lease that cannot be written.
        may_have_failures = publish.await.is_err() || !current.is_empty();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_written_by_the_holder_and_end_with_its_term() {
        let failures = |lease: &Value| Lease::deserialize(lease).unwrap().failures();
        let spec = json!({"holderIdentity": "a", "acquireTime": "2026-01-01T00:00:00.000000Z"});
        let lease = json!({"metadata": {}, "spec": spec});
        let current = [Failure { action: "work".to_owned(), ..Failure::default() }];
        assert_eq!(annotate(lease.clone(), "a", &[]), None);
        assert_eq!(annotate(lease.clone(), "b", &current), None);
        let mut lease = annotate(lease, "a", &current).unwrap();
        assert_eq!(failures(&lease), current);
        assert_eq!(failures(&annotate(lease.clone(), "a", &[]).unwrap()), []);
        lease["spec"]["acquireTime"] = "2026-01-01T00:00:09.000000Z".into();
        assert_eq!(failures(&lease), []);
    }
}
