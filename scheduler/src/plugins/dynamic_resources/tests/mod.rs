//! Tests of device allocation, through whole scheduling cycles.
#![allow(clippy::unwrap_used)]
mod extended_resources;

use std::sync::Arc;

use serde_json::{Value, json};

use crate::{
    cluster::Cluster,
    cycle::{
        Decision, Scheduler,
        tests::{cluster, node, pod},
    },
    devices::result::{ClaimAllocation, Plan},
    model::devices::{DeviceClass, ResourceClaim, ResourceSlice},
};

const DRIVER: &str = "gpu.example.com";

/// Two nodes with devices `0` to `count - 1`, numbered by their `index` attribute, and a class
/// that selects them all.
pub fn gpus(count: usize) -> Cluster {
    let mut cluster = cluster(["a", "b"].map(|name| node(name, json!({}), json!({}))));
    for name in ["a", "b"] {
        let device = |index: usize| {
            json!({
                "name": index.to_string(),
                "attributes": {"index": {"int": index}, "root": {"int": index / 2}},
            })
        };
        let devices: Vec<Value> = (0..count).map(device).collect();
        let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
        slice(
            &mut cluster,
            name,
            &json!({"driver": DRIVER, "pool": pool, "nodeName": name, "devices": devices}),
        );
    }
    let class = json!({
        "metadata": {"name": "gpu"},
        "spec": {
            "extendedResourceName": "x.com/gpu",
            "selectors": [{"cel": {"expression": format!("device.driver == '{DRIVER}'")}}],
            "config": [{"opaque": {"driver": DRIVER, "parameters": {"from": "class"}}}],
        },
    });
    cluster
        .devices
        .classes
        .insert("gpu".into(), Arc::new(serde_json::from_value::<DeviceClass>(class).unwrap()));
    cluster
}

/// Adds or replaces a ResourceSlice.
pub fn slice(cluster: &mut Cluster, name: &str, spec: &Value) {
    let slice = json!({"metadata": {"name": name}, "spec": spec});
    cluster
        .devices
        .slices
        .insert(name.into(), Arc::new(serde_json::from_value::<ResourceSlice>(slice).unwrap()));
    cluster.invalidate();
}

/// Adds or replaces a ResourceClaim.
pub fn claim(cluster: &mut Cluster, name: &str, devices: &Value, status: &Value) {
    let claim = json!({
        "metadata": {"name": name, "namespace": "n", "uid": name},
        "spec": {"devices": devices},
        "status": status,
    });
    let claim = serde_json::from_value::<ResourceClaim>(claim).unwrap();
    cluster.devices.set_claim(("n".into(), name.into()), Some(Arc::new(claim)));
    cluster.invalidate();
}

/// A request for `count` devices that match a CEL expression. An empty expression matches any
/// device.
pub fn exact_request(count: i64, expression: &str) -> Value {
    let selectors = if expression.is_empty() {
        json!([])
    } else {
        json!([{"cel": {"expression": expression}}])
    };
    json!({
        "deviceClassName": "gpu",
        "allocationMode": "ExactCount",
        "count": count,
        "selectors": selectors,
    })
}

/// A claim with one request.
pub fn single_request(count: i64, expression: &str) -> Value {
    json!({"requests": [{"name": "r", "exactly": exact_request(count, expression)}]})
}

/// Schedules a pod with these claims. Returns the node and plan, or the failure message.
pub fn decide(cluster: &Cluster, claims: &[&str]) -> Result<(String, Plan), String> {
    let claims: Vec<Value> =
        claims.iter().map(|name| json!({"name": name, "resourceClaimName": name})).collect();
    match Scheduler::default().decide(
        &pod("p", json!({}), json!({"resourceClaims": claims})),
        cluster,
        &mut |_, _| {},
    ) {
        Decision::Node { name, devices, .. } => Ok((name, devices)),
        Decision::Unschedulable(failure) => Err(failure.message),
    }
}

