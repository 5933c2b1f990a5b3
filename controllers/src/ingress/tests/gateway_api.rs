//! Gateway API's attachment, matching, grants and conditions. The objects are written with the
//! CRDs' defaults.

use kontiki_api::object::{items, text};
use kontiki_routes::{Action, Protocol};
use serde_json::{Value, json};

use super::{Table, object, secret, with};
use crate::ingress::{CONTROLLER, objects::GATEWAY_GROUP};

pub fn listener(protocol: &str, port: u16, hostname: &str) -> Value {
    let name = format!("{port}{hostname}");
    let allowed = json!({"namespaces": {"from": "Same"}});
    let tls = json!({"certificateRefs": [{"kind": "Secret", "namespace": "b", "name": "tls"}]});
    json!({
        "name": name,
        "protocol": protocol,
        "port": port,
        "hostname": hostname,
        "allowedRoutes": allowed,
        "tls": tls,
    })
}

pub fn gateway(id: &str, listeners: &[Value]) -> Value {
    object("Gateway", id, json!({"gatewayClassName": "kontiki", "listeners": listeners}))
}

pub fn plain() -> Value {
    gateway("a/gw", &[listener("HTTP", 80, "")])
}

fn parent() -> Value {
    json!({"group": GATEWAY_GROUP, "kind": "Gateway", "namespace": "a", "name": "gw"})
}

pub fn route(id: &str, rules: &[Value]) -> Value {
    object("HTTPRoute", id, json!({"parentRefs": [parent()], "rules": rules}))
}

fn backend(name: &str) -> Value {
    json!({
        "kind": "Service",
        "namespace": if name == "three" { "b" } else { "a" },
        "name": name,
        "port": 80,
        "weight": 1,
    })
}

pub fn rule(prefix: &str, service: &str) -> Value {
    json!({
        "matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
        "backendRefs": [backend(service)],
    })
}

fn grant(id: &str, from: &str, to: &str, name: &str) -> Value {
    let from = json!({"group": GATEWAY_GROUP, "kind": from, "namespace": "a"});
    object("ReferenceGrant", id, json!({"from": [from], "to": [{"kind": to, "name": name}]}))
}

