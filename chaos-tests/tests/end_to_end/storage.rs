//! The lifecycle of CSI volumes: driver registration, attach, mount and removal.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::eventually, kubectl::Kubectl, storage_driver::StorageDriver};
use serde_json::Value;

use super::{DEADLINE, Fixture};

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
const TAKER: &str = r#"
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
const GIVER: &str = r#"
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
    let volumes = fixture.cluster.node(NODE).join("driven");
    let driver = StorageDriver::start(&fixture.cluster.records(), NODE, DRIVER, &volumes)?;
    let drivers =
        || Ok::<_, anyhow::Error>(kubectl.get(&["csinode", NODE])?["spec"]["drivers"].clone());
    let known = eventually(DEADLINE, "the driver registers", || {
        Ok(Some(drivers()?).filter(|drivers| drivers[0].is_object()))
    })?;
    ensure!(known[0]["nodeID"] == "the-node" && known[0]["allocatable"]["count"] == 7, "{known}");
    let label =
        kubectl.get(&["node", NODE])?["metadata"]["labels"]["topology.driver.example/disk"].clone();
    ensure!(label == "folder", "{label}");

    kubectl.run_with(&["apply", "-f", "-"], MANIFEST)?;
    let made = eventually(DEADLINE, "the VolumeAttachment is created", || attachment(&kubectl))?;
    ensure!(
        made["spec"]["nodeName"] == NODE
            && made["spec"]["source"]["persistentVolumeName"] == "driven",
        "{made}"
    );
    ensure!(
        driver.asked().iter().all(|requests| requests.volume != "disk-1"),
        "used before it was attached: {:?}",
        driver.asked()
    );
    let name = made["metadata"]["name"].as_str().context("no name")?;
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
    eventually(DEADLINE, "the pod writes to the volume", || {
        Ok(read().filter(|text| text == "kept\n"))
    })?;
    let node = kubectl.get(&["node", NODE])?;
    let listed = |field: &str| {
        node["status"][field].to_string().contains("kubernetes.io/csi/driver.example^disk-1")
    };
    ensure!(listed("volumesAttached") && listed("volumesInUse"), "{}", node["status"]);

    let metrics = kubectl.run(&["get", "--raw", &format!("/api/v1/nodes/{NODE}/proxy/metrics")])?;
    let room = r#"kubelet_volume_stats_capacity_bytes{namespace="default",persistentvolumeclaim="driven"}"#;
    ensure!(metrics.contains(room), "the volume capacity metric is missing: {metrics}");

    std::fs::write(volumes.join("disk-1/end"), "")?;
    // A terminated pod's volumes are detached even while the Pod object exists.
    eventually(DEADLINE, "the volume is taken from the node", || {
        Ok(attachment(&kubectl)?.is_none().then_some(()))
    })?;
    ensure!(
        kubectl.get(&["pod", "driven"])?["status"]["phase"] == "Succeeded",
        "the pod's phase is not Succeeded"
    );
    kubectl.run(&["delete", "pod", "driven"])?;
    let requests = driver.asked();
    let of = |volume: &str| {
        requests
            .iter()
            .filter(|requests| requests.volume == volume)
            .map(|requests| requests.what)
            .collect::<Vec<_>>()
    };
    ensure!(of("disk-1") == ["stage", "publish", "unpublish", "unstage"], "{requests:?}");
    let own = requests
        .iter()
        .find(|request| request.volume.starts_with("csi-"))
        .context("the pod's own volume was not asked for")?;
    ensure!(of(&own.volume) == ["publish", "unpublish"], "{requests:?}");
    ensure!(own.context["csi.storage.k8s.io/pod.name"] == "driven", "{own:?}");
    ensure!(
        requests
            .iter()
            .any(|requests| requests.what == "stage" && requests.context["device"] == "sdx"),
        "{requests:?}"
    );
    ensure!(read().is_some(), "the volume lost its files");

    drop(driver);
    eventually(DEADLINE, "the driver is gone", || {
        Ok(drivers()?.as_array().is_none_or(Vec::is_empty).then_some(()))
    })?;
    kubectl.run(&["delete", "pvc/driven", "pv/driven", "csidriver/driver.example"]).map(drop)
}

/// Mounts propagate between containers, as CSI drivers require. A running pod waits for a file in a
/// mount that another pod creates later.
pub fn mounts_propagate_between_containers(fixture: &Fixture) -> Result<()> {
    let kubectl = fixture.kubectl()?;
    kubectl.run_with(&["apply", "-f", "-"], TAKER)?;
    kubectl.run(&[
        "wait",
        "--for=jsonpath={.status.phase}=Running",
        "pod/taker",
        "--timeout=120s",
    ])?;
    // A kubelet restart must not break propagation to running containers.
    fixture.cluster.act("crash", NODE)?;
    kubectl.run_with(&["apply", "-f", "-"], GIVER)?;
    kubectl.run(&["wait", "--for=condition=Ready", "pod/taker", "--timeout=120s"])?;
    kubectl
        .run(&["exec", "taker", "--", "sh", "-c", "test ! -e /apart/below/file"])
        .context("a mount that gets no later ones")?;
    kubectl.run(&["delete", "pod/taker", "pod/giver"]).map(drop)
}
