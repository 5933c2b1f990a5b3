//! The lifecycle of CSI volumes: driver registration, attach, mount and removal.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl, storage_driver::StorageDriver};
use serde_json::Value;

use super::{Fixture, WAIT_TIMEOUT};

const NODE: &str = "agent-1";
const DRIVER: &str = "driver.example";
/// A pod with a PersistentVolume that requires attachment, and an inline ephemeral volume.
const MANIFEST: &str = r#"
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: driver.example}
spec: {attachRequired: true, podInfoOnMount: true, volumeLifecycleModes: [Persistent, Ephemeral]}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: driven}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  storageClassName: driven
  persistentVolumeReclaimPolicy: Retain
  csi: {driver: driver.example, volumeHandle: disk-1}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: driven}
spec: {storageClassName: driven, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: driven}
spec:
  nodeName: agent-1
  restartPolicy: Never
  containers:
    - name: c
      image: nginx:1.21
      command: [sh, -c, "echo kept > /data/file && echo gone > /own/file && until test -e /data/end; do sleep 0.1; done"]
      volumeMounts: [{name: data, mountPath: /data}, {name: own, mountPath: /own}]
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: driven}}
    - {name: own, csi: {driver: driver.example}}
"#;

/// A pod that waits for a mount to propagate into its hostPath volume.
const MOUNT_RECEIVER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: taker}
spec:
  nodeName: agent-1
  terminationGracePeriodSeconds: 1
  containers:
    - name: c
      image: nginx:1.21
      command: [sh, -c, "until busybox grep -q here /seen/below/file; do sleep 0.2; done; echo > /tmp/found; sleep 1000"]
      readinessProbe: {exec: {command: [cat, /tmp/found]}, periodSeconds: 1}
      volumeMounts: [{name: shared, mountPath: /seen, mountPropagation: HostToContainer}, {name: shared, mountPath: /apart}]
  volumes: [{name: shared, hostPath: {path: /var/lib/kubelet/plugins/propagation, type: DirectoryOrCreate}}]
"#;
/// A pod that creates a mount in the same hostPath, with bidirectional propagation.
const MOUNT_CREATOR: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: giver}
spec:
  nodeName: agent-1
  terminationGracePeriodSeconds: 1
  containers:
    - name: c
      image: nginx:1.21
      command: [sh, -c, "busybox mkdir -p /given/below && busybox mount -t tmpfs none /given/below && echo here > /given/below/file && sleep 1000"]
      securityContext: {privileged: true}
      lifecycle: {preStop: {exec: {command: [busybox, umount, /given/below]}}}
      volumeMounts: [{name: shared, mountPath: /given, mountPropagation: Bidirectional}]
  volumes: [{name: shared, hostPath: {path: /var/lib/kubelet/plugins/propagation, type: DirectoryOrCreate}}]
"#;

/// The only VolumeAttachment of the driver, if there is one.
fn attachment(kubectl: &Kubectl) -> Result<Option<Value>> {
    let all = kubectl.get(&["volumeattachments"])?;
    Ok(all["items"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|one| one["spec"]["attacher"] == DRIVER)
        .cloned())
}

