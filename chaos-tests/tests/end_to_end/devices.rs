//! Device plugins and DRA drivers.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    device_driver::{DeviceDrivers, RESOURCE},
};
use serde_json::Value;

use super::{Fixture, WAIT_TIMEOUT, features::CDI_DEVICES};

const NODE: &str = "agent-1";
/// Three pods that compete for two healthy plugin devices, and one pod with a DRA claim.
const MANIFEST: &str = r#"
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: things}
spec: {selectors: [{cel: {expression: "device.driver == 'devices.vendor.example'"}}]}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: things}
spec:
  driver: devices.vendor.example
  nodeName: agent-1
  pool: {name: agent-1, generation: 1, resourceSliceCount: 1}
  devices: [{name: small, attributes: {size: {int: 1}}}, {name: large, attributes: {size: {int: 9}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: large}
spec:
  spec:
    devices:
      requests:
        - name: thing
          exactly:
            deviceClassName: things
            selectors: [{cel: {expression: "device.attributes['devices.vendor.example'].size > 5"}}]
---
apiVersion: v1
kind: Pod
metadata: {name: claiming}
spec:
  terminationGracePeriodSeconds: 1
  resourceClaims: [{name: thing, resourceClaimTemplateName: large}]
  containers:
    - name: c
      image: nginx:1.21
      command: [sleep, "1000"]
      resources: {claims: [{name: thing}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: zeroes}
spec:
  replicas: 3
  selector: {matchLabels: {app: zeroes}}
  template:
    metadata: {labels: {app: zeroes}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: c
          image: nginx:1.21
          command: [sleep, "1000"]
          resources: {limits: {vendor.example/zeroes: "1"}}
"#;

/// Containers get exclusive devices from a device plugin and a DRA driver, both backed by
/// `/dev/zero`. The devices are released when their pods are deleted.
pub fn device_plugin_and_dra_driver_allocate_devices(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let drivers = DeviceDrivers::start(&fixture.cluster.handle(), NODE)?;
    let amounts = || -> Result<(Value, Value)> {
        let status = kubectl.get(&["node", NODE])?["status"].clone();
        Ok((status["capacity"][RESOURCE].clone(), status["allocatable"][RESOURCE].clone()))
    };
    eventually(WAIT_TIMEOUT, "the node has devices", || {
        Ok((amounts()? == ("3".into(), "2".into())).then_some(()))
    })?;

    kubectl.run_with(&["apply", "-f", "-"], MANIFEST)?;
    kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.readyReplicas}=2",
        "deployment/zeroes",
        "--timeout=120s",
    ])?;
    let pods = || kubectl.get(&["pods", "-l", "app=zeroes"]);
    let names = |phase: &str| -> Result<Vec<String>> {
        let pods = pods()?["items"].as_array().cloned().unwrap_or_default();
        let matching = pods.into_iter().filter(|pod| {
            pod["status"]["phase"] == phase && pod["metadata"]["deletionTimestamp"].is_null()
        });
        Ok(matching.filter_map(|pod| pod["metadata"]["name"].as_str().map(str::to_owned)).collect())
    };
    let read = "echo $ZEROES; busybox head -c 4 /dev/zeroes | busybox od -A n -t d1";
    let read_devices = |pod: &str| kubectl.run(&["exec", pod, "--", "sh", "-c", read]);
    let running = names("Running")?;
    let mut devices = running.iter().map(|pod| read_devices(pod)).collect::<Result<Vec<_>>>()?;
    devices.sort();
    ensure!(devices[0].starts_with("first\n") && devices[1].starts_with("second\n"), "{devices:?}");
    ensure!(
        devices[0].split_whitespace().skip(1).eq(["0"; 4]),
        "the device cannot be read: {devices:?}"
    );
    ensure!(
        names("Pending")?.len() == 1,
        "exactly one pod should be Pending, because only two devices are healthy"
    );

    if !CDI_DEVICES.is_refused(&kubectl, "claiming")? {
        kubectl.run(&["wait", "--for=condition=Ready", "pod/claiming", "--timeout=120s"])?;
        let claimed = kubectl.run(&[
            "exec",
            "claiming",
            "--",
            "sh",
            "-c",
            "echo $CLAIMED; test -c /dev/claimed && echo there",
        ])?;
        ensure!(claimed == "one\nthere\n", "{claimed}");
    }
    let claim = kubectl.get(&["resourceclaims"])?["items"][0].clone();
    ensure!(claim["status"]["allocation"]["devices"]["results"][0]["device"] == "large", "{claim}");
    let name = claim["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    ensure!(drivers.calls() == [format!("prepare {name}")], "{:?}", drivers.calls());

    kubectl.run(&["delete", "pod", "claiming", &running[0]])?;
    kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.readyReplicas}=2",
        "deployment/zeroes",
        "--timeout=120s",
    ])?;
    eventually(WAIT_TIMEOUT, "the claim goes with its pod", || {
        Ok(kubectl.get(&["resourceclaims"])?["items"]
            .as_array()
            .is_some_and(Vec::is_empty)
            .then_some(()))
    })?;
    ensure!(
        drivers.calls() == [format!("prepare {name}"), format!("unprepare {name}")],
        "{:?}",
        drivers.calls()
    );

    let health = || -> Result<Vec<Value>> {
        let pods = pods()?["items"].as_array().cloned().unwrap_or_default();
        let state = |pod: &Value| {
            pod["status"]["containerStatuses"][0]["allocatedResourcesStatus"][0]["resources"][0]
                .clone()
        };
        Ok(pods
            .iter()
            .filter(|pod| pod["status"]["phase"] == "Running")
            .map(|pod| state(pod)["health"].clone())
            .collect())
    };
    ensure!(health()? == ["Healthy"; 2], "{:?}", health()?);
    drop(drivers);
    eventually(WAIT_TIMEOUT, "its pods know that their devices are gone", || {
        Ok((health()? == ["Unhealthy"; 2]).then_some(()))
    })?;
    eventually(WAIT_TIMEOUT, "the devices go with the vendor", || {
        Ok((amounts()?.1 == "0").then_some(()))
    })?;
    kubectl.run(&[
        "delete",
        "deployment/zeroes",
        "resourceclaimtemplate/large",
        "deviceclass/things",
    ])?;
    kubectl.run(&["delete", "resourceslice/things", "--ignore-not-found"]).map(drop)
}

