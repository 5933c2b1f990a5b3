//! Table-driven tests for Services.
#![allow(clippy::unwrap_used)]

use super::*;

fn service(spec: Value) -> Value {
    let mut object = json!({"metadata": {"name": "a"}, "spec": spec});
    ServiceStrategy.set_defaults(&mut object);
    complete_ip_families(&mut object, None, &["IPv4"]).unwrap();
    object
}

const DUAL: &[&str] = &["IPv4", "IPv6"];

/// Returns the resulting family policy, families and cluster IPs as a string, or the first error.
fn completed(spec: Value, old: Option<&Value>, configured: &[&str]) -> String {
    let mut service = json!({ "spec": spec });
    ServiceStrategy.set_defaults(&mut service);
    if let Err(errors) = complete_ip_families(&mut service, old, configured) {
        return errors[0].to_string();
    }
    let mut errors = Vec::new();
    old.into_iter().for_each(|old| cluster_ips::check_update(&service, old, &mut errors));
    let families = join_or_none(
        items(&service, "/spec/ipFamilies").map(|family| family.as_str().unwrap().to_owned()),
    );
    let addresses = join_or_none(
        items(&service, "/spec/clusterIPs").map(|address| address.as_str().unwrap().to_owned()),
    );
    let summary = format!("{} {families} {addresses}", text(&service, "/spec/ipFamilyPolicy"));
    errors.first().map_or(summary, ToString::to_string)
}

#[test]
fn ip_families_are_inferred_from_spec_and_cluster_configuration() {
    let ipv6_first: &[&str] = &["IPv6", "IPv4"];
    for (spec, configured, expected) in [
        (json!({}), &DUAL[..1], "SingleStack IPv4 <none>"),
        (json!({}), ipv6_first, "SingleStack IPv6 <none>"),
        (json!({"ipFamilyPolicy": "PreferDualStack"}), &DUAL[..1], "PreferDualStack IPv4 <none>"),
        (json!({"ipFamilyPolicy": "PreferDualStack"}), DUAL, "PreferDualStack IPv4,IPv6 <none>"),
        (
            json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}),
            DUAL,
            "RequireDualStack IPv6,IPv4 <none>",
        ),
        (json!({"clusterIP": "fd00::5"}), DUAL, "SingleStack IPv6 fd00::5"),
        (json!({"clusterIP": "None", "selector": {"a": "b"}}), DUAL, "SingleStack IPv4 None"),
        // A headless Service without a selector may use families that the cluster lacks.
        (json!({"clusterIP": "None"}), &DUAL[..1], "RequireDualStack IPv4,IPv6 None"),
        (json!({"type": "ExternalName", "externalName": "a"}), DUAL, " <none> <none>"),
        (
            json!({"ipFamilyPolicy": "RequireDualStack"}),
            &DUAL[..1],
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not \
             configured for dual-stack services",
        ),
        (
            json!({"ipFamilies": ["IPv6"]}),
            &DUAL[..1],
            "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
        ),
        (
            json!({"clusterIP": "fd00::5"}),
            &DUAL[..1],
            "spec.clusterIPs[0]: Invalid value: [\"fd00::5\"]: IPv6 is not configured on this \
             cluster",
        ),
        (
            json!({"ipFamilies": ["IPv4", "IPv6"]}),
            DUAL,
            "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or \
             'PreferDualStack' when multiple IP families are specified",
        ),
        (
            json!({"clusterIP": "fd00::5", "ipFamilies": ["IPv4"]}),
            DUAL,
            "spec.clusterIPs[0]: Invalid value: \"fd00::5\": expected an IPv4 value as indicated \
             by `ipFamilies[0]`",
        ),
        (
            json!({"clusterIPs": ["10.96.0.5"]}),
            DUAL,
            "spec.clusterIPs: Invalid value: [\"10.96.0.5\"]: must be empty when `clusterIP` is \
             not specified",
        ),
        (
            json!({"clusterIP": "10.96.0.5", "clusterIPs": ["10.96.0.5", "10.96.0.6"]}),
            DUAL,
            "spec.clusterIPs: Invalid value: [\"10.96.0.5\",\"10.96.0.6\"]: may specify no more \
             than one IP for each IP family",
        ),
        (
            json!({"clusterIP": "010.96.0.5"}),
            DUAL,
            "spec.clusterIPs[0]: Invalid value: \"010.96.0.5\": must not have leading 0s",
        ),
        (
            json!({"clusterIP": "x"}),
            DUAL,
            "spec.clusterIPs[0]: Invalid value: \"x\": must be a valid IP address, (e.g. 10.9.8.7 \
             or 2001:db8::ffff)",
        ),
        (
            json!({"ipFamilies": ["IPv4", "IPv4"]}),
            DUAL,
            "spec.ipFamilies[1]: Duplicate value: \"IPv4\"",
        ),
    ] {
        assert_eq!(completed(spec.clone(), None, configured), expected, "{spec}");
    }
}

