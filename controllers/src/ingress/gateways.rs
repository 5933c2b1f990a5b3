//! Compiles GatewayClasses and Gateways, and decides which routes attach to a listener. All
//! Gateways share the ingress' addresses. <https://gateway-api.sigs.k8s.io/reference/spec/#gateway>

use std::{collections::BTreeSet, net::IpAddr};

use kontiki_routes::{self as table, Certificate, Claim, HTTP_PORT, HTTPS_PORT, Host};
use serde_json::{Value, json};

use super::{
    CONTROLLER,
    index::MAX_ADDRESSES,
    objects::{
        Class, FromNamespaces, GATEWAY_GROUP, Gateway, Listener, ListenerProtocol, Object,
        ParentRef, Reference, Route, source,
    },
    patterns,
    plan::{DesiredCondition, Plan, describe, foreign_certificate_message, true_unless},
    secret::KeyPair,
    shard::listener_key,
    view::{GatewayCaches, Problem, View},
};

const ROUTE_KINDS: [&str; 2] = ["HTTPRoute", "GRPCRoute"];

pub fn compile_class(view: &View<'_>, class: &Object<Class>) -> Plan {
    let mut plan = Plan::new("GatewayClass", class);
    if class.spec.controller == CONTROLLER {
        let disabled = (!view.is_enabled).then(|| {
            Problem::new("Unsupported", "the servers run with --disable-ingress".to_owned())
        });
        let problem = disabled.or_else(|| {
            class.spec.parameters.map(|_| unsupported("InvalidParameters", "parametersRef"))
        });
        plan.status = json!({
            "conditions": plan.conditions(
                view,
                &class.status,
                &[true_unless("Accepted", problem.as_ref())],
            ),
        });
    }
    plan
}

fn unsupported(reason: &'static str, feature: &str) -> Problem {
    Problem::new(reason, format!("{feature} is not supported"))
}

impl Gateway {
    fn rejection(&self) -> Option<Problem> {
        let has_listener_sets = self
            .allowed_listeners
            .namespaces
            .from
            .as_ref()
            .is_some_and(|from| *from != FromNamespaces::None);
        let checks = [
            (
                self.addresses.iter().any(|address| address.value.is_some()),
                "UnsupportedAddress",
                "spec.addresses",
            ),
            (
                self.infrastructure.parameters_ref.is_some(),
                "InvalidParameters",
                "spec.infrastructure.parametersRef",
            ),
            (!self.tls.is_empty(), "Invalid", "spec.tls"),
            (has_listener_sets, "Invalid", "spec.allowedListeners"),
        ];
        checks
            .into_iter()
            .find(|(is_set, ..)| *is_set)
            .map(|(_, reason, field)| unsupported(reason, field))
    }
}

fn is_kind(allowed: &Reference, kind: &str) -> bool {
    allowed.group == GATEWAY_GROUP && allowed.kind == kind
}

impl Listener {
    pub fn host(&self) -> Host {
        patterns::parse_host(&self.hostname, Host::Subdomains)
    }

    /// What the Gateway must hold to serve the listener. The routes of a listener without a
    /// hostname hold their own.
    pub fn claims(&self) -> Vec<Claim> {
        let name = match self.host() {
            Host::Any => self.has_tls().then_some(Claim::DefaultCertificate(self.port)),
            host => Some(Claim::Host(host)),
        };
        [Claim::Port(self.port)].into_iter().chain(name).collect()
    }

    pub fn has_tls(&self) -> bool {
        self.protocol == ListenerProtocol::HTTPS
    }

    fn is_http(&self) -> bool {
        self.has_tls() || self.protocol == ListenerProtocol::HTTP
    }

    fn supports(&self, kind: &str) -> bool {
        let kinds = &self.allowed_routes.kinds;
        self.is_http() && (kinds.is_empty() || kinds.iter().any(|allowed| is_kind(allowed, kind)))
    }
}

pub struct ListenerState {
    rejection: Option<Problem>,
    conflict: Option<Problem>,
    key_pair: Result<Option<KeyPair>, Problem>,
}

