//! A rotation of a local cluster's CAs, crossed with an absent agent, its volume, users'
//! kubeconfigs and older backups.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::host::Host;
use serde_json::json;

use crate::safety::{contains, database, has_data, run, start_database};

pub fn rotation(host: &Host) -> Result<()> {
    run(host, "up --servers 1 --agents 1")?;
    host.import_tiny()?;
    start_database(host, &database(&json!({ "kubernetes.io/hostname": "agent-1" })))?;
    for command in ["create carol", "create mallory", "revoke mallory"] {
        run(host, &format!("kubeconfig {command}"))?;
    }
    let created = run(host, "backup create")?;
    let backup = Path::new(created.split(' ').nth(2).context("no path")?);
    let secret = host.write(
        "secret",
        std::fs::read(host.state().join("nodes/server-1/server/backup-secret"))?,
    )?;

    run(host, "node stop agent-1")?;
    run(host, "delete node agent-1")?;
    let report = run(host, "cert rotate-ca")?;
    ensure!(report.contains("carol") && !report.contains("mallory"), "{report}");
    crate::wait("the kubeconfig has the new CA", || run(host, "cert rotate-ca --confirm"))?;
    ensure!(
        !run(host, "kubeconfig list")?.contains("carol"),
        "a kubeconfig of the removed CA is listed"
    );
    run(host, "up")?;
    has_data(host, "db-0")?;

    let restore = |backup: &Path, secret: &Path| {
        run(
            host,
            &format!(
                "backup restore {} --secret-file {} --local {}",
                backup.display(),
                secret.display(),
                host.name
            ),
        )
    };
    run(host, "down --keep-data")?;
    contains(&restore(backup, &secret)?, "repeat each later `kubeconfig revoke`")?;
    run(host, "up")?;
    has_data(host, "db-0")?;

    let report = run(host, "down")?;
    let saved = Path::new(report.split_whitespace().last().context("no path")?)
        .join(backup.file_name().context("no name")?);
    restore(&saved, &saved.with_extension("secret")).map(drop)
}
