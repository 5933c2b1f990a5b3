//! `AdmissionReview`: builds the request to a webhook, and validates and interprets its response.

use anyhow::{anyhow, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_api::{registry::Resource, status::Status};
use serde_json::{Value, json};

use crate::{admission::Request, auth::UserInfo};

/// Encodes a user as the `userInfo` of a review.
#[must_use]
pub fn user_info(user: &UserInfo) -> Value {
    let mut info = json!({ "username": user.name });
    if !user.groups.is_empty() {
        info["groups"] = json!(user.groups);
    }
    if !user.uid.is_empty() {
        info["uid"] = json!(user.uid);
    }
    if !user.extra.is_empty() {
        info["extra"] = json!(user.extra);
    }
    info
}

/// The AdmissionReview version used for a webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReviewVersion {
    /// `admission.k8s.io/v1`.
    V1,
    /// `admission.k8s.io/v1beta1`, whose responses are validated less strictly.
    V1Beta1,
}

impl ReviewVersion {
    /// Returns the first supported version in the webhook's `admissionReviewVersions`.
    #[must_use]
    pub fn negotiate(hook: &Value) -> Self {
        let mut versions = hook["admissionReviewVersions"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        match versions.find(|version| matches!(*version, "v1" | "v1beta1")) {
            Some("v1beta1") => Self::V1Beta1,
            _ => Self::V1,
        }
    }

    fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "admission.k8s.io/v1",
            Self::V1Beta1 => "admission.k8s.io/v1beta1",
        }
    }
}

/// Builds the AdmissionReview request. The objects must be in the API version of `matched`, the
/// resource that the webhook matched.
#[must_use]
pub fn build_request(
    review_version: ReviewVersion,
    uid: &str,
    request: &Request<'_>,
    matched: &Resource,
    object: &Value,
    old: &Value,
) -> Value {
    let kind_of = |resource: &Resource| {
        let subresource = resource.subresource(request.subresource);
        let (group, version) = subresource
            .and_then(|subresource| subresource.group_version)
            .unwrap_or((resource.key.group, resource.key.version));
        json!({
            "group": group,
            "version": version,
            "kind": subresource.map_or(resource.key.kind, |subresource| subresource.kind),
        })
    };
    let resource_of = |resource: &Resource| {
        json!({
            "group": resource.key.group,
            "version": resource.key.version,
            "resource": resource.key.plural,
        })
    };
    let mut admission_request = json!({
        "uid": uid,
        "kind": kind_of(matched),
        "resource": resource_of(matched),
        "requestKind": kind_of(request.resource),
        "requestResource": resource_of(request.resource),
        "operation": request.operation.name(),
        "userInfo": user_info(request.user),
        "object": object,
        "oldObject": old,
        "dryRun": request.dry_run,
        "options": request.options(),
    });
    for (field, text) in
        [("name", request.review_name()), ("namespace", request.review_namespace())]
    {
        if !text.is_empty() {
            admission_request[field] = json!(text);
        }
    }
    if !request.subresource.is_empty() {
        admission_request["subResource"] = json!(request.subresource);
        admission_request["requestSubResource"] = json!(request.subresource);
    }
    json!({
        "kind": "AdmissionReview",
        "apiVersion": review_version.api_version(),
        "request": admission_request,
    })
}

/// A webhook's parsed response.
#[derive(Debug, Default, PartialEq)]
pub struct AdmissionResponse {
    pub allowed: bool,
    /// JSON patch; empty for none.
    pub patch: Vec<u8>,
    /// The `status` that explains a denial; null if absent.
    pub result: Value,
    /// Texts of `Warning:` headers.
    pub warnings: Vec<String>,
    /// Audit annotations, as key and value.
    pub annotations: Vec<(String, String)>,
}

/// Parses and validates a webhook's response.
///
/// # Errors
/// The response is invalid. The caller prefixes the message with
/// `received invalid webhook response: `.
pub fn parse_response(
    review_version: ReviewVersion,
    uid: &str,
    review: &Value,
    mutating: bool,
) -> anyhow::Result<AdmissionResponse> {
    let Some(response) = review.get("response").filter(|response| response.is_object()) else {
        bail!("webhook response was absent");
    };
    if review_version == ReviewVersion::V1 {
        validate_v1(uid, review, response, mutating)?;
    }
    let patch = if mutating { response["patch"].as_str().unwrap_or_default() } else { "" };
    let patch = BASE64_STANDARD
        .decode(patch)
        .map_err(|_| anyhow!("illegal base64 data in response.patch"))?;
    let warnings = response["warnings"].as_array().into_iter().flatten();
    let annotations = response["auditAnnotations"].as_object().into_iter().flatten();
    Ok(AdmissionResponse {
        allowed: response["allowed"] == true,
        patch,
        result: response.get("status").cloned().unwrap_or(Value::Null),
        warnings: warnings.filter_map(|text| text.as_str().map(str::to_owned)).collect(),
        annotations: annotations
            .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
            .collect(),
    })
}

