//! The destructive operations of a local cluster: removing nodes, images and the cluster, and
//! restoring it.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::checked_stdout, host::Host, suites::Test};
use serde_json::json;

use super::{
    apply, contains, database, expect_failure, has_data, object, one_node, run, start_database,
    volume,
};
use crate::wait;

pub const TESTS: &[(&str, Test)] = &[
    ("autoscaler_keeps_a_volumes_node_and_node_remove_its_files", node_removal),
    ("image_remove_deletes_only_named_and_unused_images", image_removal),
    ("backup_survives_key_rotation_and_down", backup_and_restore),
    ("edited_encryption_key_reaches_the_servers", edited_key),
    ("no_token_outlives_a_join", no_token_outlives_a_join),
    ("cluster_with_32_worker_threads_survives_crashes", many_cores),
];

fn node_removal(host: &Host) -> Result<()> {
    let mut up = host.command(&["up", "--servers", "1", "--agents", "0", "--max-agents", "2"]);
    up.env("KONTIKI_SCAN_INTERVAL", "300ms").env("KONTIKI_SCALE_DOWN_UNNEEDED_TIME", "2s");
    checked_stdout(&up.env("KONTIKI_SCALE_DOWN_DELAY_AFTER_ADD", "0s").output()?)?;
    host.import_tiny()?;
    start_database(host, &database(&json!({ "kontiki.io/node-group": "agents" })))?;
    let held = format!("volume {} of claim default/data-db-0", volume(host)?);
    run(host, "scale statefulset/db --replicas=0")?;
    run(host, "wait --for=delete pod/db-0 --timeout=2m")?;
    wait("the autoscaler keeps the node", || {
        contains(&run(host, "get events -A")?, &format!("is kept: it holds {held}"))
    })?;
    run(host, "scale statefulset/db --replicas=1")?;
    has_data(host, "db-0")?;

    run(host, "scale statefulset/db --replicas=0")?;
    let report = run(host, "node remove agent-1")?;
    contains(&report, &held)?;
    let saved = Path::new(report.split_whitespace().last().context("no path")?).join("table");
    ensure!(fs::read_to_string(&saved)? == "rows\n");
    let reason = || run(host, "get pvc data-db-0 -o jsonpath={.status.conditions[*].reason}");
    wait("the claim reports the loss", || contains(&reason()?, "NodeGone"))?;

    // A new node of the same name does not have the data.
    run(host, "node add")?;
    wait("the claim reports the directory", || contains(&reason()?, "DirectoryGone"))?;
    contains(&expect_failure(host, "status")?, "claim default/data-db-0 has lost its data")?;
    run(host, "down")?;
    ensure!(!host.state().exists());
    Ok(())
}

fn image_removal(host: &Host) -> Result<()> {
    one_node(host)?;
    start_database(host, &database(&json!({})))?;
    contains(&expect_failure(host, "image remove tiny:1")?, "pod default/db-0 uses")?;
    run(host, "delete statefulset db --cascade=foreground")?;
    run(host, "image import tiny.tar --tag other:1")?;
    contains(
        &expect_failure(host, "image remove tiny:1")?,
        "is also called docker.io/library/other:1",
    )?;
    contains(&expect_failure(host, "image remove tiny:1 other:1 ")?, "there is no image \"\"")?;
    let listed = run(host, "image list")?;
    ensure!(
        listed.lines().count() == 2 && listed.contains("tiny:1") && listed.ends_with("yes\n"),
        "{listed}"
    );
    run(host, "image remove tiny:1 other:1")?;
    ensure!(run(host, "image list")?.lines().count() == 1);
    host.import_tiny()?;
    apply(host, &[database(&json!({}))])?;
    has_data(host, "db-0")
}

fn create_secret(host: &Host, name: &str) -> Result<()> {
    apply(host, &[object("v1", "Secret", name, json!({ "stringData": { "key": "value" } }))])
}