impl ListenerState {
    pub fn evaluate(
        view: &View<'_>,
        api: &GatewayCaches,
        gateway: &Object<Gateway>,
        listener: &Listener,
    ) -> Self {
        let gateway_source = source("Gateway", &gateway.metadata);
        let port = listener.port;
        let tls = listener.has_tls();
        let other_protocol_port = if tls { HTTP_PORT } else { HTTPS_PORT };
        let rejection = if !listener.is_http() {
            Some(unsupported("UnsupportedProtocol", &format!("the protocol {}", listener.protocol)))
        } else if port == other_protocol_port {
            Some(unsupported("PortUnavailable", &format!("{} on port {port}", listener.protocol)))
        } else if !listener.tls.options.is_empty() || listener.tls.frontend_validation.is_some() {
            Some(unsupported("UnsupportedValue", "tls.options or tls.frontendValidation"))
        } else {
            gateway.spec.rejection()
        };
        let is_mixed = gateway
            .spec
            .listeners
            .iter()
            .any(|other| other.port == port && other.is_http() && other.has_tls() != tls);
        let older = view
            .oldest_publisher(&listener_key(table::Listener { port, tls: !tls }))
            .filter(|publisher| *publisher < gateway_source);
        let conflict = if let Some(other) = older.as_ref().or(is_mixed.then_some(&gateway_source)) {
            Some(Problem::new(
                "ProtocolConflict",
                format!("{} uses port {port} with another protocol", describe(other)),
            ))
        } else {
            let owner =
                view.certificate_owner(port, &listener.host(), &gateway_source, &[listener.host()]);
            let foreign = owner.filter(|owner| tls && owner.namespace != gateway_source.namespace);
            foreign.map(|owner| {
                Problem::new(
                    "HostnameConflict",
                    foreign_certificate_message(&listener.host(), &owner),
                )
            })
        };
        let key_pair = match listener.tls.certificate_refs.as_slice() {
            _ if !tls => Ok(None),
            [secret] if secret.group.is_empty() && secret.kind == "Secret" => view
                .permitted_namespace(api, &gateway_source, secret)
                .and_then(|namespace| view.key_pair(namespace, &secret.name))
                .map(Some),
            _ => Err(Problem::new(
                "InvalidCertificateRef",
                "tls.certificateRefs must name exactly one Secret".to_owned(),
            )),
        };
        Self { rejection: rejection.or_else(|| conflict.clone()), conflict, key_pair }
    }

    /// Acquires the claims of a valid listener, and keeps those of an invalid one.
    fn acquire(&mut self, view: &View<'_>, plan: &mut Plan, listener: &Listener) {
        let claims = listener.claims();
        if self.problem().is_none() {
            self.rejection = plan.acquire(view, &claims, None).err();
            self.conflict =
                self.rejection.clone().filter(|problem| problem.reason == "HostnameConflict");
        }
        claims.iter().for_each(|claim| plan.keep_if_owned(view, claim, None));
    }

    /// Why the listener is not in the table.
    pub fn problem(&self) -> Option<&Problem> {
        self.rejection.as_ref().or(self.key_pair.as_ref().err())
    }
}

/// The namespace and name of the Gateway that an entry of `parentRefs` refers to.
pub fn parent_gateway<'a>(
    route: &'a Object<Route>,
    parent: &'a Value,
) -> Option<(&'a str, &'a str)> {
    let parent = ParentRef::decode(parent);
    let name = parent.name.filter(|_| parent.group == GATEWAY_GROUP && parent.kind == "Gateway")?;
    Some((parent.namespace.unwrap_or(&route.metadata.namespace), name))
}