/// Formats the chosen node and each claim's devices, or returns the failure message.
fn outcome(cluster: &Cluster, claims: &[&str]) -> String {
    match decide(cluster, claims) {
        Ok((node, plan)) => {
            let names = |devices: &Vec<crate::model::devices::AllocatedDevice>| {
                devices.iter().map(|device| device.id.device.clone()).collect::<Vec<_>>().join("+")
            };
            let devices: Vec<_> = plan.allocate.iter().map(|claim| names(&claim.devices)).collect();
            format!("{node} {}", devices.join(" "))
        }
        Err(message) => message,
    }
}

#[test]
fn claim_is_allocated_only_free_devices() {
    let mut cluster = gpus(2);
    claim(&mut cluster, "c", &single_request(2, ""), &json!({}));
    let (node, plan) = decide(&cluster, &["c"]).unwrap();
    let ClaimAllocation { devices, allocation, .. } = &plan.allocate[0];
    assert_eq!(devices.len(), 2);
    assert_eq!(
        allocation["devices"]["results"][1],
        json!({"request": "r", "driver": DRIVER, "pool": node, "device": "1"})
    );
    assert_eq!(allocation["devices"]["config"][0]["source"], "FromClass");
    let field = json!({"key": "metadata.name", "operator": "In", "values": [node]});
    assert_eq!(
        allocation["nodeSelector"],
        json!({"nodeSelectorTerms": [{"matchFields": [field]}]})
    );
    let other = if node == "a" { "b" } else { "a" };
    claim(&mut cluster, "d", &single_request(1, ""), &json!({}));
    cluster.devices.assume("c", devices.clone());
    cluster.invalidate();
    assert_eq!(
        outcome(&cluster, &["d"]),
        format!("{other} 0"),
        "the first node's devices are assumed"
    );
    claim(&mut cluster, "c", &single_request(2, ""), &json!({"allocation": allocation}));
    assert_eq!(
        outcome(&cluster, &["d"]),
        format!("{other} 0"),
        "the first node's devices are allocated"
    );
    assert_eq!(
        outcome(&cluster, &["c"]),
        format!("{node} "),
        "a pod that shares a claim goes to the claim's node"
    );
    claim(&mut cluster, "e", &single_request(3, ""), &json!({}));
    assert_eq!(
        outcome(&cluster, &["e"]),
        "0/2 nodes are available: 2 cannot allocate all claims. still not schedulable, \
         preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling."
    );
}

#[test]
fn attribute_constraints_are_satisfied_by_backtracking() {
    let mut cluster = gpus(4);
    let constraint = |kind: &str| json!({kind: format!("{DRIVER}/root")});
    let requests = json!([
        {"name": "first", "exactly": exact_request(1, "")},
        {
            "name": "second",
            "exactly": exact_request(1, "device.attributes['gpu.example.com'].index == 3"),
        },
    ]);
    claim(
        &mut cluster,
        "c",
        &json!({"requests": requests, "constraints": [constraint("matchAttribute")]}),
        &json!({}),
    );
    assert!(outcome(&cluster, &["c"]).ends_with(" 2+3"), "{}", outcome(&cluster, &["c"]));
    claim(
        &mut cluster,
        "c",
        &json!({"requests": requests, "constraints": [constraint("distinctAttribute")]}),
        &json!({}),
    );
    assert!(outcome(&cluster, &["c"]).ends_with(" 0+3"));
}

#[test]
fn first_satisfiable_subrequest_is_allocated() {
    let mut cluster = gpus(2);
    let mut many = exact_request(3, "");
    many["name"] = json!("many");
    let mut few = exact_request(1, "");
    few["name"] = json!("few");
    let config = |request: &str| {
        json!({
            "requests": [request],
            "opaque": {"driver": DRIVER, "parameters": {}},
        })
    };
    let devices = json!({
        "requests": [{"name": "r", "firstAvailable": [many, few]}],
        "config": [config("r/many"), config("r/few")],
    });
    claim(&mut cluster, "c", &devices, &json!({}));
    let (_, plan) = decide(&cluster, &["c"]).unwrap();
    let allocation = &plan.allocate[0].allocation["devices"];
    assert_eq!(allocation["results"][0]["request"], "r/few");
    let configs: Vec<_> = allocation["config"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["requests"][0].clone())
        .collect();
    assert_eq!(configs, ["r/few", "r/few"], "the configuration of other subrequests is omitted");

    let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
    let more = json!([{"name": "0"}, {"name": "1"}, {"name": "2"}]);
    slice(
        &mut cluster,
        "a",
        &json!({"driver": DRIVER, "pool": pool, "nodeName": "a", "devices": more}),
    );
    assert_eq!(
        outcome(&cluster, &["c"]),
        "a 0+1+2",
        "a node that satisfies the first subrequest scores higher"
    );
}

