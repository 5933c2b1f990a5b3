//! `up`, `status`, `list` and `down`, and how they fail.

use std::{path::Path, process::Command};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{
    cluster::{checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT},
};

pub const TESTS: &[(&str, crate::Test)] = &[
    (
        "commands_report_a_missing_a_running_and_a_stopped_cluster",
        commands_report_a_missing_a_running_and_a_stopped_cluster,
    ),
    (
        "up_prints_the_error_of_a_process_that_keeps_exiting",
        up_prints_the_error_of_a_process_that_keeps_exiting,
    ),
    (
        "a_damaged_kubeconfig_is_refused_before_anything_starts",
        a_damaged_kubeconfig_is_refused_before_anything_starts,
    ),
    ("logs_hold_no_join_token", logs_hold_no_join_token),
    ("version_names_the_commit", version_names_the_commit),
];

const UP: [&str; 5] = ["up", "--servers", "1", "--agents", "1"];

fn failure(result: Result<String>) -> Result<String> {
    Ok(result.err().context("the command succeeded")?.to_string())
}

fn list_clusters(host: &Host) -> Result<Vec<String>> {
    Ok(host
        .kontiki(&["list"])?
        .lines()
        .skip(1)
        .flat_map(str::split_whitespace)
        .map(str::to_owned)
        .collect())
}

fn commands_report_a_missing_a_running_and_a_stopped_cluster(host: &Host) -> Result<()> {
    let name = host.name.as_str();
    let missing = format!("there is no cluster {name}");
    for down in [&["down"][..], &["down", "--keep-data"]] {
        let output = host.kontiki(down)?;
        ensure!(output.contains(&missing), "{output}");
    }
    ensure!(failure(host.kontiki(&["status"]))?.contains(&missing));
    ensure!(list_clusters(host)?.is_empty());

    host.kontiki(&UP)?;
    ensure!(
        list_clusters(host)? == [name, "running", "1", "1", "6443"],
        "{:?}",
        list_clusters(host)?
    );
    host.kontiki(&["down", "--keep-data"])?;
    ensure!(
        list_clusters(host)? == [name, "stopped", "1", "1", "6443"],
        "{:?}",
        list_clusters(host)?
    );
    let status = failure(host.kontiki(&["status"]))?;
    ensure!(
        status == format!("cluster {name} is stopped; `kontiki up --name {name}` starts it\n"),
        "{status}"
    );

    let output = host.kontiki(&["down"])?;
    ensure!(output.contains("was deleted") && list_clusters(host)?.is_empty(), "{output}");
    Ok(())
}

fn up_prints_the_error_of_a_process_that_keeps_exiting(host: &Host) -> Result<()> {
    let up_with = |variable: &str, value: &str| {
        failure(checked_stdout(&host.command(&UP).env(variable, value).output()?))
    };
    let error = up_with("KONTIKI_TOKEN_AUTH_FILE", "/missing/tokens.csv")?;
    ensure!(
        error.contains("the server of node server-1 keeps exiting")
            && error.contains("/missing/tokens.csv"),
        "{error}"
    );
    ensure!(
        !host.state().exists(),
        "the state of a new cluster that failed to start was not removed"
    );

    // `up` must also detect a failing agent when it restarts a stopped cluster, whose stored Node
    // objects are still Ready.
    host.kontiki(&UP)?;
    host.kontiki(&["down", "--keep-data"])?;
    let state = host.state().join("nodes/agent-1/agent/node.json");
    std::fs::write(&state, "damaged")?;
    let error = failure(host.kontiki(&UP))?;
    ensure!(
        error.contains("the agent of node agent-1 keeps exiting") && error.contains("node.json"),
        "{error}"
    );
    std::fs::remove_file(&state)?;
    host.kontiki(&UP).context("after the repair")?;

    host.kontiki(&["down", "--keep-data"])?;
    let root = host.state().join("nodes/agent-1/fs");
    std::fs::remove_dir_all(&root)?;
    std::fs::write(&root, "")?;
    let error = failure(host.kontiki(&UP))?;
    ensure!(
        error.contains("the init of node agent-1 keeps exiting") && error.contains("agent-1/fs"),
        "{error}"
    );
    Ok(())
}

fn a_damaged_kubeconfig_is_refused_before_anything_starts(host: &Host) -> Result<()> {
    let kubeconfig = host.write("kubeconfig", "clusters: [")?;
    let error = failure(host.kontiki(&UP))?;
    ensure!(error.contains(&kubeconfig.display().to_string()) && !host.state().exists(), "{error}");
    Ok(std::fs::remove_file(kubeconfig)?)
}

fn logs_hold_no_join_token(host: &Host) -> Result<()> {
    host.kontiki(&UP)?;
    let log = host.state().join("nodes/server-1/server.log");
    eventually(WAIT_TIMEOUT, "the first server reports the new cluster", || {
        Ok(std::fs::read_to_string(&log)?.contains("kontiki agent --join").then_some(()))
    })?;
    let found = Command::new("grep")
        .args(["-rE", "--include=*.log", r"K1(\.[0-9a-f]+){3}"])
        .arg(host.state())
        .output()?;
    ensure!(found.status.code() == Some(1), "{:?}", checked_stdout(&found));
    Ok(())
}

fn version_names_the_commit(host: &Host) -> Result<()> {
    let printed = host.kontiki(&["--version"])?;
    let prefix = concat!("kontiki ", env!("CARGO_PKG_VERSION"), " (commit ");
    let commit = printed
        .strip_prefix(prefix)
        .and_then(|rest| rest.strip_suffix(")\n"))
        .context(printed.clone())?;
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.git");
    let expected = if repository.exists() {
        checked_stdout(
            &Command::new("git")
                .env("GIT_DIR", repository)
                .args(["log", "-1", "--format=%H", commit])
                .output()?,
        )?
    } else {
        "unknown".to_owned()
    };
    ensure!(commit.len() >= 7 && expected.starts_with(commit), "{printed}");
    Ok(())
}