#[test]
fn secondary_family_can_be_added_and_removed_but_primary_is_immutable() {
    let service_with = |policy: &str, families: &[&str], addresses: &[&str]| {
        json!({"type": "ClusterIP", "ipFamilyPolicy": policy, "ipFamilies": families,
               "clusterIP": addresses[0], "clusterIPs": addresses})
    };
    let single_stack = service_with("SingleStack", &["IPv4"], &["10.96.0.5"]);
    let dual_stack = service_with("RequireDualStack", DUAL, &["10.96.0.5", "fd00::5"]);
    let preferred = service_with("PreferDualStack", &["IPv4"], &["10.96.0.5"]);
    let headless = json!({
        "type": "ClusterIP",
        "ipFamilyPolicy": "SingleStack",
        "ipFamilies": ["IPv4"],
        "clusterIP": "None",
        "clusterIPs": ["None"],
        "selector": {"a": "b"},
    });
    for (old, change, expected) in [
        (
            &single_stack,
            json!({"ipFamilyPolicy": "PreferDualStack"}),
            "PreferDualStack IPv4,IPv6 10.96.0.5",
        ),
        (
            &single_stack,
            json!({"ipFamilyPolicy": "RequireDualStack", "clusterIPs": ["10.96.0.5", "fd00::9"]}),
            "RequireDualStack IPv4,IPv6 10.96.0.5,fd00::9",
        ),
        (&dual_stack, json!({"ipFamilyPolicy": "SingleStack"}), "SingleStack IPv4 10.96.0.5"),
        // Omitted fields keep their old values.
        (
            &dual_stack,
            json!({
                "ipFamilyPolicy": null,
                "ipFamilies": null,
                "clusterIP": null,
                "clusterIPs": null,
            }),
            "RequireDualStack IPv4,IPv6 10.96.0.5,fd00::5",
        ),
        (&preferred, json!({}), "PreferDualStack IPv4 10.96.0.5"),
        (&headless, json!({"ipFamilies": ["IPv6"]}), "SingleStack IPv6 None"),
        (
            &dual_stack,
            json!({"type": "ExternalName", "clusterIP": ""}),
            "RequireDualStack IPv4,IPv6 <none>",
        ),
        (
            &dual_stack,
            json!({"ipFamilies": ["IPv4"]}),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be 'SingleStack' to \
             release the secondary IP family",
        ),
        (
            &dual_stack,
            json!({"clusterIPs": ["10.96.0.5"]}),
            "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be 'SingleStack' to \
             release the secondary cluster IP",
        ),
        (
            &single_stack,
            json!({"clusterIP": "10.96.0.6"}),
            "spec.clusterIPs[0]: Invalid value: [\"10.96.0.6\"]: may not change once set",
        ),
        (
            &dual_stack,
            json!({"clusterIPs": ["10.96.0.5", "fd00::6"]}),
            "spec.clusterIPs[1]: Invalid value: [\"10.96.0.5\",\"fd00::6\"]: may not change once \
             set",
        ),
        (
            &single_stack,
            json!({"clusterIP": "None"}),
            "spec.clusterIPs[0]: Invalid value: [\"None\"]: may not change once set",
        ),
    ] {
        let old = json!({ "spec": old });
        let mut new = old["spec"].clone();
        for (field, value) in change.as_object().unwrap() {
            new[field] = value.clone();
        }
        assert_eq!(completed(new, Some(&old), DUAL), expected, "{change}");
    }
}

#[test]
fn type_change_clears_fields_of_the_old_type() {
    let mut old = service(json!({
        "type": "NodePort",
        "ports": [{"port": 80, "nodePort": 30_001}],
        "clusterIP": "10.96.0.9",
    }));
    old["status"] = json!({ "loadBalancer": {} });
    let mut new = old.clone();
    new["spec"]["type"] = json!("ExternalName");
    new["spec"]["externalName"] = json!("example.com");
    ServiceStrategy.prepare_for_update(&mut new, &old);
    for gone in ["clusterIP", "externalTrafficPolicy", "ipFamilies"] {
        assert!(new["spec"].get(gone).is_none(), "{gone}");
    }
    assert!(new["spec"]["ports"][0].get("nodePort").is_none());
    assert_eq!(ServiceStrategy.validate_update(&new, &old), vec![]);
}

#[test]
fn load_balancer_class_is_immutable_and_node_ports_can_be_released() {
    let old = service(json!({
        "type": "LoadBalancer",
        "loadBalancerClass": "example.com/a",
        "ports": [{"port": 80, "nodePort": 30_001}],
    }));
    let mut new = old.clone();
    new["spec"]["ports"][0]["nodePort"] = json!(0);
    let mut without = new.clone();
    without["spec"]["allocateLoadBalancerNodePorts"] = json!(false);
    for (service, port) in [(&mut new, 30_001), (&mut without, 0)] {
        ServiceStrategy.prepare_for_update(service, &old);
        assert_eq!(service["spec"]["ports"][0]["nodePort"], port);
    }
    new["spec"]["loadBalancerClass"] = json!("example.com/b");
    let error = "spec.loadBalancerClass: Invalid value: \"example.com/b\": may not change once set";
    assert!(
        ServiceStrategy
            .validate_update(&new, &old)
            .iter()
            .any(|actual| actual.to_string() == error)
    );
}

#[test]
fn session_affinity_and_policies_are_defaulted_and_validated() {
    let sticky = service(json!({"sessionAffinity": "ClientIP", "ports": [{"port": 80}]}));
    assert_eq!(sticky["spec"]["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"], 10_800);
    assert_eq!(ServiceStrategy.validate(&sticky), vec![]);
    for (spec, error) in [
        (
            json!({"ports": [{"port": 80, "nodePort": 30_000}]}),
            "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
        ),
        (
            json!({"ports": [{"port": 80}], "externalTrafficPolicy": "Local"}),
            "spec.externalTrafficPolicy: Invalid value: \"Local\": may only be set for \
             externally-accessible services",
        ),
        (
            json!({"ports": [{"port": 80}], "loadBalancerClass": "a.b/c"}),
            "spec.loadBalancerClass: Forbidden: may only be used when `type` is 'LoadBalancer'",
        ),
    ] {
        assert_eq!(ServiceStrategy.validate(&service(spec))[0].to_string(), error);
    }
}
