//! One compiled route: its conditions and its path rewrite. Pure.

use std::{net::IpAddr, sync::Arc};

use http::{Uri, request::Parts, uri::PathAndQuery};
use ipnet::IpNet;
use kontiki_routes::{Action, Path, REGEX_SIZE_LIMIT, Rewrite, ServicePort, Source};
use regex::{Regex, RegexBuilder};

use crate::{path, pool::Service};

pub struct Route {
    pub source: Arc<Source>,
    pub spec: kontiki_routes::Route,
    /// One for each backend.
    pub services: Vec<Option<Arc<Service>>>,
    regex: Option<Regex>,
    allowed_networks: Vec<IpNet>,
}

impl Route {
    pub fn new(
        source: Arc<Source>,
        mut spec: kontiki_routes::Route,
        mut resolve: impl FnMut(&ServicePort) -> Arc<Service>,
    ) -> Self {
        let mut regex = None;
        match &mut spec.path {
            Path::Exact(text) | Path::Prefix(text) => {
                *text = path::normalize(text).map_or_else(|| text.clone(), String::from);
            }
            Path::Regex { pattern, .. } => {
                regex = RegexBuilder::new(pattern).size_limit(REGEX_SIZE_LIMIT).build().ok();
            }
            Path::Fallback => {}
        }
        let mut services = Vec::new();
        if let Action::Forward(forward) = &mut spec.action {
            forward.backends.shrink_to_fit();
            services = forward
                .backends
                .iter()
                .map(|backend| backend.service.as_ref().map(&mut resolve))
                .collect();
        }
        let allowed_networks =
            spec.allowed_sources.iter().filter_map(|cidr| cidr.parse().ok()).collect();
        Self { source, spec, services, regex, allowed_networks }
    }

    /// `host` and `path` are the request's, normalized.
    pub fn matches(&self, port: u16, host: &str, path: &str, request: &Parts) -> bool {
        let has_path = || match &self.spec.path {
            Path::Exact(exact) => path == exact,
            Path::Prefix(prefix) => path::strip_prefix(path, prefix).is_some(),
            Path::Regex { .. } => self.regex.as_ref().is_some_and(|regex| regex.is_match(path)),
            Path::Fallback => true,
        };
        let has_header = |(name, value): &(String, String)| {
            request.headers.get_all(name).iter().any(|actual| actual.as_bytes() == value.as_bytes())
        };
        let has_parameter = |(name, value): &(String, String)| {
            let mut parameters =
                url::form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes());
            parameters
                .find(|(actual, _)| actual == name)
                .is_some_and(|(_, actual)| actual == *value)
        };
        self.spec.port == port
            && has_path()
            && self.spec.host.matches(host)
            && self.spec.method.as_deref().is_none_or(|method| method == request.method.as_str())
            && self.spec.headers.iter().all(has_header)
            && self.spec.query.iter().all(has_parameter)
    }

    pub fn allows(&self, client: IpAddr) -> bool {
        self.spec.allowed_sources.is_empty()
            || self.allowed_networks.iter().any(|cidr| cidr.contains(&client))
    }

    /// The path and query of a matching request after `rewrite`. `None` if the result is invalid.
    pub fn target(&self, uri: &Uri, rewrite: Option<&Rewrite>) -> Option<PathAndQuery> {
        let Some(rewrite) = rewrite else { return uri.path_and_query().cloned() };
        let normalized = path::normalize(uri.path())?;
        let mut target = String::new();
        match (rewrite, &self.spec.path, &self.regex) {
            (Rewrite::Prefix(new), Path::Prefix(old), _) => {
                // The client's encoding of the rest is kept if possible.
                target = [
                    new.as_str(),
                    path::strip_prefix(uri.path(), old)
                        .or_else(|| path::strip_prefix(&normalized, old))?,
                ]
                .concat();
            }
            (Rewrite::Template(template), _, Some(regex)) => {
                regex.captures(&normalized)?.expand(template, &mut target);
            }
            (Rewrite::Full(new) | Rewrite::Prefix(new) | Rewrite::Template(new), ..) => {
                target.push_str(new);
            }
        }
        if !target.starts_with('/') {
            target.insert(0, '/');
        }
        // A capture group can form a new `..` segment.
        path::normalize(target.split('?').next()?)?;
        if let Some(query) = uri.query() {
            target.push(if target.contains('?') { '&' } else { '?' });
            target.push_str(query);
        }
        target.parse().ok()
    }
}
