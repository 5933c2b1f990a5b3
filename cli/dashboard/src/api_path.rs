//! The API paths that the page may read: discovery, collections, objects and pod logs.
//!
//! Every other subresource is refused, because a GET of `proxy`, `exec`, `attach` or `portforward`
//! reaches beyond the API.

use http::uri::PathAndQuery;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

/// A validated path and query that the page may read.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct ApiPath(String);

impl ApiPath {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ApiPath {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        let is_allowed = text
            .parse::<PathAndQuery>()
            .is_ok_and(|parsed| parsed.as_str() == text && is_readable(parsed.path()));
        anyhow::ensure!(is_allowed, "the dashboard does not read {text:?}");
        Ok(Self(text))
    }
}

fn is_readable(path: &str) -> bool {
    let Some(relative) = path.strip_prefix('/') else { return false };
    let decoded: Vec<_> = relative
        .split('/')
        .map(|segment| percent_decode_str(segment).decode_utf8_lossy())
        .collect();
    let segments: Vec<&str> = decoded.iter().map(|segment| &**segment).collect();
    if segments
        .iter()
        .any(|segment| matches!(*segment, "" | "." | "..") || segment.contains(['/', '%']))
    {
        return false;
    }
    match segments[..] {
        ["apis"] | ["api", "v1", "namespaces", _, "pods", _, "log"] => true,
        ["api", "v1", ref rest @ ..] | ["apis", _, _, ref rest @ ..] => {
            rest.first() != Some(&"proxy")
                && matches!(
                    rest,
                    [] | [_] | [_, _] | ["namespaces", _, _] | ["namespaces", _, _, _]
                )
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_and_logs_are_readable() {
        let allowed = [
            "/apis",
            "/api/v1",
            "/api/v1/pods?watch=true&resourceVersion=7",
            "/api/v1/namespaces/a/pods/proxy",
            "/api/v1/namespaces/a/pods/b/log?follow=true",
            "/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Anode",
        ];
        let rejected = [
            "",
            "api/v1",
            "//example.invalid/api/v1",
            "https://example.invalid/api/v1",
            "/metrics",
            "/kontiki/v1/backups",
            "/api/v1/pods#fragment",
            "/api/v1/proxy/nodes",
            "/api/v1/nodes/a/proxy",
            "/api/v1/nodes/a%2Fproxy",
            "/api/v1/nodes/a%252Fproxy",
            "/api/v1/namespaces/a/services/b/proxy/",
            "/api/v1/namespaces/a/pods/b/exec?command=id",
            "/api/v1/namespaces/../nodes/a",
            "/apis/%2e%2e/%2e%2e/metrics",
        ];
        for path in allowed.iter().chain(&rejected) {
            assert_eq!(
                ApiPath::try_from((*path).to_owned()).is_ok(),
                allowed.contains(path),
                "{path}"
            );
        }
    }
}