#[test]
fn allocation_mode_all_allocates_every_device_or_fails() {
    let mut cluster = gpus(2);
    let mut request = exact_request(1, "");
    request["allocationMode"] = json!("All");
    claim(&mut cluster, "c", &json!({"requests": [{"name": "r", "exactly": request}]}), &json!({}));
    assert!(outcome(&cluster, &["c"]).ends_with(" 0+1"));
    let mut publish_and_check = |slices: i64, devices: Value, expected: &str| {
        for name in ["a", "b"] {
            let pool = json!({"name": name, "generation": 2, "resourceSliceCount": slices});
            slice(
                &mut cluster,
                name,
                &json!({"driver": DRIVER, "pool": pool, "nodeName": name, "devices": devices}),
            );
        }
        let message = outcome(&cluster, &["c"]);
        assert!(message.contains(expected), "{message}");
    };
    let changing = "claim n/c, request r: asks for all devices, but resource pool \
                    gpu.example.com/a is currently being updated";
    publish_and_check(2, json!([{"name": "0"}]), changing);
    let taints = json!([{"key": "broken", "effect": "NoSchedule"}]);
    publish_and_check(
        1,
        json!([{"name": "0"}, {"name": "1", "taints": taints}]),
        "2 cannot allocate all claims",
    );
}

#[test]
fn class_config_appears_once_in_allocation() {
    let mut cluster = gpus(2);
    let mut second = exact_request(1, "");
    second["tolerations"] = json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 5}]);
    let requests = json!([
        {"name": "first", "exactly": exact_request(1, "")},
        {"name": "second", "exactly": second},
    ]);
    claim(&mut cluster, "c", &json!({"requests": requests}), &json!({}));
    let (_, plan) = decide(&cluster, &["c"]).unwrap();
    let devices = &plan.allocate[0].allocation["devices"];
    let class_config = json!({
        "source": "FromClass",
        "requests": ["first", "second"],
        "opaque": {"driver": DRIVER, "parameters": {"from": "class"}},
    });
    assert_eq!(devices["config"], json!([class_config]));
    assert_eq!(
        devices["results"][1]["tolerations"], second["tolerations"],
        "the taint eviction controller reads the tolerations"
    );
}

#[test]
fn allocation_does_not_exceed_shared_counters() {
    let mut cluster = gpus(0);
    let part = |name: &str, amount: &str| {
        json!({
            "name": name,
            "consumesCounters": [{
                "counterSet": "s",
                "counters": {"memory": {"value": amount}},
            }],
        })
    };
    let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
    let shared = json!([{"name": "s", "counters": {"memory": {"value": "4Gi"}}}]);
    let devices = json!([part("whole", "4Gi"), part("half", "2Gi"), part("other", "2Gi")]);
    slice(
        &mut cluster,
        "new",
        &json!({
            "driver": DRIVER,
            "pool": pool,
            "nodeName": "a",
            "devices": devices,
            "sharedCounters": shared,
        }),
    );
    claim(&mut cluster, "c", &single_request(2, ""), &json!({}));
    assert_eq!(outcome(&cluster, &["c"]), "a half+other");
}

