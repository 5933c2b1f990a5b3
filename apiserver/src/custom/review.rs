//! Builds ConversionReview requests and validates the conversion webhook's responses. Pure.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definition-versioning/#webhook-request-and-response>

use anyhow::{Context, Result, bail};
use kontiki_api::{
    object::{meta, validate_maps},
    patch::go_type,
};
use serde_json::{Value, json};

/// Supported ConversionReview versions.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];
/// Object count and size limits per request. A whole list could exceed the response size limit.
const OBJECTS_MAX: usize = 500;
const BYTES_MAX: usize = 1 << 20;

/// Splits objects into batches that each fit in one ConversionReview.
pub fn split_into_batches<'o, 'v>(mut objects: &'o [&'v Value]) -> Vec<&'o [&'v Value]> {
    let mut batches = Vec::new();
    while !objects.is_empty() {
        let mut bytes = 0;
        let fits = |object: &&&Value| {
            bytes += object.to_string().len();
            bytes <= BYTES_MAX
        };
        let count = objects.iter().take(OBJECTS_MAX).take_while(fits).count().max(1);
        let (batch, rest) = objects.split_at(count);
        batches.push(batch);
        objects = rest;
    }
    batches
}

/// Builds a ConversionReview request in the first supported version of the webhook's
/// `conversionReviewVersions`.
pub fn build_request(
    webhook: &Value,
    uid: &str,
    desired_version: &str,
    objects: &[&Value],
) -> Result<Value> {
    let offered = webhook["conversionReviewVersions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str);
    let version = offered
        .into_iter()
        .find(|version| VERSIONS.contains(version))
        .context("no supported conversion review versions")?;
    Ok(json!({
        "kind": "ConversionReview",
        "apiVersion": format!("apiextensions.k8s.io/{version}"),
        "request": { "uid": uid, "desiredAPIVersion": desired_version, "objects": objects },
    }))
}

/// Validates a response and returns the converted objects with their original metadata, except
/// labels and annotations.
///
/// # Errors
/// The response is invalid. The message continues the sentence "conversion webhook for ...".
pub fn parse_response(review: &Value, response_review: &Value) -> Result<Vec<Value>> {
    let request = &review["request"];
    let uid = request["uid"].as_str().unwrap_or_default();
    let desired_version = request["desiredAPIVersion"].as_str().unwrap_or_default();
    let requested = request["objects"].as_array().map(Vec::as_slice).unwrap_or_default();
    check_response(review, response_review, uid).context("failed")?;
    let objects =
        response_review["response"]["convertedObjects"].as_array().cloned().unwrap_or_default();
    if objects.len() != requested.len() {
        bail!("returned {} objects, expected {}", objects.len(), requested.len());
    }
    let is_list = requested.len() > 1;
    let restore = |(index, (object, original)): (usize, (Value, &Value))| {
        let locate = |subject: &str| {
            if is_list { format!("{subject} at index {index}") } else { subject.to_owned() }
        };
        check_kind(desired_version, &object, original).with_context(|| {
            format!(
                "returned invalid {}object at index {index}",
                if is_list { "converted " } else { "" }
            )
        })?;
        check_identity(&object, original).with_context(|| {
            format!(
                "returned invalid {}",
                locate(if is_list { "converted object" } else { "object" })
            )
        })?;
        restore_metadata(object, original).with_context(|| {
            format!(
                "returned invalid {}",
                locate(if is_list { "metadata in object" } else { "metadata" })
            )
        })
    };
    objects.into_iter().zip(requested).enumerate().map(restore).collect()
}

/// Checks that the response matches the request and reports success. For v1beta1, only success is
/// checked.
fn check_response(review: &Value, response_review: &Value, uid: &str) -> Result<()> {
    let response = &response_review["response"];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    if review["apiVersion"] == "apiextensions.k8s.io/v1" {
        if response_review["apiVersion"] != review["apiVersion"]
            || response_review["kind"] != review["kind"]
        {
            let version = text(&response_review["apiVersion"]);
            let kind = text(&response_review["kind"]);
            let version = if version.is_empty() { "/" } else { &version };
            let expected = "apiextensions.k8s.io/v1, Kind=ConversionReview";
            bail!("expected webhook response of {expected}, got {version}, Kind={kind}");
        }
        let actual = text(&response["uid"]);
        if response.is_object() && actual != uid {
            bail!("expected response.uid={uid:?}, got {actual:?}");
        }
    }
    if !response.is_object() {
        bail!("no response provided");
    }
    match (text(&response["result"]["status"]).as_str(), text(&response["result"]["message"])) {
        ("Success", _) => Ok(()),
        (status, message) if message.is_empty() => {
            bail!("response.result.status was '{status}', not 'Success'")
        }
        (_, message) => bail!(message),
    }
}

fn check_kind(desired_version: &str, object: &Value, original: &Value) -> Result<()> {
    for (label, field, expected) in [
        ("groupVersion", "apiVersion", desired_version),
        ("kind", "kind", original["kind"].as_str().unwrap_or_default()),
    ] {
        let actual = object[field].as_str().unwrap_or_default();
        if actual != expected {
            bail!("invalid {label} (expected {expected}, received {actual})");
        }
    }
    Ok(())
}

fn check_identity(object: &Value, original: &Value) -> Result<()> {
    for (label, field) in [("name", "name"), ("namespace", "namespace"), ("UID", "uid")] {
        let old = meta::text(original, field);
        let new = meta::text(object, field);
        if old != new {
            bail!("must have the same {label}: {old} != {new}");
        }
    }
    Ok(())
}

/// Restores the original metadata, except for labels and annotations, which the webhook may change.
fn restore_metadata(mut object: Value, original: &Value) -> Result<Value> {
    let changed = object["metadata"].take();
    object["metadata"] = original["metadata"].clone();
    for field in ["labels", "annotations"] {
        let Some(value) = changed.get(field).filter(|value| !value.is_null()) else {
            meta::remove(&mut object, field);
            continue;
        };
        let Some(entries) = value.as_object() else {
            bail!("invalid metadata.{field} of type {} in converted object", go_type(value));
        };
        if let Some((name, other)) = entries.iter().find(|(_, value)| !value.is_string()) {
            bail!(
                "metadata.{field}[{name}] must be a string, but is {} in converted object",
                go_type(other)
            );
        }
        if meta::get(original, field) != Some(value) {
            let mut errors = Vec::new();
            validate_maps(&json!({ "metadata": { field: value } }), &mut errors);
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            match errors.as_slice() {
                [] => {}
                [error] => bail!("{error}"),
                messages => bail!("[{}]", messages.join(", ")),
            }
        }
        meta::set(&mut object, field, value.clone());
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn request(versions: &Value, objects: &[&Value]) -> Value {
        build_request(&json!({ "conversionReviewVersions": versions }), "u", "g/v2", objects)
            .unwrap()
    }

    #[test]
    fn review_uses_first_supported_version() {
        let object = json!({"apiVersion": "g/v1", "kind": "K", "metadata": {"name": "x"}});
        for (versions, version) in
            [(json!(["v1beta1"]), "v1beta1"), (json!(["v9", "v1", "v1beta1"]), "v1")]
        {
            assert_eq!(
                request(&versions, &[&object])["apiVersion"],
                format!("apiextensions.k8s.io/{version}")
            );
        }
        // A v1beta1 response may omit `apiVersion`, `kind` and `uid`.
        let converted_object =
            json!({"apiVersion": "g/v2", "kind": "K", "metadata": {"name": "x"}});
        let minimal_response = json!({
            "response": {"result": {"status": "Success"}, "convertedObjects": [converted_object]},
        });
        assert_eq!(
            parse_response(&request(&json!(["v1beta1"]), &[&object]), &minimal_response).unwrap(),
            vec![converted_object]
        );
        assert!(parse_response(&request(&json!(["v1"]), &[&object]), &minimal_response).is_err());
    }
}
