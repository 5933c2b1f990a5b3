//! Compiles the matches, filters and backends of an HTTPRoute or a GRPCRoute.
//! <https://gateway-api.sigs.k8s.io/reference/spec/#httprouterule>

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use http::{HeaderName, HeaderValue, uri::PathAndQuery};
use kontiki_routes::{
    Action, Backend, Forward, HeaderChanges, Path, Protocol, Redirect, Rewrite, Route, Source,
};

use super::{
    objects::{
        FilterType, Header, HeaderModifier, Match, MatchType, MethodMatch, PathModifier, Port,
        Reference, Rule, ValueMatch,
    },
    patterns,
    view::{GatewayCaches, Problem, View},
};

/// Changing one of these would make the proxy and its peer disagree about where a message ends.
const FRAMING_HEADERS: [&str; 4] = ["connection", "content-length", "transfer-encoding", "upgrade"];

#[derive(Default)]
pub struct Rules {
    /// Without a port and a host.
    pub routes: Vec<Route>,
    pub unresolved: Option<Problem>,
    pub unsupported: Option<Problem>,
    pub has_valid_rule: bool,
}

impl Rules {
    pub fn compile(view: &View<'_>, api: &GatewayCaches, source: &Source, rules: &[Rule]) -> Self {
        let mut compiled = Self::default();
        let match_all = [Match::default()];
        for (index, rule) in rules.iter().enumerate() {
            let mut backends = Vec::new();
            for reference in &rule.backend_refs {
                let backend = resolve(view, api, source, reference).unwrap_or_else(|problem| {
                    compiled.unresolved = Some(problem);
                    Backend { weight: 1, service: None, protocol: Protocol::Http1 }
                });
                backends.push(Backend { weight: reference.weight, ..backend });
            }
            backends.retain(|backend| backend.weight > 0);
            // An unsupported filter may restrict access, so its rule responds with 500 instead of
            // yielding to another.
            let (template, mut error) = match route_template(rule, backends) {
                Ok(template) => (template, None),
                Err(error) => (Route::default(), Some(error)),
            };
            let matches = if rule.matches.is_empty() {
                match_all.as_slice()
            } else {
                rule.matches.as_slice()
            };
            match matches
                .iter()
                .map(|route_match| apply_match(route_match, template.clone()))
                .collect::<Result<Vec<_>, _>>()
            {
                Ok(routes) => compiled.routes.extend(routes),
                Err(match_error) => error = Some(match_error),
            }
            match error {
                // The specification prescribes the first two words.
                Some(error) => {
                    compiled.unsupported = Some(Problem::new(
                        "UnsupportedValue",
                        format!("Dropped Rule {index}: {error:#}"),
                    ));
                }
                None => compiled.has_valid_rule = true,
            }
        }
        compiled
    }
}

fn resolve(
    view: &View<'_>,
    api: &GatewayCaches,
    source: &Source,
    reference: &Reference,
) -> Result<Backend, Problem> {
    if !reference.group.is_empty() || reference.kind != "Service" {
        return Err(Problem::new(
            "InvalidKind",
            format!("the backend {} is not a Service", reference.name),
        ));
    }
    let port = Port { number: reference.port, name: String::new() };
    let mut backend =
        view.backend(view.permitted_namespace(api, source, reference)?, &reference.name, &port)?;
    if source.kind == "GRPCRoute" {
        backend.protocol = if backend.protocol == Protocol::Http1Tls {
            Protocol::Http2Tls
        } else {
            Protocol::Http2
        };
    }
    Ok(backend)
}

/// A route with the rule's action and header changes.
fn route_template(rule: &Rule, backends: Vec<Backend>) -> Result<Route> {
    if let Some(field) = rule.other.keys().find(|field| *field != "name") {
        bail!("{field} is not supported");
    }
    if rule.backend_refs.iter().any(|backend| !backend.filters.is_empty()) {
        bail!("filters on a backend are not supported");
    }
    let mut route = Route::default();
    let mut forward = Forward { backends, ..Forward::default() };
    // A request reaches a backend once, so `request` and `backendRequest` limit the same time. Zero
    // means no limit.
    for timeout in rule.timeouts.values() {
        let duration = kontiki_duration::parse(timeout)?;
        let limits =
            forward.request_timeout_ms.into_iter().chain(u64::try_from(duration.as_millis()).ok());
        forward.request_timeout_ms = limits.min_by_key(|limit| (*limit == 0, *limit));
        forward.read_timeout_ms = Some(0);
    }
    for filter in &rule.filters {
        let url = &filter.url;
        let host = filter.url.hostname.clone();
        let path = rewrite(&filter.url.path)?;
        match &filter.r#type {
            FilterType::RequestHeaderModifier => {
                route.request_headers = header_changes(&filter.headers)?;
            }
            FilterType::ResponseHeaderModifier => {
                route.response_headers = header_changes(&filter.headers)?;
            }
            FilterType::URLRewrite => {
                forward.host = host;
                forward.path = path;
            }
            FilterType::RequestRedirect => {
                route.action = Action::Redirect(Redirect {
                    status: url.status_code,
                    scheme: url.scheme.clone(),
                    host,
                    port: url.port,
                    path,
                });
            }
            FilterType::Other(other) => bail!("the filter {other} is not supported"),
        }
    }
    if !forward.backends.is_empty() {
        route.action = Action::Forward(forward);
    }
    Ok(route)
}

