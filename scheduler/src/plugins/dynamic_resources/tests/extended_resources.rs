//! Tests of extended resources that a DeviceClass backs.

use super::*;

#[test]
fn dra_devices_back_extended_resource_without_device_plugin() {
    const CLASS: &str = "deviceclass.resource.kubernetes.io/gpu";
    let mut cluster = gpus(2);
    cluster.set_node(node("a", json!({"x.com/gpu": "1"}), json!({})));
    cluster.reorder();
    for (requests, outcome) in [
        (json!({"x.com/gpu": "1"}), "a "),
        (json!({"x.com/gpu": "2"}), "0/2 nodes are available: 1 Insufficient x.com/gpu"),
        (json!({CLASS: "1"}), "a 0"),
    ] {
        let result = extended_outcome(&cluster, requests.clone(), "a");
        assert!(result.starts_with(outcome), "{requests}: {result}");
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
        let result = extended_outcome(&cluster, requests.clone(), "b");
        assert!(result.starts_with(outcome), "{requests}: {result}");
    }
}

#[test]
fn extended_resource_claim_holds_devices_until_deleted() {
    let mut cluster = gpus(1);
    let free =
        |cluster: &Cluster| extended_outcome(cluster, json!({"x.com/gpu": "1"}), "a") == "a 0";
    let requesting_pod = pod(
        "q",
        json!({"x.com/gpu": "1"}),
        json!({"nodeSelector": {"kubernetes.io/hostname": "a"}}),
    );
    let Decision::Node { devices, .. } =
        Scheduler::default().decide(&requesting_pod, &cluster, &mut |_, _| {})
    else {
        panic!()
    };
    let generated = devices.create.unwrap();
    let exactly = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
    assert_eq!(generated.requests, [json!({"name": "container-0-request-0", "exactly": exactly})]);
    cluster.devices.assume("q", generated.devices);
    cluster.invalidate();
    assert!(!free(&cluster), "the device is assumed");
    let owner = json!({"kind": "Pod", "name": "q", "uid": "q", "controller": true});
    let annotations = json!({"resource.kubernetes.io/extended-resource-claim": "true"});
    let metadata = json!({
        "name": "c",
        "namespace": "n",
        "uid": "c",
        "annotations": annotations,
        "ownerReferences": [owner],
    });
    let claim = json!({"metadata": metadata, "status": {"allocation": generated.allocation}});
    let key = ("n".to_owned(), "c".to_owned());
    cluster.devices.set_claim(key.clone(), Some(Arc::new(serde_json::from_value(claim).unwrap())));
    cluster.invalidate();
    assert!(
        !free(&cluster)
            && cluster.devices.has_extended_claim("q")
            && !cluster.devices.is_assumed("q")
    );
    cluster.devices.set_claim(key, None);
    cluster.invalidate();
    assert!(free(&cluster) && !cluster.devices.has_extended_claim("q"));
}
