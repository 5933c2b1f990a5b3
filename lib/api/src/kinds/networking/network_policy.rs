//! The strategy for NetworkPolicy objects.

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    cidr,
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, items, items_mut, name},
        deployment::format_selector,
        kind::Kind,
        warnings,
    },
    names,
};

pub static NETWORK_POLICY: Kind = Kind {
    defaults: |object| {
        for direction in ["/spec/ingress", "/spec/egress"] {
            for rule in items_mut(object, direction) {
                items_mut(rule, "/ports")
                    .filter_map(Value::as_object_mut)
                    .for_each(|port| default(port, "protocol", "TCP"));
            }
        }
        let has_egress = items(object, "/spec/egress").next().is_some();
        if let Some(spec) = ensure_map(object, "spec") {
            default(
                spec,
                "policyTypes",
                if has_egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) },
            );
            default(spec, "podSelector", json!({}));
        }
    },
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        spec.get("podSelector").label_selector(errors);
        for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
            for rule in spec.items(direction) {
                rule.items("ports").for_each(|port| check_port(&port, errors));
                rule.items(peers).for_each(|peer| check_peer(&peer, errors));
            }
        }
        let types = spec.get("policyTypes");
        if types.len() > 2 {
            return types.invalid("may not specify more than two policyTypes", errors);
        }
        types.elements().for_each(|type_| type_.one_of(&["Ingress", "Egress"], errors));
    },
    validate_update: |_, old, errors| cidr::ratchet(errors, ip_block_cidrs(old)),
    columns: &[
        NAME,
        column("Pod-Selector", "string", 0, "Selector for the pods that the policy applies to."),
        AGE,
    ],
    cells: |object, now| {
        vec![name(object), json!(format_selector(&object["spec"]["podSelector"])), age(object, now)]
    },
    warnings: warnings::for_network_policy,
    ..Kind::WITH_GENERATION
};

/// All CIDRs in the policy's IP blocks, including exceptions.
fn ip_block_cidrs(policy: &Value) -> impl Iterator<Item = &str> {
    let peers = [("/spec/ingress", "/from"), ("/spec/egress", "/to")].into_iter().flat_map(
        move |(rules, peers)| items(policy, rules).flat_map(move |rule| items(rule, peers)),
    );
    peers
        .map(|peer| &peer["ipBlock"])
        .flat_map(|block| items(block, "/except").chain([&block["cidr"]]))
        .filter_map(Value::as_str)
}

fn check_port(at: &At<'_>, errors: &mut Errors) {
    at.get("protocol").one_of(&["TCP", "UDP", "SCTP"], errors);
    let port = at.get("port");
    let end = at.get("endPort");
    match port.value {
        Value::Null if end.is_set() => {
            end.invalid("may not be specified when `port` is not specified", errors);
        }
        Value::String(_) => {
            if end.is_set() {
                end.invalid("may not be specified when `port` is non-numeric", errors);
            }
            port.validate_with(names::port_name, errors);
        }
        Value::Number(_) => {
            port.port(errors);
            if end.is_set() {
                if end.number() < port.number() {
                    At::new(port.value, &end.path)
                        .invalid("must be greater than or equal to `port`", errors);
                }
                end.port(errors);
            }
        }
        _ => {}
    }
}

fn check_peer(peer: &At<'_>, errors: &mut Errors) {
    let [pods, namespaces, block] =
        ["podSelector", "namespaceSelector", "ipBlock"].map(|field| peer.get(field));
    pods.label_selector(errors);
    namespaces.label_selector(errors);
    if block.is_set() {
        check_ip_block(&block, errors);
        if pods.is_set() || namespaces.is_set() {
            peer.forbidden("may not specify both ipBlock and another peer", errors);
        }
    } else if pods.is_absent() && namespaces.is_absent() {
        peer.required("must specify a peer", errors);
    }
}

fn check_ip_block(block: &At<'_>, errors: &mut Errors) {
    if !block.get("cidr").must_be_set(errors) {
        return;
    }
    let Some(block_cidr) = cidr::check(&block.get("cidr"), errors) else { return };
    for except in block.items("except") {
        if cidr::check(&except, errors)
            .is_some_and(|excluded| !block_cidr.strictly_contains(excluded))
        {
            except.invalid("must be a strict subset of `cidr`", errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::Strategy;

    #[test]
    fn network_policy_is_defaulted_and_peers_are_validated() {
        let policy = |peer: Value| {
            json!({
                "spec": {"podSelector": {}, "ingress": [{"from": [peer], "ports": [{"port": 80}]}]},
            })
        };
        let mut valid =
            policy(json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}));
        NETWORK_POLICY.set_defaults(&mut valid);
        assert_eq!(
            (&valid["spec"]["policyTypes"], &valid["spec"]["ingress"][0]["ports"][0]["protocol"]),
            (&json!(["Ingress"]), &json!("TCP"))
        );
        assert_eq!(NETWORK_POLICY.validate(&valid), vec![]);
        let from = "spec.ingress[0].from[0]";
        for (peer, error) in [
            (json!({}), format!("{from}: Required value: must specify a peer")),
            (
                json!({"podSelector": {}, "ipBlock": {"cidr": "::/0"}}),
                format!("{from}: Forbidden: may not specify both ipBlock and another peer"),
            ),
            (
                json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}}),
                format!(
                    "{from}.ipBlock.except[0]: Invalid value: \"11.0.0.0/16\": must be a strict \
                     subset of `cidr`"
                ),
            ),
        ] {
            assert_eq!(NETWORK_POLICY.validate(&policy(peer))[0].to_string(), error);
        }
    }

    #[test]
    fn existing_invalid_cidr_is_tolerated_on_update() {
        let policy = |cidr: &str| {
            json!({
                "spec": {"podSelector": {}, "egress": [{"to": [{"ipBlock": {"cidr": cidr}}]}]},
            })
        };
        let old = policy("10.0.0.0/08");
        let other = policy("10.0.0.0/09");
        let expected_error = "spec.egress[0].to[0].ipBlock.cidr: Invalid value: \"10.0.0.0/08\": \
                              must not have leading 0s in IP or prefix length";
        assert_eq!(NETWORK_POLICY.validate(&old)[0].to_string(), expected_error);
        assert_eq!(NETWORK_POLICY.validate_update(&old, &old), vec![]);
        assert_eq!(NETWORK_POLICY.validate_update(&old, &other)[0].to_string(), expected_error);
    }
}