/// Validates a v1 response: its UID, its type, and the consistency of its patch fields.
fn validate_v1(uid: &str, review: &Value, response: &Value, mutating: bool) -> anyhow::Result<()> {
    let actual_uid = response["uid"].as_str().unwrap_or_default();
    if actual_uid != uid {
        bail!("expected response.uid={uid:?}, got {actual_uid:?}");
    }
    let version = review["apiVersion"].as_str().unwrap_or_default();
    let kind = review["kind"].as_str().unwrap_or_default();
    if version != "admission.k8s.io/v1" || kind != "AdmissionReview" {
        bail!(
            "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got \
             {version}, Kind={kind}"
        );
    }
    let patch = response["patch"].as_str().unwrap_or_default();
    let patch_type = response.get("patchType").and_then(Value::as_str);
    match (mutating, patch.is_empty(), patch_type) {
        (false, false, _) => {
            bail!("validating webhook may not return response.patch");
        }
        (false, _, Some(_)) => {
            bail!("validating webhook may not return response.patchType");
        }
        (true, false, None) => {
            bail!("webhook returned response.patch but not response.patchType");
        }
        (true, true, Some(_)) => {
            bail!("webhook returned response.patchType but not response.patch");
        }
        (true, false, Some(other)) if other != "JSONPatch" => {
            bail!("unsupported patch type {other:?}");
        }
        _ => {}
    }
    Ok(())
}

/// Builds the Status for a webhook's denial.
#[must_use]
pub fn denial_status(webhook: &str, result: &Value) -> Status {
    let mut status: Status = serde_json::from_value(result.clone()).unwrap_or_default();
    status.kind = "Status".into();
    status.api_version = "v1".into();
    status.metadata = json!({});
    status.code = status.code.max(400);
    if status.status.is_empty() || status.status == "Success" {
        status.status = "Failure".into();
    }
    let denied = format!("admission webhook {webhook:?} denied the request");
    status.message = match (status.message.as_str(), status.reason.as_str()) {
        ("", "") => format!("{denied} without explanation"),
        ("", reason) => format!("{denied}: {reason}"),
        (message, _) => format!("{denied}: {message}"),
    };
    status
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn reply(response: Value) -> Value {
        json!({
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "response": response,
        })
    }

    #[test]
    fn valid_responses_are_parsed_and_invalid_ones_rejected() {
        let valid = parse_response(
            ReviewVersion::V1,
            "1",
            &reply(json!({"uid": "1", "allowed": true, "patch": "W10=", "patchType": "JSONPatch"})),
            true,
        )
        .unwrap();
        assert!(valid.allowed && valid.patch == b"[]");
        for (response, mutating, expected) in [
            (json!({"uid": "2"}), true, "expected response.uid=\"1\", got \"2\""),
            (json!(null), true, "webhook response was absent"),
            (
                json!({"uid": "1", "patch": "W10="}),
                true,
                "webhook returned response.patch but not response.patchType",
            ),
            (
                json!({"uid": "1", "patch": "W10="}),
                false,
                "validating webhook may not return response.patch",
            ),
        ] {
            assert_eq!(
                parse_response(ReviewVersion::V1, "1", &reply(response), mutating)
                    .unwrap_err()
                    .to_string(),
                expected
            );
        }
    }

    #[test]
    fn v1beta1_is_negotiated_and_validated_leniently() {
        let review_version = |versions: &[&str]| {
            ReviewVersion::negotiate(&json!({ "admissionReviewVersions": versions }))
        };
        assert_eq!(
            [review_version(&["v2", "v1beta1", "v1"]), review_version(&["v1", "v1beta1"])],
            [ReviewVersion::V1Beta1, ReviewVersion::V1]
        );
        let response = json!({"response": {"allowed": true, "patch": "W10="}});
        assert_eq!(
            parse_response(ReviewVersion::V1Beta1, "1", &response, true).unwrap().patch,
            b"[]"
        );
    }

    #[test]
    fn denial_messages_match_upstream() {
        let message = |result: Value| denial_status("w", &result).message;
        assert_eq!(
            message(Value::Null),
            "admission webhook \"w\" denied the request without explanation"
        );
        assert_eq!(
            message(json!({"reason": "Bad"})),
            "admission webhook \"w\" denied the request: Bad"
        );
        let status = denial_status("w", &json!({"message": "no", "code": 418}));
        assert_eq!(
            (status.message.as_str(), status.code),
            ("admission webhook \"w\" denied the request: no", 418)
        );
        assert_eq!(denial_status("w", &json!({"code": 200})).code, 400);
    }
}