#[test]
fn claims_share_a_device_up_to_its_capacity() {
    let mut cluster = gpus(0);
    let capacity = json!({
        "memory": {
            "value": "10Gi",
            "requestPolicy": {"default": "1Gi", "validRange": {"min": "1Gi", "step": "2Gi"}},
        },
    });
    let consumes = json!([{"counterSet": "s", "counters": {"slots": {"value": "1"}}}]);
    let device = json!({
        "name": "s",
        "allowMultipleAllocations": true,
        "capacity": capacity,
        "consumesCounters": consumes,
    });
    let slots = json!([{"name": "s", "counters": {"slots": {"value": "1"}}}]);
    let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
    let spec = json!({
        "driver": DRIVER,
        "pool": pool,
        "nodeName": "a",
        "devices": [device],
        "sharedCounters": slots,
    });
    slice(&mut cluster, "new", &spec);
    let part = |count: i64, memory: &str| {
        let mut request = exact_request(count, "device.allowMultipleAllocations");
        request["capacity"] = json!({"requests": {"memory": memory}});
        json!({"requests": [{"name": "r", "exactly": request}]})
    };
    claim(&mut cluster, "c", &part(2, "2Gi"), &json!({}));
    let (node, plan) = decide(&cluster, &["c"]).unwrap();
    let allocation = &plan.allocate[0].allocation;
    let share = json!({
        "request": "r",
        "driver": DRIVER,
        "pool": "a",
        "device": "s",
        "shareID": "",
        "consumedCapacity": {"memory": "3Gi"},
    });
    assert_eq!((node.as_str(), &allocation["devices"]["results"]), ("a", &json!([share, share])));
    claim(&mut cluster, "c", &part(2, "2Gi"), &json!({"allocation": allocation}));
    for (memory, expected) in
        [("3Gi", "a s"), ("4Gi", "0/2 nodes are available: 2 cannot allocate all claims")]
    {
        claim(&mut cluster, "d", &part(1, memory), &json!({}));
        assert!(
            outcome(&cluster, &["d"]).starts_with(expected),
            "{memory}: {}",
            outcome(&cluster, &["d"])
        );
    }
    claim(&mut cluster, "d", &single_request(1, ""), &json!({}));
    assert_eq!(outcome(&cluster, &["d"]), "a s", "the default amount fits");
}

/// Schedules a pod with extended resource requests. Returns the node and the backing devices,
/// or the failure message.
fn extended_outcome(cluster: &Cluster, requests: Value, node: &str) -> String {
    let pod = pod("p", requests, json!({"nodeSelector": {"kubernetes.io/hostname": node}}));
    match Scheduler::default().decide(&pod, cluster, &mut |_, _| {}) {
        Decision::Node { name, devices, .. } => {
            let devices = devices.create.iter().flat_map(|generated| &generated.devices);
            format!(
                "{name} {}",
                devices.map(|device| device.id.device.as_str()).collect::<Vec<_>>().join("+")
            )
        }
        Decision::Unschedulable(failure) => failure.message,
    }
}

#[test]
fn missing_claim_or_cel_error_rejects_pod_on_all_nodes() {
    let mut cluster = gpus(1);
    assert_eq!(
        outcome(&cluster, &["c"]),
        "0/2 nodes are available: could not find ResourceClaim \"n/c\". no new claims to \
         deallocate, preemption: 0/2 nodes are available: 2 Preemption is not helpful for \
         scheduling."
    );
    let invalid = "device.attributes['gpu.example.com'].none == 1";
    claim(&mut cluster, "c", &single_request(1, invalid), &json!({}));
    assert_eq!(
        outcome(&cluster, &["c"]),
        "running \"DynamicResources\" filter plugin: claim n/c: selector #0: CEL runtime \
         error: no such key: none"
    );
    let mut first = exact_request(1, "");
    let mut second = exact_request(1, invalid);
    first["name"] = json!("first");
    second["name"] = json!("second");
    claim(
        &mut cluster,
        "c",
        &json!({"requests": [{"name": "r", "firstAvailable": [first, second]}]}),
        &json!({}),
    );
    assert!(
        outcome(&cluster, &["c"]).ends_with(" 0"),
        "a device that is never evaluated causes no error"
    );
}

/// A cluster in which node `a` has one device that allows unlimited allocations.
fn shared() -> Cluster {
    let mut cluster = gpus(0);
    let devices = json!([{"name": "s", "allowMultipleAllocations": true}]);
    let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
    slice(
        &mut cluster,
        "new",
        &json!({"driver": DRIVER, "pool": pool, "nodeName": "a", "devices": devices}),
    );
    cluster
}

