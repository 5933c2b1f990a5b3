//! The strategy for Ingress objects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::ingress_class::check_reference;
use crate::{
    check::{At, Errors},
    cidr,
    kinds::{
        common::{AGE, NAME, age, column, items, name},
        kind::Kind,
    },
    names,
    object::{meta, text},
};

/// Legacy annotation, superseded by `spec.ingressClassName`.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
const INVALID_PATH_SEQUENCES: [&str; 5] = ["//", "/./", "/../", "%2f", "%2F"];
const INVALID_PATH_SUFFIXES: [&str; 2] = ["/..", "/."];
/// Maximum number of hosts listed in a table cell. The rest appear as a count.
const CELL_HOSTS_MAX: usize = 3;

pub static INGRESS: Kind = Kind {
    prepare_for_create: |object, _now| object["status"] = json!({"loadBalancer": {}}),
    validate: |object, errors| {
        check(object, errors);
        check_annotation(object, errors);
    },
    validate_on_create_only: true,
    // On update, the class annotation and the field may differ, to allow migrating to the field.
    validate_update: |new, _old, errors| check(new, errors),
    validate_status: |new, old, errors| {
        let is_in_old_status = |address: &str| {
            items(old, "/status/loadBalancer/ingress").any(|entry| text(entry, "/ip") == address)
        };
        for entry in At::root(new).items("status.loadBalancer.ingress") {
            let address = entry.get("ip");
            let host = entry.get("hostname");
            if !address.is_empty() && !is_in_old_status(address.text()) {
                cidr::check_address(&address, errors);
            }
            host.validate_if_non_empty(names::dns_subdomain, errors);
            if host.text().parse::<IpAddr>().is_ok() {
                host.invalid("must be a DNS name, not an IP address", errors);
            }
        }
    },
    columns: &[
        NAME,
        column("Class", "string", 0, "Name of the IngressClass."),
        column("Hosts", "string", 0, "Host names that it serves."),
        column("Address", "string", 0, "Addresses of the load balancer."),
        column("Ports", "string", 0, "Ports that it serves."),
        AGE,
    ],
    cells: |object, now| {
        let class = text(object, "/spec/ingressClassName");
        let has_tls = items(object, "/spec/tls").next().is_some();
        vec![
            name(object),
            json!(if class.is_empty() { "<none>" } else { class }),
            json!(format_hosts(object)),
            json!(format_addresses(object)),
            json!(if has_tls { "80, 443" } else { "80" }),
            age(object, now),
        ]
    },
    warnings: |object, old| {
        let has_field = object["spec"].get("ingressClassName").is_some();
        let should_warn =
            old.is_none() && meta::annotation(object, CLASS_ANNOTATION).is_some() && !has_field;
        let text = format!(
            "annotation {CLASS_ANNOTATION:?} is deprecated, please use 'spec.ingressClassName' \
             instead"
        );
        should_warn.then_some(text).into_iter().collect()
    },
    ..Kind::WITH_GENERATION_AND_STATUS
};

fn check(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    let rules = spec.get("rules");
    let backend = spec.get("defaultBackend");
    if rules.is_empty() && backend.is_absent() {
        let rules = if rules.is_absent() { At::new(&Value::Null, "") } else { rules.clone() };
        At::new(rules.value, &spec.path)
            .invalid("either `defaultBackend` or `rules` must be specified", errors);
    }
    if backend.is_set() {
        check_backend(&backend, errors);
    }
    for rule in rules.elements() {
        let host = rule.get("host");
        if host.text().parse::<IpAddr>().is_ok() {
            host.invalid("must be a DNS name, not an IP address", errors);
        }
        check_host(&host, errors);
        let http = rule.get("http");
        if http.is_set() {
            if http.get("paths").is_empty() {
                http.get("paths").required("", errors);
            }
            http.items("paths").for_each(|path| check_path(&path, errors));
        }
    }
    for tls in spec.items("tls") {
        for host in tls.items("hosts") {
            check_host(&host, errors);
            if host.is_empty() {
                host.validate_with(names::dns_subdomain, errors);
            }
        }
        tls.get("secretName").validate_if_non_empty(names::dns_subdomain, errors);
    }
    let class = spec.get("ingressClassName");
    if class.is_set() {
        class.validate_with(names::dns_subdomain, errors);
    }
}

fn check_annotation(object: &Value, errors: &mut Errors) {
    let class = At::root(object).get("spec.ingressClassName");
    if let Some(annotation_class) = meta::annotation(object, CLASS_ANNOTATION)
        && class.is_set()
        && annotation_class != class.text()
    {
        At::new(&json!(annotation_class), format!("annotations.{CLASS_ANNOTATION}"))
            .invalid("must match `ingressClassName` when both are specified", errors);
    }
}

/// Validates a hostname, whose first label may be a wildcard.
fn check_host(host: &At<'_>, errors: &mut Errors) {
    match host.text().contains('*') {
        true => host.validate_if_non_empty(names::wildcard_dns_subdomain, errors),
        false => host.validate_if_non_empty(names::dns_subdomain, errors),
    }
}

fn check_path(path: &At<'_>, errors: &mut Errors) {
    let type_ = path.get("pathType");
    let text = path.get("path");
    if type_.is_absent() {
        return type_.required("pathType must be specified", errors);
    }
    let is_exact_or_prefix = matches!(type_.text(), "Exact" | "Prefix");
    if !text.text().starts_with('/') && (is_exact_or_prefix || !text.is_empty()) {
        At::new(&json!(text.text()), &text.path).invalid("must be an absolute path", errors);
    }
    if is_exact_or_prefix {
        for sequence in
            INVALID_PATH_SEQUENCES.iter().filter(|sequence| text.text().contains(**sequence))
        {
            text.invalid(format!("must not contain '{sequence}'"), errors);
        }
        for suffix in INVALID_PATH_SUFFIXES.iter().filter(|suffix| text.text().ends_with(**suffix))
        {
            text.invalid(format!("cannot end with '{suffix}'"), errors);
        }
    } else {
        type_.one_of(&["Exact", "ImplementationSpecific", "Prefix"], errors);
    }
    check_backend(&path.get("backend"), errors);
}