/// The listeners to which an entry of `parentRefs` attaches a route, each with a host that it has
/// in common with the route.
pub fn attach<'a>(
    view: &View<'_>,
    gateway: &'a Object<Gateway>,
    kind: &str,
    route: &Object<Route>,
    parent: &Value,
) -> Result<Vec<(&'a Listener, Host)>, Problem> {
    let parent = ParentRef::decode(parent);
    let is_selected = |listener: &&Listener| {
        parent.section_name.is_none_or(|name| name == listener.name)
            && parent.port.is_none_or(|port| port == u64::from(listener.port))
    };
    let mut listeners: Vec<_> = gateway.spec.listeners.iter().filter(is_selected).collect();
    if listeners.is_empty() {
        return Err(Problem::new(
            "NoMatchingParent",
            "no listener has this sectionName and port".to_owned(),
        ));
    }
    let namespace = &route.metadata.namespace;
    listeners.retain(|listener| {
        let allowed = &listener.allowed_routes.namespaces;
        let is_allowed = match (&allowed.from, &allowed.selector) {
            (FromNamespaces::All, _) => true,
            (FromNamespaces::Same, _) => *namespace == gateway.metadata.namespace,
            (FromNamespaces::Selector, Some(selector)) => {
                let cached = view.get(&view.caches.namespaces, "Namespace", "", namespace);
                cached.is_some_and(|cached| selector.matches(&cached.metadata.labels))
            }
            _ => false,
        };
        is_allowed && listener.supports(kind)
    });
    if listeners.is_empty() {
        return Err(Problem::new(
            "NotAllowedByListeners",
            format!("no listener allows {kind}s from the namespace {namespace}"),
        ));
    }
    let route_hosts =
        route.spec.hostnames.iter().map(|name| patterns::parse_host(name, Host::Subdomains));
    let hosts: Vec<_> =
        route_hosts.chain(route.spec.hostnames.is_empty().then_some(Host::Any)).collect();
    let mut attached = Vec::new();
    for listener in listeners {
        attached.extend(
            hosts.iter().filter_map(|host| {
                Some((listener, patterns::intersection(&listener.host(), host)?))
            }),
        );
    }
    if attached.is_empty() {
        return Err(Problem::new(
            "NoMatchingListenerHostname",
            "no listener matches the route's hostnames".to_owned(),
        ));
    }
    Ok(attached)
}

/// A listener's name for each route that is attached to it.
fn attachments<'a>(
    view: &View<'_>,
    api: &GatewayCaches,
    gateway: &'a Object<Gateway>,
) -> Vec<&'a str> {
    view.track("routes", "", "");
    let gateway_id = Some((gateway.metadata.namespace.as_str(), gateway.metadata.name.as_str()));
    let mut names = Vec::new();
    for (kind, routes) in ROUTE_KINDS.into_iter().zip([&api.http_routes, &api.grpc_routes]) {
        for route in routes.list() {
            let parents = route
                .spec
                .parent_refs
                .iter()
                .filter(|parent| parent_gateway(&route, parent) == gateway_id);
            let attached = parents
                .flat_map(|parent| attach(view, gateway, kind, &route, parent).unwrap_or_default());
            names.extend(
                attached.map(|(listener, _)| listener.name.as_str()).collect::<BTreeSet<_>>(),
            );
        }
    }
    names
}

pub fn compile(view: &View<'_>, api: &GatewayCaches, gateway: &Object<Gateway>) -> Plan {
    let mut plan = Plan::new("Gateway", gateway);
    let problem = match view.get(&api.classes, "GatewayClass", "", &gateway.spec.gateway_class_name)
    {
        Some(class) if view.serves(&class.spec) => {
            plan.rejection = add_listeners(view, api, gateway, &mut plan).err();
            plan.rejection.clone()
        }
        Some(class) if class.spec.controller != CONTROLLER => None,
        _ => {
            gateway
                .spec
                .listeners
                .iter()
                .flat_map(Listener::claims)
                .for_each(|claim| plan.keep_if_owned(view, &claim, None));
            let pending =
                Problem::new("Pending", "its GatewayClass is absent or not accepted".to_owned());
            plan.rejection = view.is_enabled.then(|| pending.clone());
            view.is_published.then_some(pending)
        }
    };
    if problem.is_some() {
        let desired = ["Accepted", "Programmed"].map(|kind| true_unless(kind, problem.as_ref()));
        plan.status = json!({
            "conditions": plan.conditions(view, &gateway.status, &desired),
            "addresses": null,
            "listeners": null,
        });
    }
    plan
}

