//! The `get` and `list` handlers.

use std::sync::Arc;

use http::{Response, StatusCode};
use kontiki_api::{
    field::FieldError,
    object::Handoff,
    registry::Resource,
    resources::{JOBS, NODES, PODS, RESOURCE_SLICES},
    selector::{FieldSelector, FieldTerm, LabelSelector},
    status::Status,
};

use super::encode;
use crate::{
    audit::Level,
    negotiate::{self, Accepted},
    request::RequestInfo,
    response::Body,
    service::{ApiServer, Call},
    storage::{ListOptions, VersionMatch, continue_token},
};

pub async fn get(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let info = &call.info;
    if info.flag("export") {
        return Err(Status::bad_request(
            "the export parameter, deprecated since v1.14, is no longer supported",
        ));
    }
    let object = match info.parameter("resourceVersion") {
        "" => server.storage.get(resource, &info.namespace, &info.name).await?,
        version => {
            server.storage.wait_for(parse_version(version)?).await?;
            let object = server.storage.get_cached(resource, &info.namespace, &info.name)?;
            server.storage.convert_shared(resource, object).await?
        }
    };
    encode::cached_object(
        StatusCode::OK,
        resource,
        &object,
        &accepted,
        encode::include_object(info)?,
    )
}

pub async fn list(
    server: &ApiServer,
    call: &Call,
    resource: &'static Resource,
) -> Result<Response<Body>, Status> {
    let accepted = negotiate::accept(&call.headers, resource)?;
    let mut page = server.storage.list(resource, &list_options(resource, &call.info)?).await?;
    if is_routing_view(resource, &call.info) {
        page.objects =
            page.objects.iter().map(|node| Arc::clone(&node.routing_node().object)).collect();
    }
    // An audit event that records the response needs the items in it.
    let is_recorded =
        call.audit_entry.as_ref().is_some_and(|entry| entry.level() >= Level::RequestResponse);
    if let Some(handoff) = handoff(call, resource, &accepted).filter(|_| !is_recorded) {
        page.objects
            .drain(..)
            .for_each(|object| handoff.push(object.namespace(), object.name(), &object.encoded));
    }
    encode::list(resource, &page, &accepted, encode::include_object(&call.info)?)
}

/// The request's handoff, if the client would receive the objects exactly as they are cached.
pub(super) fn handoff(call: &Call, resource: &Resource, accepted: &Accepted) -> Option<Handoff> {
    call.handoff.clone().filter(|_| accepted.is_plain() && resource.conversion.is_none())
}

/// Whether a list or watch requests `nodes?view=routing`. Any other view yields whole objects,
/// which contain every view.
pub fn is_routing_view(resource: &Resource, info: &RequestInfo) -> bool {
    resource.key == NODES && info.parameter("view") == "routing"
}

/// Parses a `resourceVersion` parameter; 0 if it is empty.
///
/// # Errors
/// 500 if it is not a valid number, as in Kubernetes.
pub fn parse_version(text: &str) -> Result<i64, Status> {
    if text.is_empty() {
        return Ok(0);
    }
    let invalid = |reason: &str| {
        let message = format!(
            "resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: \
             {reason}"
        );
        Status::failure(500, "", message)
    };
    if text.bytes().any(|byte| !byte.is_ascii_digit()) {
        return Err(invalid("invalid syntax"));
    }
    text.parse().map_err(|_| invalid("value out of range"))
}

/// Parses an integer query parameter.
///
/// # Errors
/// 400 if it is not an integer.
pub fn parse_integer(text: &str) -> Result<i64, Status> {
    text.parse().map_err(|_| {
        Status::bad_request(format!("strconv.ParseInt: parsing {text:?}: invalid syntax"))
    })
}