/// A pod that requests a device as an extended resource, and exits once `/shared/end` exists.
const EXTENDED_RESOURCE_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: asking}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
    - name: without
      image: nginx:1.21
      command: [sh, -c, "until test -e /shared/end; do busybox sleep 0.2; done"]
      volumeMounts: [{name: shared, mountPath: /shared}]
    - name: with
      image: nginx:1.21
      command: [sh, -c, "until test -e /shared/end; do busybox sleep 0.2; done"]
      volumeMounts: [{name: shared, mountPath: /shared}]
      resources: {limits: {vendor.example/things: "1"}}
  volumes: [{name: shared, emptyDir: {}}]
"#;
/// The DeviceClass and ResourceSlice that back the extended resource.
const DRA_OBJECTS: &str = r#"
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: things}
spec:
  extendedResourceName: vendor.example/things
  selectors: [{cel: {expression: "device.driver == 'devices.vendor.example'"}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: things}
spec:
  driver: devices.vendor.example
  nodeName: agent-1
  pool: {name: agent-1, generation: 1, resourceSliceCount: 1}
  devices: [{name: only}]
"#;

/// A DeviceClass with `extendedResourceName` satisfies a pod's request through a generated claim,
/// which is released when the pod terminates. The class is created after the pod.
pub fn dra_device_satisfies_extended_resource_request(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let drivers = DeviceDrivers::start(&fixture.cluster.handle(), NODE)?;
    kubectl.run_with(&["apply", "-f", "-"], EXTENDED_RESOURCE_POD)?;
    kubectl.run(&["wait", "--for=condition=PodScheduled=False", "pod/asking", "--timeout=120s"])?;
    kubectl.run_with(&["apply", "-f", "-"], DRA_OBJECTS)?;
    if CDI_DEVICES.is_refused(&kubectl, "asking")? {
        kubectl.run(&["delete", "pod/asking", "deviceclass/things"])?;
        drop(drivers);
        return kubectl.run(&["delete", "resourceslice/things", "--ignore-not-found"]).map(drop);
    }
    kubectl.run(&["wait", "--for=condition=Ready", "pod/asking", "--timeout=120s"])?;

    let read_devices = |container: &str| {
        kubectl.run(&["exec", "asking", "-c", container, "--", "sh", "-c", "echo $CLAIMED"])
    };
    ensure!(
        (read_devices("with")?.as_str(), read_devices("without")?.as_str()) == ("one\n", "\n"),
        "only the requesting container should have the device"
    );
    let claim = kubectl.get(&["resourceclaims"])?["items"][0].clone();
    let name = claim["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    ensure!(name.starts_with("asking-extended-resources-"), "{claim}");
    ensure!(claim["metadata"]["ownerReferences"][0]["name"] == "asking", "{claim}");
    let mapping = serde_json::json!({
        "containerName": "with",
        "resourceName": "vendor.example/things",
        "requestName": "container-1-request-0",
    });
    let claim_status =
        kubectl.get(&["pod", "asking"])?["status"]["extendedResourceClaimStatus"].clone();
    ensure!(
        claim_status
            == serde_json::json!({"resourceClaimName": name, "requestMappings": [mapping]}),
        "{claim_status}"
    );

    kubectl.run(&["exec", "asking", "-c", "with", "--", "sh", "-c", ": > /shared/end"])?;
    kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.phase}=Succeeded",
        "pod/asking",
        "--timeout=120s",
    ])?;
    eventually(WAIT_TIMEOUT, "the claim goes when its pod is over", || {
        Ok(kubectl.get(&["resourceclaims"])?["items"]
            .as_array()
            .is_some_and(Vec::is_empty)
            .then_some(()))
    })?;
    ensure!(
        drivers.calls() == [format!("prepare {name}"), format!("unprepare {name}")],
        "{:?}",
        drivers.calls()
    );
    kubectl.run(&["delete", "pod/asking", "deviceclass/things"])?;
    drop(drivers);
    kubectl.run(&["delete", "resourceslice/things", "--ignore-not-found"]).map(drop)
}
