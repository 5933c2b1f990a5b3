//! Compiles the matches, filters and backends of an HTTPRoute or a GRPCRoute.
//! <https://gateway-api.sigs.k8s.io/reference/spec/#httprouterule>

use std::collections::BTreeMap;

use http::{HeaderName, HeaderValue, uri::PathAndQuery};
use kontiki_api::object::text;
use kontiki_routes::{
    Action, Backend, Forward, HeaderChanges, Path, Protocol, Redirect, Rewrite, Route, Source,
};

use super::{
    objects::{HeaderModifier, Match, Pair, PathModifier, Port, Reference, Rule},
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
        let everything = [Match::default()];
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
            let (template, mut error) = match behaviour(rule, backends) {
                Ok(template) => (template, None),
                Err(message) => (Route::default(), Some(message)),
            };
            let matches = if rule.matches.is_empty() {
                everything.as_slice()
            } else {
                rule.matches.as_slice()
            };
            match matches
                .iter()
                .map(|one| with_match(one, template.clone()))
                .collect::<Result<Vec<_>, _>>()
            {
                Ok(routes) => compiled.routes.extend(routes),
                Err(message) => error = Some(message),
            }
            match error {
                // The specification prescribes the first two words.
                Some(message) => {
                    compiled.unsupported =
                        Some(("UnsupportedValue", format!("Dropped Rule {index}: {message}")))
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
        return Err(("InvalidKind", format!("the backend {} is not a Service", reference.name)));
    }
    let port = Port { number: reference.port, name: String::new() };
    let mut backend =
        view.backend(view.granted(api, source, reference)?, &reference.name, &port)?;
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
fn behaviour(rule: &Rule, backends: Vec<Backend>) -> Result<Route, String> {
    if let Some(field) = rule.other.keys().find(|field| *field != "name") {
        return Err(format!("{field} is not supported"));
    }
    if rule.backend_refs.iter().any(|backend| !backend.filters.is_empty()) {
        return Err("filters on a backend are not supported".to_owned());
    }
    let mut route = Route::default();
    let mut forward = Forward { backends, ..Forward::default() };
    // A request reaches a backend once, so `request` and `backendRequest` limit the same time. Zero
    // means no limit.
    for timeout in rule.timeouts.values() {
        let duration = kontiki_duration::parse(timeout).map_err(|error| error.to_string())?;
        let limits =
            forward.request_timeout_ms.into_iter().chain(u64::try_from(duration.as_millis()).ok());
        forward.request_timeout_ms = limits.min_by_key(|limit| (*limit == 0, *limit));
        forward.read_timeout_ms = Some(0);
    }
    for filter in &rule.filters {
        let url = &filter.url;
        let host = filter.url.hostname.clone();
        let path = rewrite(&filter.url.path)?;
        match filter.r#type.as_str() {
            "RequestHeaderModifier" => route.request_headers = header_changes(&filter.headers)?,
            "ResponseHeaderModifier" => route.response_headers = header_changes(&filter.headers)?,
            "URLRewrite" => (forward.host, forward.path) = (host, path),
            "RequestRedirect" => {
                route.action = Action::Redirect(Redirect {
                    status: url.status_code,
                    scheme: url.scheme.clone(),
                    host,
                    port: url.port,
                    path,
                });
            }
            other => return Err(format!("the filter {other} is not supported")),
        }
    }
    if !forward.backends.is_empty() {
        route.action = Action::Forward(forward);
    }
    Ok(route)
}

fn rewrite(path: &PathModifier) -> Result<Option<Rewrite>, String> {
    let Some(new) = path.replace_full_path.as_deref().or(path.replace_prefix_match.as_deref())
    else {
        return Ok(None);
    };
    let new = if new.is_empty() { "/" } else { new };
    if !new.starts_with('/') || new.contains(['?', '#']) || new.parse::<PathAndQuery>().is_err() {
        return Err(format!("{new:?} is not an absolute path"));
    }
    let is_full = path.replace_full_path.is_some();
    Ok(Some(if is_full {
        Rewrite::Full(new.to_owned())
    } else {
        Rewrite::Prefix(new.trim_end_matches('/').to_owned())
    }))
}

fn header_changes(modifier: &HeaderModifier) -> Result<HeaderChanges, String> {
    let name = |name: &String| match name.parse::<HeaderName>() {
        Ok(parsed) if !FRAMING_HEADERS.contains(&parsed.as_str()) => Ok(parsed.to_string()),
        _ => Err(format!("the header {name:.256} cannot be changed")),
    };
    let pair = |pair: &Pair| match pair.value.parse::<HeaderValue>() {
        Ok(_) => name(&pair.name).map(|name| (name, pair.value.clone())),
        Err(_) => Err(format!("the header {} has an invalid value", pair.name)),
    };
    Ok(HeaderChanges {
        remove: modifier.remove.iter().map(name).collect::<Result<_, _>>()?,
        set: modifier.set.iter().map(pair).collect::<Result<_, _>>()?,
        add: modifier.add.iter().map(pair).collect::<Result<_, _>>()?,
    })
}

fn with_match(one: &Match, template: Route) -> Result<Route, String> {
    if one.headers.iter().chain(&one.query_params).any(|pair| pair.r#type != "Exact")
        || one.method["type"] == "RegularExpression"
    {
        return Err("headers, query parameters and methods support only Exact matches".to_owned());
    }
    let path = match (&one.path, text(&one.method, "/service"), text(&one.method, "/method")) {
        (Some(path), ..) if path.r#type == "Exact" => Path::Exact(path.value.clone()),
        (Some(path), ..) if path.r#type == "PathPrefix" => patterns::prefix(&path.value),
        (Some(path), ..) => patterns::regex("^", &path.value, "$")?,
        (None, service, "") => patterns::prefix(&format!("/{service}")),
        // Ranks between a match of everything and a match of a service.
        (None, "", method) => {
            Path::Regex { pattern: format!("^/[^/]+/{}$", regex::escape(method)), length: 2 }
        }
        (None, service, method) => Path::Exact(format!("/{service}/{method}")),
    };
    // Of entries with the same name, only the first counts.
    let pairs = |pairs: &[Pair], name: fn(&str) -> String| -> Vec<(String, String)> {
        pairs
            .iter()
            .rev()
            .map(|pair| (name(&pair.name), pair.value.clone()))
            .collect::<BTreeMap<_, _>>()
            .into_iter()
            .collect()
    };
    let headers = pairs(&one.headers, str::to_ascii_lowercase);
    let query = pairs(&one.query_params, str::to_owned);
    Ok(Route { path, method: one.method.as_str().map(str::to_owned), headers, query, ..template })
}