/// Parses and validates a request's label and field selectors.
pub fn parse_selectors(
    resource: &Resource,
    info: &RequestInfo,
) -> Result<(LabelSelector, FieldSelector), Status> {
    let labels = LabelSelector::parse(info.parameter("labelSelector"))
        .map_err(|error| Status::bad_request(error.to_string()))?;
    let mut fields = FieldSelector::parse(info.parameter("fieldSelector"))
        .map_err(|error| Status::bad_request(error.to_string()))?;
    for term in &mut fields.terms {
        let path = match term.path.as_str() {
            "metadata.name" => continue,
            "metadata.namespace" if resource.key.namespaced || !has_selectable_fields(resource) => {
                continue;
            }
            // Legacy alias from before Kubernetes 1.0.
            "spec.host" if resource.key == PODS => "spec.nodeName",
            path => path,
        };
        let unknown = || Status::bad_request(unknown_field_message(resource, path));
        term.path = resource.selectable_field(path).ok_or_else(unknown)?;
    }
    if !info.name.is_empty() {
        // A watch of one object by its path.
        match fields.required("metadata.name") {
            None if fields.terms.is_empty() => fields.terms.push(FieldTerm::named(&info.name)),
            Some(name) if name == info.name => {}
            _ => {
                return Err(Status::bad_request(
                    "fieldSelector metadata.name doesn't match requested name",
                ));
            }
        }
    }
    Ok((labels, fields))
}

/// Whether a kind defines its own selectable fields.
fn has_selectable_fields(resource: &Resource) -> bool {
    let strategy = resource.stored().strategy;
    !strategy.selectable_fields().is_empty() || strategy.custom().is_some()
}

/// Kubernetes' error message for an unsupported field selector, which varies by kind.
fn unknown_field_message(resource: &Resource, path: &str) -> String {
    if resource.key == JOBS {
        format!("field label {path:?} not supported for Job")
    } else if resource.key == RESOURCE_SLICES {
        format!("field label not supported for resource.k8s.io/v1, Kind=ResourceSlice: {path}")
    } else if !has_selectable_fields(resource) {
        format!(
            "{path:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
        )
    } else {
        format!("field label not supported: {path}")
    }
}

/// Parses and validates the query parameters of a list.
pub fn list_options(resource: &Resource, info: &RequestInfo) -> Result<ListOptions, Status> {
    validate_list_options(info)?;
    let (labels, fields) = parse_selectors(resource, info)?;
    let integer_parameter =
        |name: &str| info.query.get(name).map(|text| parse_integer(text)).transpose();
    let limit =
        integer_parameter("limit")?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(0);
    let limit = if info.ignores_limit() { 0 } else { limit };
    integer_parameter("timeoutSeconds")?;
    Ok(ListOptions {
        namespace: info.namespace.clone(),
        labels,
        fields,
        limit,
        continue_token: info.parameter("continue").to_owned(),
        version: version_match(info, limit)?,
    })
}

/// Determines the `resourceVersion` semantics of a list.
/// <https://kubernetes.io/docs/reference/using-api/api-concepts/#semantics-for-get-and-list>
fn version_match(info: &RequestInfo, limit: usize) -> Result<VersionMatch, Status> {
    let resource_version = info.parameter("resourceVersion");
    let token = info.parameter("continue");
    if !token.is_empty() && !matches!(resource_version, "" | "0") {
        // An invalid token takes precedence over this error.
        continue_token::decode(token, "")?;
        return Err(Status::bad_request(
            "specifying resource version is not allowed when using continue",
        ));
    }
    let invalid = |status: Status| {
        Status::bad_request(format!("invalid resource version: {}", status.message))
    };
    let version = parse_version(resource_version).map_err(invalid)?;
    Ok(match (info.parameter("resourceVersionMatch"), resource_version) {
        (_, "") => VersionMatch::Latest,
        ("Exact", _) => VersionMatch::Exact(version),
        // Without `resourceVersionMatch`, a paginated list defaults to `Exact`.
        ("", _) if limit > 0 && version > 0 => VersionMatch::Exact(version),
        _ => VersionMatch::NotOlderThan(version),
    })
}