fn backup_and_restore(host: &Host) -> Result<()> {
    run(host, "up --servers 3 --agents 1")?;
    host.import_tiny()?;
    start_database(host, &database(&json!({})))?;
    create_secret(host, "before")?;
    let created = run(host, "backup create --on server-2")?;
    let backup = created.split(' ').nth(2).context("no path")?;
    create_secret(host, "after")?;
    let rotated = run(host, "secrets rotate-key")?;
    let key = rotated.split_whitespace().last().context("no key")?;
    wait("pki has the new key, for snapshots", || {
        contains(&fs::read_to_string(host.state().join("pki/encryption.yaml"))?, key)
    })?;
    run(host, "down --keep-data")?;
    run(host, "up")?;
    run(host, "get secrets before after")?;

    let restore = |backup: &str, secret: &Path| {
        format!("backup restore {backup} --secret-file {} --local {}", secret.display(), host.name)
    };
    let in_place = restore(backup, &host.state().join("nodes/server-2/server/backup-secret"));
    contains(&expect_failure(host, &in_place)?, "is running")?;
    run(host, "down --keep-data")?;
    contains(&run(host, &in_place)?, "previous data is kept")?;
    run(host, "up")?;
    ensure!(run(host, "get secrets -o name")? == "secret/before\n");
    has_data(host, "db-0")?;
    wait("the cluster is healthy", || run(host, "status"))?;

    let report = run(host, "down")?;
    let saved = Path::new(report.split_whitespace().last().context("no path")?)
        .join(Path::new(backup).file_name().context("no name")?);
    run(host, &restore(&saved.to_string_lossy(), &saved.with_extension("secret")))?;
    run(host, "up --servers 3 --agents 1")?;
    ensure!(run(host, "get secrets -o name")? == "secret/before\n");
    wait("the volume went with the cluster", || {
        contains(&expect_failure(host, "status")?, "data-db-0 has lost its data")
    })
}

fn edited_key(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 0")?;
    create_secret(host, "kept")?;
    let file = host.state().join("pki/encryption.yaml");
    let edited = fs::read_to_string(&file)? + "# edited\n";
    fs::write(&file, &edited)?;
    run(host, "up")?;
    ensure!(
        fs::read_to_string(host.state().join("nodes/server-1/server/pki/encryption.yaml"))?
            == edited
    );
    run(host, "down --keep-data")?;
    fs::remove_file(&file)?;
    run(host, "up")?;
    run(host, "get secret kept")?;
    run(host, "down --keep-data")?;
    wipe(host, "server-1")?;
    contains(&expect_failure(host, "up")?, "has its data; put")
}

fn no_token_outlives_a_join(host: &Host) -> Result<()> {
    run(host, "up --servers 3 --agents 1")?;
    run(host, "node add")?;
    // The first server creates two tokens that are valid for a day, and discards their secrets.
    let tokens = run(host, "token list")?;
    ensure!(tokens.lines().count() == 3 && !tokens.contains("never"), "{tokens}");
    run(host, "node stop server-1")?;
    wipe(host, "server-1")?;
    run(host, "node start server-1")?;
    wait("the wiped server joins again", || run(host, "status"))?;

    // From the host, only the API port is reachable, and it may lead to server-1.
    run(host, "member remove server-1")?;
    let nodes = wait("the API responds", || run(host, "get nodes -o name"))?;
    ensure!(!nodes.contains("server-1"), "{nodes}");
    run(host, "node remove server-1").map(drop)
}

fn wipe(host: &Host, server: &str) -> Result<()> {
    let directory = host.state().join("nodes").join(server);
    Ok(["server", "store"].iter().try_for_each(|part| fs::remove_dir_all(directory.join(part)))?)
}

/// Simulates 32 CPUs with `TOKIO_WORKER_THREADS`, which overrides the size of Tokio's runtimes.
fn many_cores(host: &Host) -> Result<()> {
    checked_stdout(
        &host
            .command(&["up", "--servers", "3", "--agents", "1"])
            .env("TOKIO_WORKER_THREADS", "32")
            .output()?,
    )?;
    contains(
        &host.kubectl()?.run(&["get", "--raw", "/metrics"])?,
        "go_sched_gomaxprocs_threads 32",
    )?;
    host.import_tiny()?;
    start_database(host, &database(&json!({})))?;
    for server in ["server-1", "server-2", "server-3"] {
        create_secret(host, server)?;
        run(host, &format!("node crash {server}"))?;
        wait("the cluster recovers", || run(host, "status"))?;
    }
    run(host, "get secrets server-1 server-2 server-3")?;
    has_data(host, "db-0")
}