/// CSI volumes are attached, staged, published and torn down in order. The driver records its
/// calls, and a status patch stands in for the external attacher.
pub fn csi_volumes_are_set_up_and_torn_down_in_order(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    let volumes = fixture.cluster.node_directory(NODE).join("driven");
    let driver = StorageDriver::start(&fixture.cluster.handle(), NODE, DRIVER, &volumes)?;
    let drivers =
        || Ok::<_, anyhow::Error>(kubectl.get(&["csinode", NODE])?["spec"]["drivers"].clone());
    let registered = eventually(WAIT_TIMEOUT, "the driver registers", || {
        Ok(Some(drivers()?).filter(|drivers| drivers[0].is_object()))
    })?;
    ensure!(
        registered[0]["nodeID"] == "the-node" && registered[0]["allocatable"]["count"] == 7,
        "{registered}"
    );
    let label =
        kubectl.get(&["node", NODE])?["metadata"]["labels"]["topology.driver.example/disk"].clone();
    ensure!(label == "folder", "{label}");

    kubectl.run_with(&["apply", "-f", "-"], MANIFEST)?;
    let created =
        eventually(WAIT_TIMEOUT, "the VolumeAttachment is created", || attachment(&kubectl))?;
    ensure!(
        created["spec"]["nodeName"] == NODE
            && created["spec"]["source"]["persistentVolumeName"] == "driven",
        "{created}"
    );
    ensure!(
        driver.calls().iter().all(|requests| requests.volume != "disk-1"),
        "used before it was attached: {:?}",
        driver.calls()
    );
    let name = created["metadata"]["name"].as_str().context("no name")?;
    let attached = r#"{"status": {"attached": true, "attachmentMetadata": {"device": "sdx"}}}"#;
    kubectl.run(&[
        "patch",
        "volumeattachment",
        name,
        "--subresource=status",
        "--type=merge",
        "-p",
        attached,
    ])?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/driven", "--timeout=120s"])?;
    let read = || std::fs::read_to_string(volumes.join("disk-1/file")).ok();
    eventually(WAIT_TIMEOUT, "the pod writes to the volume", || {
        Ok(read().filter(|text| text == "kept\n"))
    })?;
    let node = kubectl.get(&["node", NODE])?;
    let listed = |field: &str| {
        node["status"][field].to_string().contains("kubernetes.io/csi/driver.example^disk-1")
    };
    ensure!(listed("volumesAttached") && listed("volumesInUse"), "{}", node["status"]);

    let metrics = kubectl.run(&["get", "--raw", &format!("/api/v1/nodes/{NODE}/proxy/metrics")])?;
    let capacity_metric = r#"kubelet_volume_stats_capacity_bytes{namespace="default",persistentvolumeclaim="driven"}"#;
    ensure!(metrics.contains(capacity_metric), "the volume capacity metric is missing: {metrics}");

    std::fs::write(volumes.join("disk-1/end"), "")?;
    // A terminated pod's volumes are detached even while the Pod object exists.
    eventually(WAIT_TIMEOUT, "the volume is taken from the node", || {
        Ok(attachment(&kubectl)?.is_none().then_some(()))
    })?;
    ensure!(
        kubectl.get(&["pod", "driven"])?["status"]["phase"] == "Succeeded",
        "the pod's phase is not Succeeded"
    );
    kubectl.run(&["delete", "pod", "driven"])?;
    let requests = driver.calls();
    let operations_on = |volume: &str| {
        requests
            .iter()
            .filter(|requests| requests.volume == volume)
            .map(|requests| requests.operation)
            .collect::<Vec<_>>()
    };
    ensure!(
        operations_on("disk-1") == ["stage", "publish", "unpublish", "unstage"],
        "{requests:?}"
    );
    let inline_call = requests
        .iter()
        .find(|request| request.volume.starts_with("csi-"))
        .context("the pod's own volume was not asked for")?;
    ensure!(operations_on(&inline_call.volume) == ["publish", "unpublish"], "{requests:?}");
    ensure!(inline_call.context["csi.storage.k8s.io/pod.name"] == "driven", "{inline_call:?}");
    ensure!(
        requests
            .iter()
            .any(|requests| requests.operation == "stage" && requests.context["device"] == "sdx"),
        "{requests:?}"
    );
    ensure!(read().is_some(), "the volume lost its files");

    drop(driver);
    eventually(WAIT_TIMEOUT, "the driver is gone", || {
        Ok(drivers()?.as_array().is_none_or(Vec::is_empty).then_some(()))
    })?;
    kubectl.run(&["delete", "pvc/driven", "pv/driven", "csidriver/driver.example"]).map(drop)
}

/// Mounts propagate between containers, as CSI drivers require. A running pod waits for a file in a
/// mount that another pod creates later.
pub fn mounts_propagate_between_containers(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], MOUNT_RECEIVER)?;
    kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.phase}=Running",
        "pod/taker",
        "--timeout=120s",
    ])?;
    // A kubelet restart must not break propagation to running containers.
    fixture.cluster.node_command("crash", NODE)?;
    kubectl.run_with(&["apply", "-f", "-"], MOUNT_CREATOR)?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/taker", "--timeout=120s"])?;
    kubectl
        .run(&["exec", "taker", "--", "sh", "-c", "test ! -e /apart/below/file"])
        .context("a mount that gets no later ones")?;
    kubectl.run(&["delete", "pod/taker", "pod/giver"]).map(drop)
}