fn check_backend(backend: &At<'_>, errors: &mut Errors) {
    let empty = At { value: &json!(""), path: backend.path.clone() };
    let resource = backend.get("resource");
    let service = backend.get("service");
    match (resource.is_set(), service.is_set()) {
        (true, true) => empty.invalid("cannot set both resource and service backends", errors),
        (true, false) => check_reference(&resource, errors),
        (false, true) => {
            service.get("name").require_valid_name(names::dns_label, errors);
            let port = service.get("port.name");
            let number = service.get("port.number");
            match (!port.is_empty(), number.number().is_some_and(|number| number != 0)) {
                (true, true) => empty.invalid("cannot set both port name & port number", errors),
                (true, false) => port.validate_if_non_empty(names::port_name, errors),
                (false, true) => number.port(errors),
                (false, false) => backend.required("port name or number is required", errors),
            }
        }
        (false, false) => empty.invalid("resource or service backend is required", errors),
    }
}

/// Formats the Hosts cell: up to `CELL_HOSTS_MAX` hosts, then a count of the other rules, including
/// rules without a host.
fn format_hosts(object: &Value) -> String {
    let mut rules = items(object, "/spec/rules");
    let hosts = rules.by_ref().map(|rule| text(rule, "/host")).filter(|host| !host.is_empty());
    let hosts: Vec<&str> = hosts.take(CELL_HOSTS_MAX).collect();
    match (hosts.len(), rules.count()) {
        (0, _) => "*".to_owned(),
        (_, 0) => hosts.join(","),
        (_, _) => format!(
            "{} + {} more...",
            hosts.join(","),
            items(object, "/spec/rules").count() - CELL_HOSTS_MAX
        ),
    }
}

fn format_addresses(object: &Value) -> String {
    let address = |entry: &Value| {
        let text = [text(entry, "/ip"), text(entry, "/hostname")]
            .into_iter()
            .find(|text| !text.is_empty());
        text.map(str::to_owned)
    };
    let addresses: BTreeSet<String> =
        items(object, "/status/loadBalancer/ingress").filter_map(address).collect();
    addresses.into_iter().collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    fn texts(spec: Value) -> Vec<String> {
        INGRESS
            .validate(&json!({"metadata": {"name": "a"}, "spec": spec}))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn rules_require_a_valid_path_and_backend() {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let with =
            |path: Value| json!({"rules": [{"host": "*.example.com", "http": {"paths": [path]}}]});
        assert_eq!(
            texts(with(json!({"path": "/", "pathType": "Prefix", "backend": backend}))),
            Vec::<String>::new()
        );
        assert_eq!(
            texts(json!({}))[0],
            "spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"
        );
        let path = "spec.rules[0].http.paths[0]";
        for (value, error) in [
            (
                json!({"path": "x", "pathType": "Exact", "backend": backend}),
                format!("{path}.path: Invalid value: \"x\": must be an absolute path"),
            ),
            (
                json!({"path": "/", "backend": backend}),
                format!("{path}.pathType: Required value: pathType must be specified"),
            ),
            (
                json!({"path": "/", "pathType": "Prefix"}),
                format!(
                    "{path}.backend: Invalid value: \"\": resource or service backend is required"
                ),
            ),
            (
                json!({"path": "/a/../b", "pathType": "Prefix", "backend": backend}),
                format!("{path}.path: Invalid value: \"/a/../b\": must not contain '/../'"),
            ),
        ] {
            assert_eq!(texts(with(value))[0], error);
        }
    }

    #[test]
    fn class_annotation_and_field_may_differ_only_on_update() {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let spec = json!({"defaultBackend": backend, "ingressClassName": "new"});
        let both = json!({
            "metadata": {"name": "a", "annotations": {CLASS_ANNOTATION: "old"}},
            "spec": spec,
        });
        assert_eq!(INGRESS.validate(&both)[0].field, format!("annotations.{CLASS_ANNOTATION}"));
        assert_eq!(INGRESS.validate_update(&both, &both), vec![]);
    }

    #[test]
    fn table_lists_at_most_three_hosts() {
        let rules: Vec<_> = ["a", "b", "c", "d"].map(|host| json!({"host": host})).into();
        assert_eq!(format_hosts(&json!({"spec": {"rules": rules}})), "a,b,c + 1 more...");
        assert_eq!(
            format_hosts(
                &json!({"spec": {"rules": [{"host": "a"}, {"host": "b"}, {"host": "c"}, {}]}})
            ),
            "a,b,c + 1 more..."
        );
        assert_eq!(
            format_hosts(
                &json!({"spec": {"rules": [{"host": "a"}, {}, {"host": "b"}, {"host": "c"}]}})
            ),
            "a,b,c"
        );
        assert_eq!(format_hosts(&json!({})), "*");
    }

    #[test]
    fn table_lists_untruncated_load_balancer_addresses() {
        let object = json!({
            "status": {
                "loadBalancer": {
                    "ingress": [{"hostname": "balancer.example.com"}, {"ip": "192.0.2.1"}],
                },
            },
        });
        assert_eq!(format_addresses(&object), "192.0.2.1,balancer.example.com");
    }
}
