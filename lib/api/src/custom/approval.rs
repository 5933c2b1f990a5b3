//! The approval annotation that a CRD needs in order to extend one of Kubernetes' protected API
//! groups.
//!
//! <https://github.com/kubernetes/enhancements/pull/1111>

use jiff::Timestamp;
use serde_json::Value;

use crate::object::{meta, set_condition, text};

/// The annotation's key.
pub const APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";
const CONDITION: &str = "KubernetesAPIApprovalPolicyConformant";
const SEE_ALSO: &str = "see https://github.com/kubernetes/enhancements/pull/1111";

/// The approval state of a CRD in a protected group. Each variant holds the condition's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Approval {
    /// The annotation is the URL of the approval.
    Approved(String),
    /// The annotation starts with `unapproved`.
    Bypassed(String),
    /// The annotation is absent or empty.
    Missing(String),
    /// The annotation has any other value.
    Invalid(String),
}

impl Approval {
    /// The CRD's approval state; `None` if its group is not protected.
    #[must_use]
    pub fn from_crd(crd: &Value) -> Option<Self> {
        let group = text(crd, "/spec/group");
        let is_protected = ["k8s.io", "kubernetes.io"]
            .iter()
            .any(|domain| group == *domain || group.ends_with(&format!(".{domain}")));
        let annotation = meta::annotation(crd, APPROVAL_ANNOTATION).unwrap_or_default();
        let is_url = annotation
            .split_once("://")
            .is_some_and(|(scheme, host)| !scheme.is_empty() && !host.is_empty());
        is_protected.then(|| {
            if annotation.is_empty() {
                Self::Missing(format!(
                    "protected groups must have approval annotation {APPROVAL_ANNOTATION:?}, \
                     {SEE_ALSO}"
                ))
            } else if annotation.starts_with("unapproved") {
                Self::Bypassed(format!("not approved: {annotation:?}"))
            } else if is_url {
                Self::Approved(format!("approved in {annotation}"))
            } else {
                let requirement = "with either a URL or a reason starting with \"unapproved\"";
                Self::Invalid(format!(
                    "protected groups must have approval annotation {APPROVAL_ANNOTATION:?} \
                     {requirement}, {SEE_ALSO}"
                ))
            }
        })
    }
}

/// Sets the `KubernetesAPIApprovalPolicyConformant` condition of a CRD in a protected group.
pub fn set_approval_condition(crd: &mut Value, now: Timestamp) {
    let (status, reason, message) = match Approval::from_crd(crd) {
        None => return,
        Some(Approval::Approved(message)) => ("True", "ApprovedAnnotation", message),
        Some(Approval::Bypassed(message)) => ("False", "UnapprovedAnnotation", message),
        Some(Approval::Missing(message)) => ("False", "MissingAnnotation", message),
        Some(Approval::Invalid(message)) => ("False", "InvalidAnnotation", message),
    };
    set_condition(crd, CONDITION, status, reason, &message, now);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn approval_condition_reflects_annotation_in_protected_groups() {
        let condition = |group: &str, annotation: &str| {
            let mut crd = json!({
                "metadata": { "annotations": { APPROVAL_ANNOTATION: annotation } },
                "spec": { "group": group },
            });
            set_approval_condition(&mut crd, Timestamp::UNIX_EPOCH);
            let condition = &crd["status"]["conditions"][0];
            format!(
                "{} {}",
                condition["status"].as_str().unwrap_or("none"),
                condition["reason"].as_str().unwrap_or_default()
            )
        };
        assert_eq!(condition("example.com", ""), "none ");
        assert_eq!(
            condition("gateway.networking.k8s.io", "https://a.example/1"),
            "True ApprovedAnnotation"
        );
        assert_eq!(condition("x.k8s.io", "unapproved, for tests"), "False UnapprovedAnnotation");
        assert_eq!(condition("x.k8s.io", "yes"), "False InvalidAnnotation");
        assert_eq!(condition("k8s.io", ""), "False MissingAnnotation");
    }
}