/// The reasons of the conditions at `pointer` in an object's status, with `!` before those that are
/// false.
pub fn reasons(table: &Table, name: &str, pointer: &str) -> String {
    let reason = |item: &Value| {
        format!("{}{}", if item["status"] == "True" { "" } else { "!" }, text(item, "/reason"))
    };
    items(table.plans[name].status.pointer(pointer).unwrap(), "/conditions")
        .map(reason)
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn matches_rank_by_path_then_headers_then_age() {
    let headers = json!([
        {"type": "Exact", "name": "V", "value": "2"},
        {"type": "Exact", "name": "v", "value": "3"},
    ]);
    let matches = json!([{"headers": headers}, {"path": {"type": "Exact", "value": "/a"}}]);
    let new = route("a/new", &[rule("/", "two"), with(rule("/", "two"), "matches", matches)]);
    let table = Table::compile([
        plain(),
        route("a/old", &[rule("/", "one"), rule("/a", "one"), rule("/a", "two")]),
        new,
    ]);
    table.check(&["80 h / -> one", "80 h / v=2 -> two", "80 h /a -> two", "80 h /a/b v=2 -> one"]);
    assert_eq!(table.warnings("new"), "Conflict");
    assert_eq!(
        [reasons(&table, "kontiki", ""), reasons(&table, "gw", "")],
        ["Accepted", "Accepted Programmed"]
    );
    let status = &table.plans["gw"].status;
    assert_eq!(status["addresses"], json!([{"type": "IPAddress", "value": "192.0.2.1"}]));
    assert_eq!(
        [&status["listeners"][0]["attachedRoutes"], &status["conditions"][0]["observedGeneration"]],
        [2, 7]
    );
}

#[test]
fn hostnames_intersect_with_the_most_specific_listener() {
    let web = with(
        route("a/web", &[rule("/", "one")]),
        "spec.hostnames",
        json!(["*.x.w", "own.w", "other"]),
    );
    let web = with(web, "spec.parentRefs", json!([with(parent(), "sectionName", json!("80*.w"))]));
    let table = Table::compile([
        gateway("a/gw", &[listener("HTTP", 80, "*.w"), listener("HTTP", 80, "own.w")]),
        web,
    ]);
    table.check(&[
        "80 a.b.x.w / -> one",
        "80 x.w / -> 404",
        "80 other / -> 404",
        "80 own.w / -> 404",
    ]);
}

#[test]
fn route_attaches_only_where_the_listener_allows_it() {
    let selector =
        |team: &str| json!({"from": "Selector", "selector": {"matchLabels": {"team": team}}});
    for (field, value, accepted) in [
        ("port", json!(80), "Accepted"),
        ("port", json!(81), "!NoMatchingParent"),
        ("hostname", json!("other"), "!NoMatchingListenerHostname"),
        ("allowedRoutes.namespaces", selector("x"), "Accepted"),
        ("allowedRoutes.namespaces", selector("y"), "!NotAllowedByListeners"),
        ("allowedRoutes.namespaces.from", json!("Same"), "!NotAllowedByListeners"),
        (
            "allowedRoutes.kinds",
            json!([{"group": GATEWAY_GROUP, "kind": "GRPCRoute"}]),
            "!NotAllowedByListeners",
        ),
    ] {
        let open = with(listener("HTTP", 80, ""), "allowedRoutes.namespaces.from", json!("All"));
        let spec = json!({
            "parentRefs": [with(parent(), "port", json!(80))],
            "hostnames": ["h"],
            "rules": [rule("/", "three")],
        });
        let namespace =
            with(object("Namespace", "b", json!({})), "metadata.labels.team", json!("x"));
        let table = Table::compile([
            namespace,
            gateway("a/gw", &[with(open, field, value)]),
            object("HTTPRoute", "b/web", spec),
        ]);
        assert_eq!(reasons(&table, "web", "/parents/0"), format!("{accepted} ResolvedRefs"));
        assert_eq!(table.plans["web"].is_empty(), accepted != "Accepted");
    }
}

#[test]
fn invalid_backend_fails_only_its_share() {
    let valid = || grant("b/g", "HTTPRoute", "Service", "");
    let external = object(
        "Service",
        "a/x",
        json!({"type": "ExternalName", "ports": [{"port": 80, "protocol": "TCP"}]}),
    );
    for (second, other, line, resolved) in [
        (backend("three"), valid(), "80 h / -> one three", "ResolvedRefs"),
        (
            backend("three"),
            grant("b/g", "HTTPRoute", "Service", "x"),
            "80 h / -> one 500",
            "!RefNotPermitted",
        ),
        (
            backend("three"),
            grant("b/g", "HTTPRoute", "Secret", ""),
            "80 h / -> one 500",
            "!RefNotPermitted",
        ),
        (
            backend("three"),
            grant("b/g", "GRPCRoute", "Service", ""),
            "80 h / -> one 500",
            "!RefNotPermitted",
        ),
        (
            backend("three"),
            grant("a/g", "HTTPRoute", "Service", ""),
            "80 h / -> one 500",
            "!RefNotPermitted",
        ),
        (backend("x"), valid(), "80 h / -> one 500", "!BackendNotFound"),
        (backend("x"), external, "80 h / -> one 500", "!BackendNotFound"),
        (
            with(backend("two"), "kind", json!("Bucket")),
            valid(),
            "80 h / -> one 500",
            "!InvalidKind",
        ),
        (with(backend("two"), "weight", json!(0)), valid(), "80 h / -> one", "ResolvedRefs"),
    ] {
        let table = Table::compile([
            plain(),
            other,
            route("a/web", &[json!({"backendRefs": [backend("one"), second]})]),
        ]);
        table.check(&[line]);
        assert_eq!(reasons(&table, "web", "/parents/0"), format!("Accepted {resolved}"));
    }
}

#[test]
fn listener_conditions_name_the_problem() {
    let https = |port: u16, host: &str| listener("HTTPS", port, host);
    let certificate = |id: Value| {
        with(https(443, "h"), "tls.certificateRefs", json!([with(id, "kind", json!("Secret"))]))
    };
    let kinds = with(listener("HTTP", 80, ""), "allowedRoutes.kinds", json!([{"kind": "X"}]));
    for (own, expected) in [
        (https(443, "h"), "Accepted Programmed ResolvedRefs !NoConflicts"),
        (https(8443, "h"), "Accepted !Pending ResolvedRefs !NoConflicts"),
        (
            certificate(json!({"name": "tls"})),
            "Accepted !Invalid !InvalidCertificateRef !NoConflicts",
        ),
        (
            certificate(json!({"namespace": "b", "name": "x"})),
            "Accepted !Invalid !RefNotPermitted !NoConflicts",
        ),
        (https(443, "taken"), "!HostnameConflict !Invalid ResolvedRefs HostnameConflict"),
        (https(8080, "h"), "!ProtocolConflict !Invalid ResolvedRefs ProtocolConflict"),
        (https(80, "h"), "!PortUnavailable !Invalid ResolvedRefs !NoConflicts"),
        (listener("TCP", 81, ""), "!UnsupportedProtocol !Invalid ResolvedRefs !NoConflicts"),
        (kinds, "Accepted Programmed !InvalidRouteKinds !NoConflicts"),
    ] {
        let older = gateway("b/older", &[https(443, "taken"), listener("HTTP", 8080, "")]);
        let grant = grant("b/g", "Gateway", "Secret", "tls");
        let web = route("a/web", &[rule("/", "one")]);
        let table = Table::compile([secret("b/tls"), grant, older, gateway("a/gw", &[own]), web]);
        assert_eq!(reasons(&table, "gw", "/listeners/0"), expected);
        assert_eq!(table.plans["web"].is_empty(), expected.contains("!Invalid"), "{expected}");
        assert_eq!(
            reasons(&table, "gw", "").starts_with("!ListenersNotValid"),
            expected.starts_with('!')
        );
    }
}

#[test]
fn gateway_that_requires_client_certificates_is_not_served() {
    let table = Table::compile([
        with(plain(), "spec.tls.frontend", json!({})),
        route("a/web", &[rule("/", "one")]),
    ]);
    table.check(&["80 h / -> 404"]);
    assert_eq!(reasons(&table, "gw", ""), "!Invalid !Invalid");
}

#[test]
fn unsupported_filter_is_never_skipped() {
    let filtered = |path: &str, filter: Value| with(rule(path, "one"), "filters", json!([filter]));
    let set = |value: &str| {
        json!({
            "type": "RequestHeaderModifier",
            "requestHeaderModifier": {"set": [{"name": "A", "value": value}]},
        })
    };
    let redirect =
        filtered("/r", json!({"type": "RequestRedirect", "requestRedirect": {"statusCode": 301}}));
    let web = route(
        "a/web",
        &[
            filtered("/", set("b")),
            filtered("/n", set("b\r\n")),
            with(redirect, "backendRefs", json!([])),
        ],
    );
    let table = Table::compile([
        plain(),
        web,
        route("a/custom", &[filtered("/x", json!({"type": "ExtensionRef"}))]),
    ]);
    table.check(&["80 h / -> one", "80 h /n -> 500", "80 h /r -> 301", "80 h /x -> 500"]);
    assert_eq!(
        table.route("80 h /").unwrap().request_headers.set,
        [("a".to_owned(), "b".to_owned())]
    );
    assert_eq!(reasons(&table, "web", "/parents/0"), "Accepted ResolvedRefs UnsupportedValue");
    assert_eq!(reasons(&table, "custom", "/parents/0"), "!UnsupportedValue ResolvedRefs");
}

#[test]
fn grpc_routes_match_services_and_methods() {
    let call = |method: Value, service: &str| {
        with(rule("/", service), "matches", json!([{"method": method}]))
    };
    let rules = [
        call(json!({"method": "Get"}), "two"),
        call(json!({"service": "p.S"}), "one"),
        call(json!({"service": "p.S", "method": "Put"}), "two"),
    ];
    let table = Table::compile([plain(), with(route("a/web", &rules), "kind", json!("GRPCRoute"))]);
    table.check(&[
        "80 h /p.S/Get -> one",
        "80 h /p.S/Put -> two",
        "80 h /p.T/Get -> two",
        "80 h /p.T/Put -> 404",
    ]);
    let action = &table.route("80 h /p.S/Get").unwrap().action;
    assert!(matches!(
        action,
        Action::Forward(forward) if forward.backends[0].protocol == Protocol::Http2,
    ));
}

#[test]
fn route_status_keeps_transition_times_and_other_controllers_entries() {
    let since = "2020-01-01T00:00:00Z";
    let conditions = json!([{"type": "Accepted", "status": "True", "lastTransitionTime": since}]);
    let entry = |controller: &str, parent: Value| {
        json!({
            "controllerName": controller,
            "parentRef": parent,
            "conditions": conditions,
        })
    };
    let old = json!([
        entry(CONTROLLER, json!({"name": "gone"})),
        entry(CONTROLLER, parent()),
        entry("example.com/x", parent())
    ]);
    let table = Table::compile([plain(), with(route("a/web", &[]), "status.parents", old.clone())]);
    let parents = &table.plans["web"].status["parents"];
    assert_eq!(parents[0]["conditions"][0]["lastTransitionTime"], since);
    assert_eq!([&parents[1], &parents[2]], [&old[2], &Value::Null]);
}
