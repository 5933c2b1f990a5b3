//! Undoing `apply --atomic` must preserve volume data.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::Stdio,
};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{host::Host, node::signal, process::ChildGuard, suites::Test};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{
    apply, claim, contains, database, has_data, manifest, object, one_node, run, start_database,
    volume, workload,
};
use crate::wait;

pub const TESTS: &[(&str, Test)] = &[
    ("older_claims_and_volumes_keep_their_data", older_claims_and_volumes_keep_their_data),
    ("namespace_and_crd_are_deleted_unless_another_client_uses_them", namespace_and_crd),
    ("new_objects_that_another_client_has_used_stay", used_by_another_client),
    ("repeated_hangups_do_not_stop_the_undo", repeated_hangups),
];

/// An atomic apply that has written its objects and waits for a pod that never runs.
pub struct StuckApply {
    process: ChildGuard,
    log: PathBuf,
}

impl StuckApply {
    pub fn start(host: &Host, flags: &str, objects: &[Value]) -> Result<Self> {
        let spec = json!({
            "nodeSelector": { "no": "node" },
            "containers": [{ "name": "main", "image": "absent" }],
        });
        let file = manifest(
            host,
            &[objects, &[object("v1", "Pod", "stuck", json!({ "spec": spec }))]].concat(),
        )?;
        let mut command = host.command(&["apply", "--atomic", "-f", &file]);
        let log = host.directory().join("atomic.log");
        let process = ChildGuard::start(
            command
                .args(flags.split_whitespace())
                .stdout(Stdio::null())
                .stderr(File::create(&log)?),
        )?;
        wait("the apply waits", || contains(&fs::read_to_string(&log)?, "pod/stuck: pending"))?;
        Ok(Self { process, log })
    }

    /// Sends SIGTERM, and returns the apply's standard error.
    pub fn interrupt(mut self) -> Result<String> {
        signal(self.process.0.id().try_into()?, Signal::SIGTERM)?;
        self.process.0.wait()?;
        Ok(fs::read_to_string(self.log)?)
    }
}