#[test]
fn claim_is_limited_to_32_devices() {
    let mut cluster = shared();
    claim(&mut cluster, "c", &single_request(32, ""), &json!({}));
    assert_eq!(outcome(&cluster, &["c"]), format!("a {}", ["s"; 32].join("+")));
    claim(&mut cluster, "c", &single_request(100_000, ""), &json!({}));
    let message = outcome(&cluster, &["c"]);
    assert!(
        message.contains("number of requested devices 100000 exceeds the claim limit of 32"),
        "{message}"
    );
    let message = extended_outcome(
        &cluster,
        json!({"deviceclass.resource.kubernetes.io/gpu": "100000"}),
        "a",
    );
    assert!(message.contains("cannot allocate all claims"), "{message}");
}

#[test]
fn pod_with_thousands_of_claims_is_handled() {
    let mut cluster = shared();
    let names: Vec<String> = (0..5_000).map(|index| format!("c{index}")).collect();
    names.iter().for_each(|name| claim(&mut cluster, name, &single_request(1, ""), &json!({})));
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    assert!(outcome(&cluster, &names).contains("cannot allocate all claims"));
    assert_eq!(outcome(&cluster, &["c0"; 5_000]), "a s", "a claim with several names counts once");
}

#[test]
fn expensive_selectors_time_out_allocation() {
    let mut cluster = gpus(10);
    let costly = "[1, 2, 3, 4, 5, 6, 7, 8, 9].all(a, [1, 2, 3, 4, 5, 6, 7, 8, 9].all(b, [1, \
                  2, 3, 4, 5, 6, 7, 8, 9].all(c, [1, 2, 3, 4, 5, 6, 7, 8, 9].all(d, a + b + c \
                  + d > 0))))";
    let mut request = exact_request(1, costly);
    request["selectors"] = json!(vec![request["selectors"][0].clone(); 32]);
    let requests: Vec<Value> =
        (0..32).map(|index| json!({"name": format!("r{index}"), "exactly": request})).collect();
    claim(&mut cluster, "c", &json!({"requests": requests}), &json!({}));
    let message = outcome(&cluster, &["c"]);
    assert!(message.contains("timed out trying to allocate devices"), "{message}");
}

#[test]
fn allocation_timeout_aborts_search_on_all_nodes() {
    let mut cluster = gpus(20);
    let mut requests: Vec<Value> = (0..10)
        .map(|index| json!({"name": format!("r{index}"), "exactly": exact_request(1, "")}))
        .collect();
    requests.push(json!({
        "name": "none",
        "exactly": exact_request(1, "device.attributes['gpu.example.com'].index == 99"),
    }));
    claim(&mut cluster, "c", &json!({"requests": requests}), &json!({}));
    let message = outcome(&cluster, &["c"]);
    assert_eq!(
        message,
        "running \"DynamicResources\" filter plugin: timed out trying to allocate devices"
    );
}

#[test]
fn claim_that_blocks_scheduling_is_deallocated_unless_shared() {
    let mut cluster = gpus(1);
    claim(&mut cluster, "c", &single_request(1, ""), &json!({}));
    let allocation = decide(&cluster, &["c"]).unwrap().1.allocate[0].allocation.clone();
    let allocated_node = allocation["devices"]["results"][0]["pool"].as_str().unwrap().to_owned();
    cluster.set_node(node(&allocated_node, json!({}), json!({"unschedulable": true})));
    cluster.reorder();
    let pod =
        pod("p", json!({}), json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}));
    let mut failure = |consumers: Value| {
        claim(
            &mut cluster,
            "c",
            &single_request(1, ""),
            &json!({"allocation": allocation, "reservedFor": consumers}),
        );
        match Scheduler::default().decide(&pod, &cluster, &mut |_, _| {}) {
            Decision::Unschedulable(failure) => (failure.claim_to_deallocate, failure.message),
            Decision::Node { name, .. } => panic!("it cannot run on {name}"),
        }
    };
    let this_pod = json!({"resource": "pods", "uid": "p"});
    let other = json!({"resource": "pods", "uid": "q"});
    let (released, message) = failure(json!([this_pod]));
    assert_eq!(released.as_deref(), Some("c"));
    assert!(message.contains("deallocation of ResourceClaim completed"), "{message}");
    let (released, message) = failure(json!([this_pod, other]));
    assert_eq!(released, None);
    assert!(message.contains("still not schedulable"), "{message}");
}