fn rewrite(path: &PathModifier) -> Result<Option<Rewrite>> {
    let Some(new) = path.replace_full_path.as_deref().or(path.replace_prefix_match.as_deref())
    else {
        return Ok(None);
    };
    let new = if new.is_empty() { "/" } else { new };
    if !new.starts_with('/') || new.contains(['?', '#']) || new.parse::<PathAndQuery>().is_err() {
        bail!("{new:?} is not an absolute path");
    }
    let is_full = path.replace_full_path.is_some();
    Ok(Some(if is_full {
        Rewrite::Full(new.to_owned())
    } else {
        Rewrite::Prefix(new.trim_end_matches('/').to_owned())
    }))
}

fn header_changes(modifier: &HeaderModifier) -> Result<HeaderChanges> {
    let name = |name: &String| match name.parse::<HeaderName>() {
        Ok(parsed) if !FRAMING_HEADERS.contains(&parsed.as_str()) => Ok(parsed.to_string()),
        _ => bail!("the header {name:.256} cannot be changed"),
    };
    let name_and_value = |header: &Header| match header.value.parse::<HeaderValue>() {
        Ok(_) => name(&header.name).map(|name| (name, header.value.clone())),
        Err(_) => bail!("the header {} has an invalid value", header.name),
    };
    Ok(HeaderChanges {
        remove: modifier.remove.iter().map(name).collect::<Result<_, _>>()?,
        set: modifier.set.iter().map(name_and_value).collect::<Result<_, _>>()?,
        add: modifier.add.iter().map(name_and_value).collect::<Result<_, _>>()?,
    })
}

fn apply_match(route_match: &Match, template: Route) -> Result<Route> {
    let (http_method, grpc) = match &route_match.method {
        Some(MethodMatch::Http(method)) => (Some(method.clone()), None),
        Some(MethodMatch::Grpc(grpc)) => (None, Some(grpc)),
        None => (None, None),
    };
    if route_match
        .headers
        .iter()
        .chain(&route_match.query_params)
        .any(|entry| entry.r#type != MatchType::Exact)
        || grpc.is_some_and(|grpc| grpc.r#type == MatchType::RegularExpression)
    {
        bail!("headers, query parameters and methods support only Exact matches");
    }
    let grpc_service = grpc.map_or("", |grpc| grpc.service.as_str());
    let grpc_method = grpc.map_or("", |grpc| grpc.method.as_str());
    let path = match (&route_match.path, grpc_service, grpc_method) {
        (Some(path), ..) if path.r#type == MatchType::Exact => Path::Exact(path.value.clone()),
        (Some(path), ..) if path.r#type == MatchType::PathPrefix => patterns::prefix(&path.value),
        (Some(path), ..) => patterns::regex("^", &path.value, "$")?,
        (None, service, "") => patterns::prefix(&format!("/{service}")),
        // Ranks between a match of everything and a match of a service.
        (None, "", method) => {
            Path::Regex { pattern: format!("^/[^/]+/{}$", regex::escape(method)), length: 2 }
        }
        (None, service, method) => Path::Exact(format!("/{service}/{method}")),
    };
    // Of entries with the same name, only the first counts.
    let entries = |entries: &[ValueMatch], name: fn(&str) -> String| -> Vec<(String, String)> {
        entries
            .iter()
            .rev()
            .map(|value_match| (name(&value_match.name), value_match.value.clone()))
            .collect::<BTreeMap<_, _>>()
            .into_iter()
            .collect()
    };
    let headers = entries(&route_match.headers, str::to_ascii_lowercase);
    let query = entries(&route_match.query_params, str::to_owned);
    Ok(Route { path, method: http_method, headers, query, ..template })
}