fn add_listeners(
    view: &View<'_>,
    api: &GatewayCaches,
    gateway: &Object<Gateway>,
    plan: &mut Plan,
) -> Result<(), Problem> {
    let attachments = attachments(view, api, gateway);
    let mut statuses = Vec::new();
    let mut rejected = Vec::new();
    let mut addresses = BTreeSet::new();
    for listener in &gateway.spec.listeners {
        let port = listener.port;
        let mut state = ListenerState::evaluate(view, api, gateway, listener);
        state.acquire(view, plan, listener);
        let unprogrammed = if let Some(Problem { reason, message }) = state.problem() {
            plan.warnings
                .insert(Problem::new(reason, format!("listener {}: {message}", listener.name)));
            Some(Problem::new("Invalid", message.clone()))
        } else {
            plan.shard.listeners.push(table::Listener { port, tls: listener.has_tls() });
            match state.key_pair.clone()? {
                Some(KeyPair { chain, key }) => {
                    plan.add_certificate(
                        view,
                        Certificate { port, hosts: vec![listener.host()], chain, key },
                    )?;
                }
                None => plan.add_route(view, table::Route::boundary(port, listener.host()))?,
            }
            let serving = view.addresses(port);
            let pending = serving.is_empty().then(|| {
                Problem::new(
                    "Pending",
                    format!("no ready node serves port {port}; see kontiki status"),
                )
            });
            addresses.extend(serving);
            pending
        };
        rejected.extend(state.rejection.as_ref().map(|_| listener.name.as_str()));
        let mut status = listener_status(view, plan, listener, &state, unprogrammed.as_ref());
        status["attachedRoutes"] =
            json!(attachments.iter().filter(|name| **name == listener.name).count());
        statuses.push(status);
    }
    let invalid = (!rejected.is_empty()).then(|| {
        Problem::new("ListenersNotValid", format!("invalid listeners: {}", rejected.join(", ")))
    });
    let invalid = gateway.spec.rejection().or(invalid);
    let unprogrammed = if plan.is_empty() {
        Some(Problem::new("Invalid", "no listener is valid".to_owned()))
    } else {
        addresses.is_empty().then(|| {
            Problem::new(
                "AddressNotAssigned",
                "no ready node serves its ports; see kontiki status".to_owned(),
            )
        })
    };
    let desired = [
        DesiredCondition {
            kind: "Accepted",
            is_true: rejected.len() < statuses.len(),
            problem: invalid.as_ref(),
        },
        true_unless("Programmed", unprogrammed.as_ref()),
    ];
    let entry = |value: &String| {
        json!({
            "type": if value.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" },
            "value": value,
        })
    };
    let addresses: Vec<_> = addresses.iter().take(MAX_ADDRESSES).map(entry).collect();
    plan.status = json!({
        "conditions": plan.conditions(view, &gateway.status, &desired),
        "addresses": addresses,
        "listeners": statuses,
    });
    Ok(())
}

fn listener_status(
    view: &View<'_>,
    plan: &Plan,
    listener: &Listener,
    state: &ListenerState,
    unprogrammed: Option<&Problem>,
) -> Value {
    let unknown = listener
        .allowed_routes
        .kinds
        .iter()
        .find(|allowed| !ROUTE_KINDS.iter().any(|kind| is_kind(allowed, kind)));
    let unknown = unknown.map(|allowed| {
        unsupported("InvalidRouteKinds", &format!("{}.{}", allowed.kind, allowed.group))
    });
    let no_conflict = Problem::new("NoConflicts", String::new());
    let desired = [
        true_unless("Accepted", state.rejection.as_ref()),
        true_unless("Programmed", unprogrammed),
        true_unless("ResolvedRefs", state.key_pair.as_ref().err().or(unknown.as_ref())),
        DesiredCondition {
            kind: "Conflicted",
            is_true: state.conflict.is_some(),
            problem: state.conflict.as_ref().or(Some(&no_conflict)),
        },
    ];
    let old = plan.old_status["listeners"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|old| old["name"] == listener.name);
    let kinds = ROUTE_KINDS.into_iter().filter(|kind| listener.supports(kind));
    json!({
        "name": listener.name,
        "supportedKinds": kinds.map(
            |kind| json!({"group": GATEWAY_GROUP, "kind": kind})
        ).collect::<Value>(),
        "conditions": plan.conditions(view, old.unwrap_or(&Value::Null), &desired),
    })
}
