//! `RequestInfo`: the verb, resource, namespace and name of a request, parsed from its method, path
//! and query.

use std::collections::HashMap;

use http::{Method, Uri};
use kontiki_api::registry::Resource;
use percent_encoding::percent_decode_str;

/// The attributes of a request that routing and authorization use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// Whether the path names an API resource.
    pub is_resource: bool,
    /// Kubernetes verb: `get`, `list`, `watch`, `create`, ... For non-resource paths, the
    /// lower-case HTTP method.
    pub verb: String,
    /// API group; empty for the core group.
    pub group: String,
    pub version: String,
    /// Empty if the path has no namespace.
    pub namespace: String,
    /// Plural resource name.
    pub resource: String,
    /// Empty for the main resource.
    pub subresource: String,
    /// Name of the object; empty for a collection.
    pub name: String,
    /// The path as it was sent.
    pub path: String,
    /// Decoded query parameters, first value only. See [`RequestInfo::query_pairs`] for all values.
    pub query: HashMap<String, String>,
    /// Every value of each parameter, in order.
    pub query_pairs: Vec<(String, String)>,
    /// The query as it was sent.
    pub raw_query: String,
    /// The URI's `host[:port]`; empty if absent.
    pub authority: String,
    pub method: Method,
}

impl RequestInfo {
    /// Parses a request's method and URI.
    #[must_use]
    pub fn parse(method: &Method, uri: &Uri) -> Self {
        let mut info = Self {
            path: uri.path().to_owned(),
            raw_query: uri.query().unwrap_or_default().to_owned(),
            authority: uri.authority().map(ToString::to_string).unwrap_or_default(),
            method: method.clone(),
            ..Self::default()
        };
        for key_value in
            uri.query().unwrap_or_default().split('&').filter(|key_value| !key_value.is_empty())
        {
            let (name, value) = key_value.split_once('=').unwrap_or((key_value, ""));
            let name = decode(&name.replace('+', " "));
            let value = decode(&value.replace('+', " "));
            info.add_parameter(name, value);
        }
        // Decode before splitting, as backends do, so that the authorized path is the one that is
        // served.
        let path = decode(uri.path());
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let rest = match parts.as_slice() {
            ["api", version, rest @ ..] if !rest.is_empty() => {
                info.version = (*version).to_owned();
                rest
            }
            ["apis", group, version, rest @ ..] if !rest.is_empty() => {
                info.group = (*group).to_owned();
                info.version = (*version).to_owned();
                rest
            }
            _ => {
                info.verb = method.as_str().to_ascii_lowercase();
                return info;
            }
        };
        info.is_resource = true;
        let (watching, rest) = match rest {
            // The deprecated `/watch/` paths.
            ["watch", rest @ ..] if !rest.is_empty() => (true, rest),
            _ => (false, rest),
        };
        info.parse_resource_path(rest);
        info.verb = if watching { "watch".to_owned() } else { info.verb_of(method) };
        info
    }

    pub(crate) fn add_parameter(&mut self, name: String, value: String) {
        self.query.entry(name.clone()).or_insert_with(|| value.clone());
        self.query_pairs.push((name, value));
    }

    fn parse_resource_path(&mut self, rest: &[&str]) {
        let rest = match rest {
            // /namespaces/NAME and its subresources refer to the Namespace object itself.
            ["namespaces", name] => {
                (*name).clone_into(&mut self.namespace);
                rest
            }
            ["namespaces", name, "status" | "finalize"] => {
                (*name).clone_into(&mut self.namespace);
                rest
            }
            ["namespaces", namespace, rest @ ..] if !rest.is_empty() => {
                (*namespace).clone_into(&mut self.namespace);
                rest
            }
            _ => rest,
        };
        let part =
            |index: usize| rest.get(index).map(|part| (*part).to_owned()).unwrap_or_default();
        self.resource = part(0);
        self.name = part(1);
        self.subresource = part(2);
    }

    /// Whether this is a connect request: exec, attach, port-forward or proxy.
    #[must_use]
    pub fn is_connect(&self) -> bool {
        matches!(self.subresource.as_str(), "exec" | "attach" | "portforward" | "proxy")
    }

    /// Whether this is a connect or log request. These have no timeout.
    #[must_use]
    pub fn is_session(&self) -> bool {
        self.subresource == "log" || self.is_connect()
    }

    /// Whether the response may stream indefinitely.
    #[must_use]
    pub fn is_long_running(&self) -> bool {
        self.verb == "watch" || self.is_session()
    }

