//! `DynamicResources`: checks the devices that the pod's claims have been allocated, or could be
//! allocated on a node.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use super::{Rejection, local::PodContext};
use crate::{
    cluster::NodeInfo,
    devices::{
        result::{OUT_OF_REACH, Plan, is_within_reach, plan},
        search::Failure,
    },
    model::devices::ResourceClaim,
};

/// Plugin name.
pub const NAME: &str = "DynamicResources";
/// Default score weight.
pub const WEIGHT: i64 = 2;

/// PreFilter: returns a rejection that applies to every node, if any.
pub fn before_filters(subject: &PodContext) -> Option<Rejection> {
    subject.devices.as_ref().err().map(|error| Rejection::unresolvable(NAME, error.to_string()))
}

/// Filters and scores a node. The score is higher if earlier `firstAvailable` subrequests can be
/// satisfied.
///
/// # Errors
/// The node cannot access the allocated devices, or the claims cannot be allocated on it.
pub fn evaluate(subject: &PodContext, info: &NodeInfo) -> Result<i64, Rejection> {
    let Some(wanted) = subject.devices.as_ref().ok().filter(|wanted| !wanted.is_nothing()) else {
        return Ok(0);
    };
    plan(wanted, &info.node).map(|plan| plan.rank).map_err(|failure| match failure {
        Failure::Here(reason) => Rejection::unresolvable(NAME, reason),
        Failure::Everywhere(reason) => {
            Rejection { everywhere: true, ..Rejection::unresolvable(NAME, reason) }
        }
    })
}

/// Finds a claim that no other pod uses and whose allocation excludes otherwise feasible nodes.
/// Deallocating it lets the pod get other devices.
pub fn claim_to_deallocate<'a>(
    subject: &PodContext,
    mut refused: impl Iterator<Item = (&'a NodeInfo, &'a Rejection)>,
) -> Option<String> {
    let wanted = subject.devices.as_ref().ok().filter(|wanted| !wanted.allocated.is_empty())?;
    let uid = subject.pod.metadata.uid.as_str();
    let is_own =
        |claim: &ResourceClaim| claim.status.reserved_for.iter().all(|user| user.uid == uid);
    let own: Vec<_> = wanted
        .allocated
        .iter()
        .map(|allocated| &allocated.claim)
        .filter(|claim| is_own(claim))
        .collect();
    refused.find_map(|(info, refusal)| {
        let out_of_reach = own.iter().find(|claim| {
            refusal.reasons == [OUT_OF_REACH] && !is_within_reach(claim, &info.node)
        })?;
        Some(out_of_reach.metadata.name.clone())
    })
}

