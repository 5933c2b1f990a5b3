//! `/statusz` and `/flagz`: a component's debugging endpoints.
//!
//! Renders information about the component as plain text or as a `config.k8s.io` object, depending
//! on the request's `Accept` header.
//!
//! <https://kubernetes.io/docs/reference/instrumentation/zpages/>

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{object::meta, status::Status};

/// Media types that both endpoints support.
const MEDIA_TYPES: [&str; 3] = ["application/json", "application/yaml", "text/plain"];
/// First segments of API paths, which `/statusz` omits from its list of debugging paths.
const API_PATH_PREFIXES: [&str; 5] = [".well-known", "api", "apis", "openapi", "openid"];
const WARNING: &str = "This endpoint is not meant to be machine parseable, has no formatting \
                       compatibility guarantees and is for debugging purposes only.";

/// The component that serves the endpoints.
#[derive(Clone, Copy, Debug)]
pub struct Component<'a> {
    /// For example, `kubelet`.
    pub name: &'a str,
    pub started_at: Timestamp,
    pub version: &'a str,
}

/// A response in the negotiated format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZPageResponse {
    pub media_type: &'static str,
    pub body: String,
    /// Text of a `Warning:` header, set if the requested version is deprecated.
    pub warning: Option<String>,
}

/// Renders `/statusz`: the component's name, version and uptime, and the debugging endpoints among
/// `paths`.
///
/// # Errors
/// 406 if the client accepts none of the supported formats.
pub fn statusz(
    component: Component<'_>,
    paths: &[&str],
    now: Timestamp,
    accept: &str,
) -> Result<ZPageResponse, Status> {
    let seconds = now.duration_since(component.started_at).as_secs().max(0);
    let paths: BTreeSet<&str> = paths.iter().filter_map(|path| path.split('/').nth(1)).collect();
    let paths: Vec<String> = paths
        .into_iter()
        .filter(|part| !part.is_empty() && !API_PATH_PREFIXES.contains(part))
        .map(|part| format!("/{part}"))
        .collect();
    let lines = || {
        let uptime =
            format!("{} hr {:02} min {:02} sec", seconds / 3600, seconds / 60 % 60, seconds % 60);
        let started = component.started_at.strftime("%a %b %e %H:%M:%S UTC %Y");
        format!(
            "Started: {started}\nUp: {uptime}\nBinary version: {}\nPaths: {}\n",
            component.version,
            paths.join(" ")
        )
    };
    let fields = || {
        json!({
            "startTime": meta::time(component.started_at),
            "uptimeSeconds": seconds,
            "goVersion": "",
            "binaryVersion": component.version,
            "paths": paths,
        })
    };
    page(component, "Statusz", accept, lines, fields)
}

/// Renders `/flagz`: the component's command-line flags.
///
/// # Errors
/// 406 if the client accepts none of the supported formats.
pub fn flagz(
    component: Component<'_>,
    flags: &BTreeMap<String, String>,
    accept: &str,
) -> Result<ZPageResponse, Status> {
    let lines = || flags.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    page(component, "Flagz", accept, lines, || json!({ "flags": flags }))
}

fn page(
    component: Component<'_>,
    kind: &str,
    accept: &str,
    lines: impl Fn() -> String,
    fields: impl Fn() -> Value,
) -> Result<ZPageResponse, Status> {
    let name = kind.to_lowercase();
    match Format::negotiate(accept, kind).ok_or_else(|| Status::not_acceptable(&MEDIA_TYPES))? {
        Format::Text => {
            let body = format!("\n{} {name}\nWarning: {WARNING}\n\n{}", component.name, lines());
            Ok(ZPageResponse { media_type: "text/plain; charset=utf-8", body, warning: None })
        }
        Format::Object { version, is_yaml } => {
            let mut object = fields();
            object["kind"] = kind.into();
            object["apiVersion"] = format!("config.k8s.io/{version}").into();
            object["metadata"] = json!({ "name": component.name });
            let body = if is_yaml {
                serde_norway::to_string(&object).unwrap_or_default()
            } else {
                object.to_string()
            };
            let warning = (version == "v1alpha1").then(|| {
                format!(
                    "This version of the {name} endpoint is deprecated. Please use a newer version."
                )
            });
            Ok(ZPageResponse { media_type: MEDIA_TYPES[usize::from(is_yaml)], body, warning })
        }
    }
}

