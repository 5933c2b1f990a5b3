//! `delete`, `drain`, `diff`, and the commands behind the dashboard's actions.

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, suites::Test};
use serde_json::json;

use super::{
    atomic::crd, contains, database, expect_failure, has_data, manifest, object, one_node, run,
    start_database, volume, workload,
};
use crate::wait;

pub const TESTS: &[(&str, Test)] = &[
    ("volume_is_deleted_only_with_its_claim", volume_is_deleted_only_with_its_claim),
    ("diff_shows_what_apply_does", diff_shows_what_apply_does),
];

fn volume_is_deleted_only_with_its_claim(host: &Host) -> Result<()> {
    one_node(host)?;
    let mut set = database(&json!({}));
    set["spec"]["replicas"] = 2.into();
    start_database(host, &set)?;
    let file = manifest(host, &[set])?;
    for line in [
        "delete pvc --wait=false -l",
        "delete pvc --wait=false --field-selector",
        "delete pvc --wait=false --all -n",
        &format!("delete -f {file} -l"),
        "scale statefulsets --replicas=0 -l",
        "rollout restart statefulsets -l",
        "drain server-1 --pod-selector",
    ] {
        for blank in ["", " ", "\t"] {
            let error = host.kontiki(&line.split(' ').chain([blank]).collect::<Vec<_>>()).err();
            contains(
                &error.with_context(|| format!("{line} {blank:?} succeeded"))?.to_string(),
                "is blank",
            )?;
        }
    }
    contains(&expect_failure(host, "drain -l \t")?, "is blank")?;

    let warning =
        host.command(&["delete", "node", "server-1", "--dry-run=server"]).output()?.stderr;
    contains(&String::from_utf8(warning)?, "of claim default/data-db-1")?;
    for line in [
        "drain server-1 --force --delete-emptydir-data",
        "uncordon server-1",
        "rollout restart statefulset/db",
        "rollout status statefulset/db --timeout=2m",
        "delete pod db-0",
        "rollout undo statefulset/db",
        "scale statefulset/db --replicas=0",
        "delete statefulset db --cascade=foreground",
        &format!("apply -f {file}"),
    ] {
        run(host, line)?;
    }
    has_data(host, "db-0").and(has_data(host, "db-1"))?;

    let deleted = volume(host)?;
    let retained = run(host, "get pvc data-db-1 -o jsonpath={.spec.volumeName}")?;
    host.kubectl()?.run(&[
        "patch",
        "pv",
        &retained,
        "-p",
        r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#,
    ])?;
    run(host, "delete statefulset/db pvc/data-db-0 pvc/data-db-1")?;
    run(host, &format!("delete pv {retained}"))?;
    let exists = |volume: &str| {
        host.state()
            .join(format!("nodes/server-1/agent/kubelet/local-volumes/{volume}/table"))
            .exists()
    };
    wait("the volume is deleted", || (!exists(&deleted)).then_some(()).context("it exists"))?;
    ensure!(exists(&retained));
    Ok(())
}

fn diff_shows_what_apply_does(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    let mut web = workload("Deployment", "web", &json!({ "no": "node" }));
    let dependents = [
        object("v1", "Namespace", "shop", json!({})),
        crd(),
        object("example.test/v1", "Boat", "raft", json!({})),
        object("v1", "Secret", "login", json!({ "stringData": { "key": "hidden" } })),
        web.clone(),
    ];
    let diff = expect_failure(host, &format!("diff -n shop -f {}", manifest(host, &dependents)?))?;
    ["MERGED/example.test.v1.Boat.shop.raft", "+  revisionHistoryLimit: 10", "+  key: '***'"]
        .iter()
        .try_for_each(|text| contains(&diff, text))?;

    // A server-side apply takes over the fields of kubectl's client-side apply, and removes the
    // fields that the manifest omits.
    let reduced = manifest(host, &[web.clone()])?;
    web["spec"]["revisionHistoryLimit"] = 3.into();
    web["spec"]["template"]["spec"]["containers"][0]["env"] = json!([{ "name": "DROPPED" }]);
    host.kubectl()?.run_with(&["apply", "--validate=false", "-f", "-"], &web.to_string())?;
    let spec = |line: &str| run(host, &format!("{line} -f {reduced} -o jsonpath={{.spec}}"));
    contains(
        &expect_failure(host, &format!("diff --server-side -f {reduced}"))?,
        "-        - name: DROPPED",
    )?;
    let predicted = spec("apply --server-side --dry-run=server")?;
    let applied = spec("apply --server-side")?;
    ensure!(predicted == applied && !applied.contains("DROPPED"), "{predicted}\n{applied}");
    Ok(())
}