    /// Whether a list ignores `limit`, which it does with `resourceVersion=0` and no continue
    /// token.
    #[must_use]
    pub fn ignores_limit(&self) -> bool {
        self.parameter("resourceVersion") == "0" && self.parameter("continue").is_empty()
    }

    pub(crate) fn verb_of(&self, method: &Method) -> String {
        let verb = match (method.as_str(), self.name.is_empty()) {
            // `watch` is ignored here: watching one object requires a field selector on its name.
            ("GET" | "HEAD", false) => "get",
            ("GET" | "HEAD", true) if self.flag("watch") => "watch",
            ("GET" | "HEAD", true) => "list",
            ("POST", _) => "create",
            ("PUT", _) => "update",
            ("PATCH", _) => "patch",
            ("DELETE", false) => "delete",
            ("DELETE", true) => "deletecollection",
            _ => "",
        };
        verb.to_owned()
    }

    /// Returns a boolean query parameter. A parameter without a value is true.
    #[must_use]
    pub fn flag(&self, name: &str) -> bool {
        self.query
            .get(name)
            .is_some_and(|value| !value.eq_ignore_ascii_case("false") && value != "0")
    }

    /// Every value of a query parameter, in order.
    pub fn parameter_values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.query_pairs.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns a query parameter, or an empty string if it is absent.
    #[must_use]
    pub fn parameter(&self, name: &str) -> &str {
        self.query.get(name).map_or("", String::as_str)
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

impl RequestInfo {
    /// The request's namespace if the resource is namespaced, otherwise empty. A Namespace itself
    /// is cluster-scoped.
    #[must_use]
    pub fn namespace_of(&self, resource: &Resource) -> &str {
        if resource.key.namespaced { &self.namespace } else { "" }
    }

    /// `resource/subresource`, as used in RBAC rules and error messages.
    #[must_use]
    pub fn qualified_resource(&self) -> String {
        if self.subresource.is_empty() {
            self.resource.clone()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn path_parsing_matches_upstream() {
        for (method, path, verb, group, namespace, resource, name, subresource) in [
            ("GET", "/api/v1/pods", "list", "", "", "pods", "", ""),
            (
                "GET",
                "/api/v1/namespaces/a/pods/b/log?follow=true",
                "get",
                "",
                "a",
                "pods",
                "b",
                "log",
            ),
            (
                "GET",
                "/apis/apps/v1/deployments?watch=1",
                "watch",
                "apps",
                "",
                "deployments",
                "",
                "",
            ),
            (
                "POST",
                "/apis/apps/v1/namespaces/a/deployments",
                "create",
                "apps",
                "a",
                "deployments",
                "",
                "",
            ),
            (
                "PUT",
                "/api/v1/namespaces/a/finalize",
                "update",
                "",
                "a",
                "namespaces",
                "a",
                "finalize",
            ),
            ("DELETE", "/api/v1/namespaces/a", "delete", "", "a", "namespaces", "a", ""),
            ("DELETE", "/api/v1/namespaces/a/pods", "deletecollection", "", "a", "pods", "", ""),
            ("GET", "/api/v1/watch/namespaces/a/pods/b", "watch", "", "a", "pods", "b", ""),
            ("GET", "/api/v1/namespaces/a/pods/b?watch=1", "get", "", "a", "pods", "b", ""),
            ("PATCH", "/api/v1/nodes/n/status", "patch", "", "", "nodes", "n", "status"),
            (
                "GET",
                "/apis/e.example/v1/namespaces/a%2Fsecrets/b%3Ac",
                "get",
                "e.example",
                "a",
                "secrets",
                "b:c",
                "",
            ),
        ] {
            let info = RequestInfo::parse(
                &Method::from_bytes(method.as_bytes()).unwrap(),
                &path.parse().unwrap(),
            );
            let actual = (
                info.verb.as_str(),
                info.group.as_str(),
                info.namespace.as_str(),
                info.resource.as_str(),
                info.name.as_str(),
                info.subresource.as_str(),
            );
            assert_eq!(
                actual,
                (verb, group, namespace, resource, name, subresource),
                "{method} {path}"
            );
        }
        assert!(!RequestInfo::parse(&Method::GET, &"/api/v1".parse().unwrap()).is_resource);
        assert!(!RequestInfo::parse(&Method::GET, &"/healthz".parse().unwrap()).is_resource);
    }
}