/// Response format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Text,
    /// Requires an explicit kind and version:
    /// `application/json;as=Statusz;v=v1beta1;g=config.k8s.io`.
    Object {
        version: &'static str,
        is_yaml: bool,
    },
}

impl Format {
    /// Returns the first supported format in an `Accept` header.
    fn negotiate(accept: &str, kind: &str) -> Option<Self> {
        if accept.trim().is_empty() {
            return Some(Self::Text);
        }
        accept.split(',').find_map(|entry| {
            let mut parts = entry.split(';').map(str::trim);
            let media = parts.next().unwrap_or_default();
            let parameters: BTreeMap<&str, &str> =
                parts.filter_map(|part| part.split_once('=')).collect();
            let requested = ["as", "g", "v"].map(|name| parameters.get(name).copied());
            match (media, requested) {
                ("text/plain" | "text/*" | "*/*", [None, None, None]) => Some(Self::Text),
                (
                    "application/json" | "application/yaml",
                    [Some(requested_kind), Some("config.k8s.io"), Some(version)],
                ) if requested_kind == kind => {
                    let version = ["v1beta1", "v1alpha1"]
                        .into_iter()
                        .find(|supported| *supported == version)?;
                    Some(Self::Object { version, is_yaml: media.ends_with("yaml") })
                }
                _ => None,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const STARTED: &str = "2026-03-01T10:00:00Z";

    fn component() -> Component<'static> {
        Component { name: "kubelet", started_at: STARTED.parse().unwrap(), version: "1.36.2" }
    }

    #[test]
    fn statusz_reports_start_time_uptime_and_paths() {
        let now = "2026-03-01T11:02:03Z".parse().unwrap();
        let paths = ["/metrics/slis", "/api/v1", "/healthz", "/metrics"];
        let text = statusz(component(), &paths, now, "text/html, */*;q=0.8").unwrap();
        assert!(text.body.starts_with("\nkubelet statusz\nWarning: "), "{}", text.body);
        assert!(
            text.body.contains("\nStarted: Sun Mar  1 10:00:00 UTC 2026\nUp: 1 hr 02 min 03 sec\n"),
            "{}",
            text.body
        );
        assert!(text.body.ends_with("Paths: /healthz /metrics\n"), "{}", text.body);
        let accept = "application/json;v=v1beta1;g=config.k8s.io;as=Statusz";
        let page = statusz(component(), &paths, now, accept).unwrap();
        let object: Value = serde_json::from_str(&page.body).unwrap();
        assert_eq!((page.media_type, page.warning), ("application/json", None));
        assert_eq!(object["apiVersion"], "config.k8s.io/v1beta1");
        assert_eq!(
            (&object["startTime"], &object["uptimeSeconds"]),
            (&json!(STARTED), &json!(3723))
        );
        assert_eq!(object["paths"], json!(["/healthz", "/metrics"]));
    }

    #[test]
    fn structured_response_requires_kind_and_version_in_accept() {
        let flags = BTreeMap::from([("port".to_owned(), "1".to_owned())]);
        let deprecated =
            flagz(component(), &flags, "application/yaml;as=Flagz;g=config.k8s.io;v=v1alpha1")
                .unwrap();
        assert!(deprecated.body.contains("flags:\n  port: '1'\n"), "{}", deprecated.body);
        assert!(deprecated.warning.unwrap().contains("flagz endpoint is deprecated"));
        assert!(flagz(component(), &flags, "").unwrap().body.ends_with("\n\nport=1\n"));
        for accept in [
            "application/json",
            "application/json;as=Statusz;g=config.k8s.io;v=v1beta1",
            "image/png",
        ] {
            assert_eq!(flagz(component(), &flags, accept).unwrap_err().code, 406, "{accept}");
        }
    }
}
