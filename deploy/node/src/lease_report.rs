//! Publishes the lasting failures of the controllers or the scheduler in an annotation of their
//! Lease, the one object that they may write wherever they run.

use std::time::Duration;

use kontiki_api::{object::text, resources::LEASES};
use kontiki_client::{Client, Error};
use kontiki_host::lasting_failures::{self, Failure, Scope};
use serde_json::{Value, json};

use crate::sleep_with_jitter;

pub const NAMESPACE: &str = "kube-system";
pub const CONTROLLERS_LEASE: &str = "kube-controller-manager";
pub const SCHEDULER_LEASE: &str = "kube-scheduler";
const ANNOTATION: &str = "kontiki.io/failures";
/// A write can conflict with one renewal of the Lease. The interval leaves time for the next.
const INTERVAL: Duration = Duration::from_secs(3);

/// The failures of the Lease's current holder. Those of an earlier term are ignored, because a new
/// holder writes nothing while it has none.
#[must_use]
pub fn failures(lease: &Value) -> Vec<Failure> {
    let annotation = lease["metadata"]["annotations"][ANNOTATION].as_str().unwrap_or_default();
    let mut report: Value = serde_json::from_str(annotation).unwrap_or_default();
    if !report.is_object() || report["acquireTime"] != lease["spec"]["acquireTime"] {
        return Vec::new();
    }
    serde_json::from_value(report["failures"].take()).unwrap_or_default()
}

/// The Lease with `current` as its failures, unless it has them or another process holds it.
fn annotate(mut lease: Value, identity: &str, current: &[Failure]) -> Option<Value> {
    if text(&lease, "/spec/holderIdentity") != identity || failures(&lease) == current {
        return None;
    }
    let report = json!({ "acquireTime": lease["spec"]["acquireTime"], "failures": current });
    lease["metadata"]["annotations"][ANNOTATION] = report.to_string().into();
    Some(lease)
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
        let lease = json!({"metadata": {}, "spec": {"holderIdentity": "a", "acquireTime": "1"}});
        let current = [Failure { action: "work".to_owned(), ..Failure::default() }];
        assert_eq!(annotate(lease.clone(), "a", &[]), None);
        assert_eq!(annotate(lease.clone(), "b", &current), None);
        let mut lease = annotate(lease, "a", &current).unwrap();
        assert_eq!(failures(&lease), current);
        assert_eq!(failures(&annotate(lease.clone(), "a", &[]).unwrap()), []);
        lease["spec"]["acquireTime"] = "2".into();
        assert_eq!(failures(&lease), []);
    }
}
