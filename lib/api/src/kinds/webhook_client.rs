//! Validation of a webhook's client configuration and review versions, shared by admission and
//! conversion webhooks.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/#contacting-the-webhook>

use std::collections::BTreeSet;

use serde_json::json;

use crate::{
    check::{At, Errors},
    names,
};

/// Supported AdmissionReview and ConversionReview versions.
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const URL_FORMAT_HINT: &str = "; desired format: https://host[/path]";

/// Validates a `clientConfig`.
pub fn check(client_config: &At<'_>, errors: &mut Errors) {
    let url = client_config.get("url");
    let service = client_config.get("service");
    match (url.is_set(), service.is_set()) {
        (false, false) | (true, true) => {
            client_config.required("exactly one of url or service is required", errors);
        }
        (true, false) => check_url(&url, errors),
        (false, true) => {
            // Kubernetes v1.36 swaps the error paths of these two fields.
            for (field, reported_field) in [("namespace", "name"), ("name", "namespace")] {
                service.get(field).with_path(service.get(reported_field).path).must_be_set(errors);
            }
            let port = service.get("port");
            if port.number().is_some_and(|number| !(1..=65_535).contains(&number)) {
                port.invalid("port is not valid: must be between 1 and 65535, inclusive", errors);
            }
            check_path(&service.get("path"), errors);
        }
    }
}

/// Validates the review versions that a webhook accepts. `missing_detail` is the error detail for
/// an empty list.
pub fn check_versions(versions: &At<'_>, missing_detail: &str, errors: &mut Errors) {
    if versions.is_empty() {
        return versions.required(missing_detail, errors);
    }
    let mut seen = BTreeSet::new();
    for version in versions.elements() {
        if seen.insert(version.text()) {
            version.validate_with(names::dns_1035_label, errors);
        } else {
            version.invalid("duplicate version", errors);
        }
    }
    if !REVIEW_VERSIONS.iter().any(|supported| seen.contains(supported)) {
        versions.invalid("must include at least one of v1, v1beta1", errors);
    }
}

fn check_url(url: &At<'_>, errors: &mut Errors) {
    let (rest, fragment) = url.text().split_once('#').unwrap_or((url.text(), ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once("://").unwrap_or(("", ""));
    let authority = rest.split('/').next().unwrap_or_default();
    let (user, host) =
        authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    let mut reject =
        |bad_value: &str, detail: &str| url.invalid_value(&json!(bad_value), detail, errors);
    if scheme != "https" {
        reject(scheme, &format!("'https' is the only allowed URL scheme{URL_FORMAT_HINT}"));
    }
    if host.is_empty() {
        reject(host, &format!("host must be specified{URL_FORMAT_HINT}"));
    }
    if let Some(user) = user {
        reject(user, "user information is not permitted in the URL");
    }
    for (part, name) in [(fragment, "fragments"), (query, "query parameters")] {
        if !part.is_empty() {
            reject(part, &format!("{name} are not permitted in the URL"));
        }
    }
}

/// Requires each path segment to be a DNS subdomain. A trailing slash is allowed.
fn check_path(path: &At<'_>, errors: &mut Errors) {
    let text = path.text();
    if matches!(text, "" | "/") {
        return;
    }
    if text == "//" {
        return path.invalid("segment[0] may not be empty", errors);
    }
    if !text.starts_with('/') {
        path.invalid("must start with a '/'", errors);
    }
    // The first character is skipped even if it is not a slash.
    let mut chars = text.chars();
    chars.next();
    let rest = chars.as_str();
    for (index, segment) in rest.strip_suffix('/').unwrap_or(rest).split('/').enumerate() {
        if segment.is_empty() {
            path.invalid(format!("segment[{index}] may not be empty"), errors);
            continue;
        }
        for reason in names::dns_subdomain(segment) {
            path.invalid(format!("segment[{index}]: {reason}"), errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_of(check: fn(&At<'_>, &mut Errors), value: &serde_json::Value) -> Vec<String> {
        let mut errors = Vec::new();
        check(&At::new(value, "c"), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn service_path_rejects_empty_and_invalid_segments() {
        for (path, problems) in [
            ("", 0),
            ("/", 0),
            ("/a/b", 0),
            ("/a/", 0),
            ("a", 2),
            ("ab", 1),
            ("//", 1),
            ("/a//b", 1),
            ("/a/B", 1),
        ] {
            let errors = errors_of(check_path, &json!(path));
            assert_eq!(errors.len(), problems, "{path}: {errors:?}");
        }
    }

    #[test]
    fn url_must_be_https_without_user_query_or_fragment() {
        assert_eq!(errors_of(check_url, &json!("https://a.example:8443/x")), Vec::<String>::new());
        let expected = [
            "c: Invalid value: \"http\": 'https' is the only allowed URL scheme; desired format: \
             https://host[/path]",
            "c: Invalid value: \"u\": user information is not permitted in the URL",
            "c: Invalid value: \"c\": fragments are not permitted in the URL",
            "c: Invalid value: \"b\": query parameters are not permitted in the URL",
        ];
        assert_eq!(errors_of(check_url, &json!("http://u@a?b#c")), expected);
        assert_eq!(
            errors_of(check, &json!({"service": {"name": "s"}})),
            ["c.service.name: Required value"]
        );
    }
}
