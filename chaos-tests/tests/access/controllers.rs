//! The controllers' identities, as the audit log and a user of the API see them.

use std::{collections::BTreeSet, fs};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine};
use serde_json::Value;

use crate::{machines::init, wait};

const PREFIX: &str = "system:serviceaccount:kube-system:";
const DENIED: &str = "controller request denied";
const POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
rules: [{level: Metadata, namespaces: [work], verbs: [create, patch, update, delete, deletecollection]}]
";
/// No node matches the selector, so no image is pulled.
const WORKLOAD: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: work}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {nodeSelector: {absent: label}, containers: [{name: web, image: web}]}
";

pub fn identities(host: &Host) -> Result<()> {
    let mut server = Machine::new(host, "server", 11)?;
    let policy = host.write("audit-policy.yaml", POLICY)?;
    let log = host.directory().join("audit.log");
    let audit =
        format!("--audit-policy-file {} --audit-log-path {}", policy.display(), log.display());
    init(
        &mut server,
        &format!("{audit} --enable-admission-plugins OwnerReferencesPermissionEnforcement"),
    )?;
    let kubectl = server.kubectl()?;
    let run = |line: &str| kubectl.run(&line.split(' ').collect::<Vec<_>>());
    let audited = |write: &str| {
        wait(write, || {
            let writes: BTreeSet<String> =
                fs::read_to_string(&log)?.lines().filter_map(successful_write).collect();
            ensure!(writes.contains(write), "{writes:#?}");
            Ok(())
        })
    };

    wait("the API serves", || run("create namespace work"))?;
    kubectl.run_with(&["apply", "-f", "-"], WORKLOAD)?;
    run("-n work expose deployment web --port=80")?;
    audited("service-account-controller create serviceaccounts")?;
    audited("root-ca-cert-publisher create configmaps")?;
    audited("deployment-controller create replicasets")?;
    audited("replicaset-controller create pods")?;
    audited("replicaset-controller create events")?;
    audited("endpointslice-controller create endpointslices")?;
    run("-n work delete deployment web")?;
    audited("generic-garbage-collector delete pods")?;
    run("delete namespace work --wait=false")?;
    audited("namespace-controller deletecollection serviceaccounts")?;

    run("-n kube-system create serviceaccount job-controller")?;
    for line in [
        "-n kube-system create token job-controller".to_owned(),
        format!("get --raw /api/v1/pods --as {PREFIX}job-controller"),
    ] {
        let result = run(&line).map_err(|error| format!("{error:#}"));
        ensure!(
            result
                .as_ref()
                .is_err_and(|error| error.contains("reserved for a built-in controller")),
            "{line}: {result:?}"
        );
    }
    ensure!(!server.log().contains(DENIED), "{}", server.log());

    run("delete clusterrolebinding system:controller:service-account-controller")?;
    // The authorizer may see the deletion only after the first of these namespaces.
    let mut attempt = 0;
    wait("a denial is logged", || {
        attempt += 1;
        run(&format!("create namespace denied-{attempt}"))?;
        ensure!(server.log().contains(DENIED), "the log has no denial");
        Ok(())
    })
}

/// Formats an audit event as `CONTROLLER VERB RESOURCE`; `None` for other users and failed
/// requests.
fn successful_write(line: &str) -> Option<String> {
    let event: Value = serde_json::from_str(line).ok()?;
    let controller = event["user"]["username"].as_str()?.strip_prefix(PREFIX)?;
    let verb = event["verb"].as_str()?;
    let resource = event["objectRef"]["resource"].as_str()?;
    (event["responseStatus"]["code"].as_u64()? < 300)
        .then(|| format!("{controller} {verb} {resource}"))
}