/// The ResourceClaim writes needed before the pod can run on the node.
pub fn prepare(subject: &PodContext, info: &NodeInfo) -> Plan {
    subject
        .devices
        .as_ref()
        .ok()
        .and_then(|wanted| plan(wanted, &info.node).ok())
        .unwrap_or_default()
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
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
        let mut all = cluster(["a", "b"].map(|name| node(name, json!({}), json!({}))));
        for name in ["a", "b"] {
            let device = |number: usize| {
                json!({
                    "name": number.to_string(),
                    "attributes": {"index": {"int": number}, "root": {"int": number / 2}},
                })
            };
            let devices: Vec<Value> = (0..count).map(device).collect();
            let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
            slice(
                &mut all,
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
        all.devices
            .classes
            .insert("gpu".into(), Arc::new(serde_json::from_value::<DeviceClass>(class).unwrap()));
        all
    }

    /// Adds or replaces a ResourceSlice.
    pub fn slice(all: &mut Cluster, name: &str, spec: &Value) {
        let slice = json!({"metadata": {"name": name}, "spec": spec});
        all.devices
            .slices
            .insert(name.into(), Arc::new(serde_json::from_value::<ResourceSlice>(slice).unwrap()));
        all.touch();
    }

    /// Adds or replaces a ResourceClaim.
    pub fn claim(all: &mut Cluster, name: &str, devices: &Value, status: &Value) {
        let claim = json!({
            "metadata": {"name": name, "namespace": "n", "uid": name},
            "spec": {"devices": devices},
            "status": status,
        });
        let claim = serde_json::from_value::<ResourceClaim>(claim).unwrap();
        all.devices.set_claim(("n".into(), name.into()), Some(Arc::new(claim)));
        all.touch();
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
    pub fn one(count: i64, expression: &str) -> Value {
        json!({"requests": [{"name": "r", "exactly": exact_request(count, expression)}]})
    }

    /// Schedules a pod with these claims. Returns the node and plan, or the failure message.
    pub fn decide(all: &Cluster, claims: &[&str]) -> Result<(String, Plan), String> {
        let claims: Vec<Value> =
            claims.iter().map(|name| json!({"name": name, "resourceClaimName": name})).collect();
        match Scheduler::default().decide(
            &pod("p", json!({}), json!({"resourceClaims": claims})),
            all,
            &mut |_, _| {},
        ) {
            Decision::Node { name, devices, .. } => Ok((name, devices)),
            Decision::Refused(refused) => Err(refused.message),
        }
    }

    /// Formats the chosen node and each claim's devices, or returns the failure message.
    fn outcome(all: &Cluster, claims: &[&str]) -> String {
        match decide(all, claims) {
            Ok((node, plan)) => {
                let names = |devices: &Vec<crate::model::devices::Allocated>| {
                    devices
                        .iter()
                        .map(|device| device.id.device.clone())
                        .collect::<Vec<_>>()
                        .join("+")
                };
                let devices: Vec<_> =
                    plan.allocate.iter().map(|claim| names(&claim.devices)).collect();
                format!("{node} {}", devices.join(" "))
            }
            Err(message) => message,
        }
    }

    #[test]
    fn claim_is_allocated_only_free_devices() {
        let mut all = gpus(2);
        claim(&mut all, "c", &one(2, ""), &json!({}));
        let (node, plan) = decide(&all, &["c"]).unwrap();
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
        claim(&mut all, "d", &one(1, ""), &json!({}));
        all.devices.promise("c", devices.clone());
        all.touch();
        assert_eq!(outcome(&all, &["d"]), format!("{other} 0"), "the others are promised");
        claim(&mut all, "c", &one(2, ""), &json!({"allocation": allocation}));
        assert_eq!(outcome(&all, &["d"]), format!("{other} 0"), "the others are taken");
        assert_eq!(
            outcome(&all, &["c"]),
            format!("{node} "),
            "who shares a claim goes where it is"
        );
        claim(&mut all, "e", &one(3, ""), &json!({}));
        assert_eq!(
            outcome(&all, &["e"]),
            "0/2 nodes are available: 2 cannot allocate all claims. still not schedulable, \
             preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling."
        );
    }

    #[test]
    fn attribute_constraints_are_satisfied_by_backtracking() {
        let mut all = gpus(4);
        let constraint = |kind: &str| json!({kind: format!("{DRIVER}/root")});
        let requests = json!([
            {"name": "first", "exactly": exact_request(1, "")},
            {
                "name": "second",
                "exactly": exact_request(1, "device.attributes['gpu.example.com'].index == 3"),
            },
        ]);
        claim(
            &mut all,
            "c",
            &json!({"requests": requests, "constraints": [constraint("matchAttribute")]}),
            &json!({}),
        );
        assert!(outcome(&all, &["c"]).ends_with(" 2+3"), "{}", outcome(&all, &["c"]));
        claim(
            &mut all,
            "c",
            &json!({"requests": requests, "constraints": [constraint("distinctAttribute")]}),
            &json!({}),
        );
        assert!(outcome(&all, &["c"]).ends_with(" 0+3"));
    }

    #[test]
    fn first_satisfiable_subrequest_is_allocated() {
        let mut all = gpus(2);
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
        claim(&mut all, "c", &devices, &json!({}));
        let (_, plan) = decide(&all, &["c"]).unwrap();
        let allocation = &plan.allocate[0].allocation["devices"];
        assert_eq!(allocation["results"][0]["request"], "r/few");
        let configs: Vec<_> = allocation["config"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["requests"][0].clone())
            .collect();
        assert_eq!(configs, ["r/few", "r/few"], "what others would have been told is left out");

        let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
        let more = json!([{"name": "0"}, {"name": "1"}, {"name": "2"}]);
        slice(
            &mut all,
            "a",
            &json!({"driver": DRIVER, "pool": pool, "nodeName": "a", "devices": more}),
        );
        assert_eq!(outcome(&all, &["c"]), "a 0+1+2", "a node is better where the first can be had");
    }

    #[test]
    fn allocation_mode_all_allocates_every_device_or_fails() {
        let mut all = gpus(2);
        let mut request = exact_request(1, "");
        request["allocationMode"] = json!("All");
        claim(&mut all, "c", &json!({"requests": [{"name": "r", "exactly": request}]}), &json!({}));
        assert!(outcome(&all, &["c"]).ends_with(" 0+1"));
        let mut tell = |slices: i64, devices: Value, wanted: &str| {
            for name in ["a", "b"] {
                let pool = json!({"name": name, "generation": 2, "resourceSliceCount": slices});
                slice(
                    &mut all,
                    name,
                    &json!({"driver": DRIVER, "pool": pool, "nodeName": name, "devices": devices}),
                );
            }
            let message = outcome(&all, &["c"]);
            assert!(message.contains(wanted), "{message}");
        };
        let changing = "claim n/c, request r: asks for all devices, but resource pool \
                        gpu.example.com/a is currently being updated";
        tell(2, json!([{"name": "0"}]), changing);
        let taints = json!([{"key": "broken", "effect": "NoSchedule"}]);
        tell(
            1,
            json!([{"name": "0"}, {"name": "1", "taints": taints}]),
            "2 cannot allocate all claims",
        );
    }

    #[test]
    fn class_config_appears_once_in_allocation() {
        let mut all = gpus(2);
        let mut second = exact_request(1, "");
        second["tolerations"] = json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 5}]);
        let requests = json!([
            {"name": "first", "exactly": exact_request(1, "")},
            {"name": "second", "exactly": second},
        ]);
        claim(&mut all, "c", &json!({"requests": requests}), &json!({}));
        let (_, plan) = decide(&all, &["c"]).unwrap();
        let devices = &plan.allocate[0].allocation["devices"];
        let of_class = json!({
            "source": "FromClass",
            "requests": ["first", "second"],
            "opaque": {"driver": DRIVER, "parameters": {"from": "class"}},
        });
        assert_eq!(devices["config"], json!([of_class]));
        assert_eq!(
            devices["results"][1]["tolerations"], second["tolerations"],
            "who drives pods away looks there"
        );
    }

    #[test]
    fn allocation_does_not_exceed_shared_counters() {
        let mut all = gpus(0);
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
            &mut all,
            "new",
            &json!({
                "driver": DRIVER,
                "pool": pool,
                "nodeName": "a",
                "devices": devices,
                "sharedCounters": shared,
            }),
        );
        claim(&mut all, "c", &one(2, ""), &json!({}));
        assert_eq!(outcome(&all, &["c"]), "a half+other");
    }

    #[test]
    fn claims_share_a_device_up_to_its_capacity() {
        let mut all = gpus(0);
        let capacity = json!({
            "memory": {
                "value": "10Gi",
                "requestPolicy": {"default": "1Gi", "validRange": {"min": "1Gi", "step": "2Gi"}},
            },
        });
        let takes = json!([{"counterSet": "s", "counters": {"slots": {"value": "1"}}}]);
        let device = json!({
            "name": "s",
            "allowMultipleAllocations": true,
            "capacity": capacity,
            "consumesCounters": takes,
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
        slice(&mut all, "new", &spec);
        let part = |count: i64, memory: &str| {
            let mut request = exact_request(count, "device.allowMultipleAllocations");
            request["capacity"] = json!({"requests": {"memory": memory}});
            json!({"requests": [{"name": "r", "exactly": request}]})
        };
        claim(&mut all, "c", &part(2, "2Gi"), &json!({}));
        let (node, plan) = decide(&all, &["c"]).unwrap();
        let allocation = &plan.allocate[0].allocation;
        let share = json!({
            "request": "r",
            "driver": DRIVER,
            "pool": "a",
            "device": "s",
            "shareID": "",
            "consumedCapacity": {"memory": "3Gi"},
        });
        assert_eq!(
            (node.as_str(), &allocation["devices"]["results"]),
            ("a", &json!([share, share]))
        );
        claim(&mut all, "c", &part(2, "2Gi"), &json!({"allocation": allocation}));
        for (memory, outcome_) in
            [("3Gi", "a s"), ("4Gi", "0/2 nodes are available: 2 cannot allocate all claims")]
        {
            claim(&mut all, "d", &part(1, memory), &json!({}));
            assert!(
                outcome(&all, &["d"]).starts_with(outcome_),
                "{memory}: {}",
                outcome(&all, &["d"])
            );
        }
        claim(&mut all, "d", &one(1, ""), &json!({}));
        assert_eq!(outcome(&all, &["d"]), "a s", "the usual amount");
    }

    /// Schedules a pod with extended resource requests. Returns the node and the backing devices,
    /// or the failure message.
    fn asking(all: &Cluster, requests: Value, node: &str) -> String {
        let pod = pod("p", requests, json!({"nodeSelector": {"kubernetes.io/hostname": node}}));
        match Scheduler::default().decide(&pod, all, &mut |_, _| {}) {
            Decision::Node { name, devices, .. } => {
                let devices = devices.make.iter().flat_map(|made| &made.devices);
                format!(
                    "{name} {}",
                    devices.map(|device| device.id.device.as_str()).collect::<Vec<_>>().join("+")
                )
            }
            Decision::Refused(refused) => refused.message,
        }
    }

    #[test]
    fn dra_devices_back_extended_resource_without_device_plugin() {
        const CLASS: &str = "deviceclass.resource.kubernetes.io/gpu";
        let mut all = gpus(2);
        all.set_node(node("a", json!({"x.com/gpu": "1"}), json!({})));
        all.reorder();
        for (requests, outcome) in [
            (json!({"x.com/gpu": "1"}), "a "),
            (json!({"x.com/gpu": "2"}), "0/2 nodes are available: 1 Insufficient x.com/gpu"),
            (json!({CLASS: "1"}), "a 0"),
        ] {
            let found = asking(&all, requests.clone(), "a");
            assert!(found.starts_with(outcome), "{requests}: {found}");
        }
        for (requests, outcome) in [
            (json!({"x.com/gpu": "2"}), "b 0+1"),
            (json!({"x.com/gpu": "1", CLASS: "1"}), "b 0+1"),
            (json!({"x.com/gpu": "0"}), "b "),
            (
                json!({"x.com/gpu": "2", CLASS: "1"}),
                "0/2 nodes are available: 1 cannot allocate all claims",
            ),
            (json!({"y.com/gpu": "1"}), "0/2 nodes are available: 1 Insufficient y.com/gpu"),
        ] {
            let found = asking(&all, requests.clone(), "b");
            assert!(found.starts_with(outcome), "{requests}: {found}");
        }
    }

    #[test]
    fn extended_resource_claim_holds_devices_until_deleted() {
        let mut all = gpus(1);
        let free = |all: &Cluster| asking(all, json!({"x.com/gpu": "1"}), "a") == "a 0";
        let asking = pod(
            "q",
            json!({"x.com/gpu": "1"}),
            json!({"nodeSelector": {"kubernetes.io/hostname": "a"}}),
        );
        let Decision::Node { devices, .. } =
            Scheduler::default().decide(&asking, &all, &mut |_, _| {})
        else {
            panic!()
        };
        let made = devices.make.unwrap();
        let exactly = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        assert_eq!(made.requests, [json!({"name": "container-0-request-0", "exactly": exactly})]);
        all.devices.promise("q", made.devices);
        all.touch();
        assert!(!free(&all), "it is promised");
        let owner = json!({"kind": "Pod", "name": "q", "uid": "q", "controller": true});
        let annotations = json!({"resource.kubernetes.io/extended-resource-claim": "true"});
        let metadata = json!({
            "name": "c",
            "namespace": "n",
            "uid": "c",
            "annotations": annotations,
            "ownerReferences": [owner],
        });
        let claim = json!({"metadata": metadata, "status": {"allocation": made.allocation}});
        let key = ("n".to_owned(), "c".to_owned());
        all.devices.set_claim(key.clone(), Some(Arc::new(serde_json::from_value(claim).unwrap())));
        all.touch();
        assert!(!free(&all) && all.devices.has_extended("q") && !all.devices.is_promised("q"));
        all.devices.set_claim(key, None);
        all.touch();
        assert!(free(&all) && !all.devices.has_extended("q"));
    }

    #[test]
    fn missing_claim_or_cel_error_rejects_pod_on_all_nodes() {
        let mut all = gpus(1);
        assert_eq!(
            outcome(&all, &["c"]),
            "0/2 nodes are available: could not find ResourceClaim \"n/c\". no new claims to \
             deallocate, preemption: 0/2 nodes are available: 2 Preemption is not helpful for \
             scheduling."
        );
        let mistaken = "device.attributes['gpu.example.com'].none == 1";
        claim(&mut all, "c", &one(1, mistaken), &json!({}));
        assert_eq!(
            outcome(&all, &["c"]),
            "running \"DynamicResources\" filter plugin: claim n/c: selector #0: CEL runtime \
             error: no such key: none"
        );
        let mut first = exact_request(1, "");
        let mut second = exact_request(1, mistaken);
        first["name"] = json!("first");
        second["name"] = json!("second");
        claim(
            &mut all,
            "c",
            &json!({"requests": [{"name": "r", "firstAvailable": [first, second]}]}),
            &json!({}),
        );
        assert!(
            outcome(&all, &["c"]).ends_with(" 0"),
            "a device that is never evaluated causes no error"
        );
    }

    /// A cluster in which node `a` has one device that allows unlimited allocations.
    fn shared() -> Cluster {
        let mut all = gpus(0);
        let devices = json!([{"name": "s", "allowMultipleAllocations": true}]);
        let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
        slice(
            &mut all,
            "new",
            &json!({"driver": DRIVER, "pool": pool, "nodeName": "a", "devices": devices}),
        );
        all
    }

    #[test]
    fn claim_is_limited_to_32_devices() {
        let mut all = shared();
        claim(&mut all, "c", &one(32, ""), &json!({}));
        assert_eq!(outcome(&all, &["c"]), format!("a {}", ["s"; 32].join("+")));
        claim(&mut all, "c", &one(100_000, ""), &json!({}));
        let message = outcome(&all, &["c"]);
        assert!(
            message.contains("number of requested devices 100000 exceeds the claim limit of 32"),
            "{message}"
        );
        let message =
            asking(&all, json!({"deviceclass.resource.kubernetes.io/gpu": "100000"}), "a");
        assert!(message.contains("cannot allocate all claims"), "{message}");
    }

    #[test]
    fn pod_with_thousands_of_claims_is_handled() {
        let mut all = shared();
        let names: Vec<String> = (0..5_000).map(|number| format!("c{number}")).collect();
        names.iter().for_each(|name| claim(&mut all, name, &one(1, ""), &json!({})));
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert!(outcome(&all, &names).contains("cannot allocate all claims"));
        assert_eq!(outcome(&all, &["c0"; 5_000]), "a s", "one with many names is one");
    }

    #[test]
    fn expensive_selectors_time_out_allocation() {
        let mut all = gpus(10);
        let costly = "[1, 2, 3, 4, 5, 6, 7, 8, 9].all(a, [1, 2, 3, 4, 5, 6, 7, 8, 9].all(b, [1, \
                      2, 3, 4, 5, 6, 7, 8, 9].all(c, [1, 2, 3, 4, 5, 6, 7, 8, 9].all(d, a + b + c \
                      + d > 0))))";
        let mut request = exact_request(1, costly);
        request["selectors"] = json!(vec![request["selectors"][0].clone(); 32]);
        let requests: Vec<Value> = (0..32)
            .map(|number| json!({"name": format!("r{number}"), "exactly": request}))
            .collect();
        claim(&mut all, "c", &json!({"requests": requests}), &json!({}));
        let message = outcome(&all, &["c"]);
        assert!(message.contains("timed out trying to allocate devices"), "{message}");
    }

    #[test]
    fn allocation_timeout_aborts_search_on_all_nodes() {
        let mut all = gpus(20);
        let mut requests: Vec<Value> = (0..10)
            .map(|number| json!({"name": format!("r{number}"), "exactly": exact_request(1, "")}))
            .collect();
        requests.push(json!({
            "name": "none",
            "exactly": exact_request(1, "device.attributes['gpu.example.com'].index == 99"),
        }));
        claim(&mut all, "c", &json!({"requests": requests}), &json!({}));
        let message = outcome(&all, &["c"]);
        assert_eq!(
            message,
            "running \"DynamicResources\" filter plugin: timed out trying to allocate devices"
        );
    }

    #[test]
    fn claim_that_blocks_scheduling_is_deallocated_unless_shared() {
        let mut all = gpus(1);
        claim(&mut all, "c", &one(1, ""), &json!({}));
        let allocation = decide(&all, &["c"]).unwrap().1.allocate[0].allocation.clone();
        let held = allocation["devices"]["results"][0]["pool"].as_str().unwrap().to_owned();
        all.set_node(node(&held, json!({}), json!({"unschedulable": true})));
        all.reorder();
        let pod = pod(
            "p",
            json!({}),
            json!({"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}),
        );
        let mut refused = |users: Value| {
            claim(
                &mut all,
                "c",
                &one(1, ""),
                &json!({"allocation": allocation, "reservedFor": users}),
            );
            match Scheduler::default().decide(&pod, &all, &mut |_, _| {}) {
                Decision::Refused(refused) => (refused.release, refused.message),
                Decision::Node { name, .. } => panic!("it cannot run on {name}"),
            }
        };
        let own = json!({"resource": "pods", "uid": "p"});
        let other = json!({"resource": "pods", "uid": "q"});
        let (released, message) = refused(json!([own]));
        assert_eq!(released.as_deref(), Some("c"));
        assert!(message.contains("deallocation of ResourceClaim completed"), "{message}");
        let (released, message) = refused(json!([own, other]));
        assert_eq!(released, None);
        assert!(message.contains("still not schedulable"), "{message}");
    }
}
