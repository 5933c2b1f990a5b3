//! `describe` has kubectl's layout.

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{
    cluster::eventually,
    host::{Host, WAIT_TIMEOUT},
};

use super::{fails, kontiki_outcome, kubectl_outcome, same};

/// The version of kubectl whose output is matched exactly. Each release adds or changes a few
/// lines.
const REFERENCE: &str = "Client Version: v1.33.";

pub fn layouts(host: &Host) -> Result<()> {
    let is_reference = kubectl_outcome(host, "version --client")?.stdout.contains(REFERENCE);
    for objects in [
        "pods",
        "node agent-1",
        "deploy/web rs/lone ds/daemon sts/database job/once cronjob/nightly",
        "service/web configmap/settings secret/password pvc/data runtimeclass/generic",
        "namespace limited default",
        "pod ri --show-events=false",
        "rs -A -l app=web",
    ] {
        let line = format!("describe {objects}");
        // Retry, because objects may change between the two commands until the cluster has settled.
        eventually(WAIT_TIMEOUT, &line, || {
            let kubectl_outcome = kubectl_outcome(host, &line)?;
            let kontiki_outcome = kontiki_outcome(host, &line)?;
            ensure!(
                (kontiki_outcome.code, kubectl_outcome.code) == (Some(0), Some(0)),
                "{kontiki_outcome:?}\n{kubectl_outcome:?}"
            );
            let kubectl_outcome = without_ages(&kubectl_outcome.stdout);
            let kontiki_outcome = without_ages(&kontiki_outcome.stdout);
            let shared = kubectl_outcome.iter().filter(|line| {
                kontiki_outcome.iter().any(|one| one.split_whitespace().eq(line.split_whitespace()))
            });
            let matches = if is_reference {
                kontiki_outcome == kubectl_outcome
            } else {
                shared.count() * 10 >= kubectl_outcome.len() * 8
            };
            let first = kontiki_outcome
                .iter()
                .zip(&kubectl_outcome)
                .find(|(kontiki_outcome, kubectl_outcome)| kontiki_outcome != kubectl_outcome);
            ensure!(
                matches,
                "{first:?}\nkontiki:\n{}\nkubectl:\n{}",
                kontiki_outcome.join("\n"),
                kubectl_outcome.join("\n")
            );
            Ok(Some(()))
        })?;
    }
    ensure!(
        same(host, "describe pods -n limited")?.stderr
            == "No resources found in limited namespace.\n"
    );
    let partial = fails(
        host,
        "describe pod/absent secret/password",
        "Error from server (NotFound): pods \"absent\" not found",
    )?;
    ensure!(partial.stdout.ends_with("password:  7 bytes\n"), "{partial:?}");
    host.write("secret.yaml", "{apiVersion: v1, kind: Secret, metadata: {name: password}}")?;
    ensure!(kontiki_outcome(host, "describe -f secret.yaml")?.stdout == partial.stdout);
    Ok(())
}

/// Splits `describe` output into lines, removing ages and the age-dependent alignment from tables.
fn without_ages(text: &str) -> Vec<String> {
    let is_age = |word: &str| {
        let word = word.trim_end_matches(')');
        word.starts_with(|first: char| first.is_ascii_digit())
            && word.ends_with(['s', 'm'])
            && word.bytes().all(|byte| byte.is_ascii_digit() || b"ms".contains(&byte))
    };
    let mut in_table = false;
    let line = |line: &str| {
        if !line.starts_with(' ') {
            in_table = line == "Events:" || line.starts_with("Non-terminated Pods:");
        }
        let words = line.split_whitespace().filter(|word| !is_age(word));
        if in_table { words.collect::<Vec<_>>().join(" ") } else { line.to_owned() }
    };
    text.trim_end().lines().map(line).collect()
}
