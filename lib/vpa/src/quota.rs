//! Predicts whether the ResourceQuotas of a namespace admit a new pod.

use jiff::Timestamp;
use kontiki_api::{
    object::Pointer,
    quota::{AdmitError, Change, Evaluator, ResourceList, admit},
};
use serde_json::Value;

/// Adds a new pod's usage to `status.used` of each quota. If any quota rejects the pod, returns the
/// reason and leaves all quotas unchanged.
pub fn charge(quotas: &mut [Value], pod: &Value, now: Timestamp) -> Result<(), AdmitError> {
    let change = Change {
        evaluator: Evaluator::new("", "pods"),
        object: pod,
        old: &Value::Null,
        is_status: false,
    };
    let charges: Vec<ResourceList> =
        quotas.iter().map(|quota| admit(&change, quota, now)).collect::<Result<_, _>>()?;
    for (quota, mut charge) in quotas.iter_mut().zip(charges) {
        if let Some(used) = quota.at_mut("/status/used") {
            charge.add_all(&ResourceList::parse(Some(&*used)));
            *used = charge.to_value();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn charges_accumulate_until_a_quota_is_exceeded() {
        let status = json!({"hard": {"requests.cpu": "1"}, "used": {"requests.cpu": "100m"}});
        let mut quotas = [json!({"metadata": {"name": "team"}, "status": status})];
        let pod = json!({
            "spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "500m"}}}]},
        });
        assert_eq!(charge(&mut quotas, &pod, Timestamp::UNIX_EPOCH), Ok(()));
        assert!(
            charge(&mut quotas, &pod, Timestamp::UNIX_EPOCH)
                .unwrap_err()
                .to_string()
                .starts_with("exceeded quota: team")
        );
        assert_eq!(quotas[0]["status"]["used"]["requests.cpu"], "600m");
    }
}