/// Rejects invalid combinations of list options.
fn validate_list_options(info: &RequestInfo) -> Result<(), Status> {
    let resource_version = info.parameter("resourceVersion");
    let match_mode = info.parameter("resourceVersionMatch");
    let mut errors = Vec::new();
    if !match_mode.is_empty() {
        let mut forbid =
            |detail: &str| errors.push(FieldError::forbidden("resourceVersionMatch", detail));
        if resource_version.is_empty() {
            forbid("resourceVersionMatch is forbidden unless resourceVersion is provided");
        }
        if !info.parameter("continue").is_empty() {
            forbid("resourceVersionMatch is forbidden when continue is provided");
        }
        if !matches!(match_mode, "Exact" | "NotOlderThan") {
            errors.push(FieldError::not_supported(
                "resourceVersionMatch",
                &match_mode.into(),
                &["Exact", "NotOlderThan", ""],
            ));
        }
        if (match_mode, resource_version) == ("Exact", "0") {
            let detail = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            errors.push(FieldError::forbidden("resourceVersionMatch", detail));
        }
    }
    if info.query.contains_key("sendInitialEvents") {
        errors.push(FieldError::forbidden(
            "sendInitialEvents",
            "sendInitialEvents is forbidden for list",
        ));
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid("meta.k8s.io", "ListOptions", "", &errors))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    fn parse_version_match(query: &str) -> Result<VersionMatch, Status> {
        let info =
            RequestInfo::parse(&Method::GET, &format!("/api/v1/pods?{query}").parse().unwrap());
        let resource = kontiki_api::registry::find("", "v1", "pods").unwrap();
        list_options(resource, &info).map(|options| options.version)
    }

    #[test]
    fn list_options_select_version_semantics_or_are_rejected() {
        for (query, expected) in [
            ("", VersionMatch::Latest),
            ("resourceVersion=0", VersionMatch::NotOlderThan(0)),
            ("resourceVersion=5", VersionMatch::NotOlderThan(5)),
            ("resourceVersion=5&limit=2", VersionMatch::Exact(5)),
            ("resourceVersion=0&limit=2", VersionMatch::NotOlderThan(0)),
            (
                "resourceVersion=5&resourceVersionMatch=NotOlderThan&limit=2",
                VersionMatch::NotOlderThan(5),
            ),
            ("resourceVersion=5&resourceVersionMatch=Exact", VersionMatch::Exact(5)),
            ("resourceVersion=0&resourceVersionMatch=NotOlderThan", VersionMatch::NotOlderThan(0)),
        ] {
            assert_eq!(parse_version_match(query).unwrap(), expected, "{query}");
        }
        for (query, code, message) in [
            (
                "resourceVersionMatch=Exact",
                422,
                "resourceVersionMatch is forbidden unless resourceVersion is provided",
            ),
            (
                "resourceVersionMatch=Exact&resourceVersion=0",
                422,
                "\"exact\" is forbidden for resourceVersion \"0\"",
            ),
            (
                "resourceVersionMatch=Any&resourceVersion=1",
                422,
                "supported values: \"Exact\", \"NotOlderThan\", \"\"",
            ),
            (
                "resourceVersionMatch=NotOlderThan&resourceVersion=1&continue=x",
                422,
                "is forbidden when continue is provided",
            ),
            ("sendInitialEvents=true", 422, "sendInitialEvents is forbidden for list"),
            (
                "resourceVersion=1&continue=x",
                400,
                "invalid continue token: continue key is not valid",
            ),
            (
                "resourceVersion=x&\
                 continue=eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6MSwic3RhcnQiOiJhIn0",
                400,
                "specifying resource version is not allowed when using continue",
            ),
            ("timeoutSeconds=x", 400, "strconv.ParseInt: parsing \"x\": invalid syntax"),
            ("fieldSelector=spec.x%3Dy", 400, "field label not supported: spec.x"),
            (
                "resourceVersion=x",
                400,
                "invalid resource version: resourceVersion: Invalid value: \"x\": \
                 strconv.ParseUint: parsing \"x\": invalid syntax",
            ),
            ("limit=x", 400, "strconv.ParseInt: parsing \"x\": invalid syntax"),
        ] {
            let rejected = parse_version_match(query).unwrap_err();
            assert_eq!(rejected.code, code, "{query}");
            assert!(rejected.message.contains(message), "{query}: {}", rejected.message);
        }
    }
}