fn older_claims_and_volumes_keep_their_data(host: &Host) -> Result<()> {
    one_node(host)?;
    let set = |replicas: u8, policy: Value| {
        let mut set = database(&json!({}));
        (set["spec"]["replicas"], set["spec"]["persistentVolumeClaimRetentionPolicy"]) =
            (replicas.into(), policy);
        set
    };
    start_database(host, &set(2, json!({})))?;
    run(host, "delete statefulset db --cascade=foreground")?;

    // The new StatefulSet adopts both existing PVCs and creates a third.
    let stuck = StuckApply::start(host, "", &[set(3, json!({ "whenDeleted": "Delete" }))])?;
    run(host, "rollout status statefulset/db --timeout=2m")?;
    let report = stuck.interrupt()?;
    contains(&report, "All changes were undone")?;
    let left = run(
        host,
        "get statefulsets,pods,controllerrevisions,pvc -o jsonpath={.items[*].metadata.name}",
    )?;
    ensure!(left == "data-db-0 data-db-1", "{left}\n{report}");

    // Undoing the scale-up would delete the second PVC, so the undo must keep the new replica
    // count.
    apply(host, &[set(1, json!({ "whenScaled": "Delete" }))])?;
    has_data(host, "db-0")?;
    let stuck = StuckApply::start(host, "", &[set(2, json!({ "whenScaled": "Delete" }))])?;
    has_data(host, "db-1")?;
    contains(
        &stuck.interrupt()?,
        "spec.replicas, because that would delete persistentvolumeclaim/data-db-1",
    )?;
    has_data(host, "db-1")?;

    // A new claim binds a pre-existing volume, both in the interrupted apply and in the retry.
    let kubectl = host.kubectl()?;
    let name = volume(host)?;
    let mut adopter = claim("data-db-0");
    kubectl.run(&[
        "patch",
        "pv",
        &name,
        "-p",
        r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#,
    ])?;
    run(host, "delete statefulset/db pvc/data-db-0")?;
    kubectl.run(&["patch", "pv", &name, "-p", r#"{"spec":{"claimRef":null}}"#])?;
    adopter["spec"]["volumeName"] = name.clone().into();
    let objects = [adopter, set(1, json!({}))];
    contains(
        &StuckApply::start(host, "", &objects)?.interrupt()?,
        &format!("would release persistentvolume/{name}"),
    )?;
    apply(host, &objects)?;
    has_data(host, "db-0")
}

fn used_by_another_client(host: &Host) -> Result<()> {
    one_node(host)?;
    let maps = ["db", "settings"].map(|name| object("v1", "ConfigMap", name, json!({})));
    let stuck = StuckApply::start(host, "", &[&maps[..], &[claim("data-db-0")]].concat())?;
    let mut set = database(&json!({}));
    set["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{ "configMapRef": { "name": "settings" } }]);
    start_database(host, &set)?;
    run(host, "scale statefulset/db --replicas=0")?;
    run(host, "wait --for=delete pod/db-0 --timeout=2m")?;
    let report = stuck.interrupt()?;
    contains(&report, "configmap/db deleted")?;
    contains(&report, "configmap/settings not undone: statefulset.apps/db refers to it")?;
    run(host, "scale statefulset/db --replicas=1")?;
    has_data(host, "db-0")
}

fn namespace_and_crd(host: &Host) -> Result<()> {
    one_node(host)?;
    let mut web = workload("Deployment", "web", &json!({}));
    web["spec"]["template"]["spec"]["volumes"] =
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "own" } }]);
    let service = object(
        "v1",
        "Service",
        "web",
        json!({ "spec": { "selector": { "app": "web" }, "ports": [{ "port": 80 }] } }),
    );
    let boat = |name: &str| object("example.test/v1", "Boat", name, json!({}));
    let objects = [
        object("v1", "Namespace", "shop", json!({})),
        crd(),
        boat("own"),
        claim("own"),
        service,
        web,
    ];

    let stuck = StuckApply::start(host, "-n shop", &objects)?;
    run(host, "rollout status -n shop deployment/web --timeout=2m")?;
    contains(&stuck.interrupt()?, "All changes were undone")?;
    ensure!(run(host, "get namespace/shop crd/boats.example.test --ignore-not-found")?.is_empty());

    let stuck = StuckApply::start(host, "-n shop", &objects)?;
    run(
        host,
        &format!(
            "create -n shop -f {}",
            manifest(host, &[object("v1", "ConfigMap", "other", json!({}))])?
        ),
    )?;
    apply(host, &[boat("other")])?;
    let report = stuck.interrupt()?;
    contains(&report, "namespace/shop not undone: it holds configmap/other")?;
    contains(&report, "not undone: it holds boat.example.test/other")?;
    run(host, "get -n shop configmap/other").and(run(host, "get boat/other")).map(drop)
}

pub fn crd() -> Value {
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "schema": { "openAPIV3Schema": { "type": "object" } },
    });
    let names = json!({ "kind": "Boat", "plural": "boats" });
    let spec = json!({
        "group": "example.test",
        "scope": "Namespaced",
        "names": names,
        "versions": [version],
    });
    object(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        "boats.example.test",
        json!({ "spec": spec }),
    )
}

fn repeated_hangups(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    let maps = |release: &str| {
        let map = |number| {
            object(
                "v1",
                "ConfigMap",
                &format!("m{number}"),
                json!({ "data": { "release": release } }),
            )
        };
        (0..40).map(map).collect::<Vec<_>>()
    };
    apply(host, &maps("1"))?;
    let mut stuck = StuckApply::start(host, "", &maps("2"))?;
    wait("the apply exits", || {
        signal(stuck.process.0.id().try_into()?, Signal::SIGHUP)?;
        ensure!(stuck.process.0.try_wait()?.is_some());
        Ok(())
    })?;
    let releases = run(host, "get configmaps -o jsonpath={.items[*].data.release}")?;
    ensure!(releases == ["1"; 40].join(" "), "{releases}");
    Ok(())
}
