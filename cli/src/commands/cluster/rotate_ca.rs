//! `kontiki cert rotate-ca`: prints the progress of a rotation of the CAs, and what its
//! confirmation affects.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use kontiki_cluster::{
    ca_rotation::{CaRotation, Stage},
    operator::Cluster,
};
use kontiki_host::output;

use super::printable;

/// Delay before the pending machines are named. Agents poll every five seconds.
const DETAIL_DELAY: Duration = Duration::from_secs(10);

pub async fn run(cluster: &Cluster, confirm: bool, timeout: Duration) -> Result<()> {
    let rotation = if confirm {
        cluster.confirm_ca_rotation().await?
    } else {
        cluster.start_ca_rotation().await?
    };
    for user_provided in &rotation.operator_keys {
        output::line(format_args!(
            "not replaced, because it is your own: {}",
            printable(user_provided)
        ))?;
    }
    let mut id = rotation.id.clone();
    let mut printed = Vec::<String>::new();
    let print = |rotation: &CaRotation, unchanged_for: Duration| -> Result<()> {
        if rotation.id != id {
            output::line("the servers have changed, so the rotation starts over with fresh keys")?;
            id.clone_from(&rotation.id);
            printed.clear();
        }
        let is_stalled = unchanged_for > DETAIL_DELAY && !rotation.waiting_for.is_empty();
        let detail = is_stalled
            .then(|| format!("      waiting for {}", printable(&rotation.waiting_for.join(", "))));
        let lines: Vec<String> =
            describe(rotation.stage).map(str::to_owned).into_iter().chain(detail).collect();
        lines.iter().filter(|line| !printed.contains(line)).try_for_each(output::line)?;
        printed = lines;
        Ok(())
    };
    let result = cluster.wait_for_ca_rotation(rotation, timeout, print).await;
    let rotation = result.map_err(|error| {
        if output::is_closed(&error) { error } else { anyhow!(printable(&format!("{error:#}"))) }
    })?;
    if rotation.stage == Stage::Done {
        output::line("The CAs were replaced, and all join tokens were deleted.")?;
        return output::line(
            "Run `kontiki backup create`, and copy the backup secret that it names to a safe \
             place.",
        );
    }
    let old_credentials = cluster
        .credentials_issued_before(
            rotation.switched.context("the server reported no time for the new keys")?,
        )
        .await?;
    output::line("The old CAs are still trusted. Without them, these may stop working:")?;
    let admin = ["kubeconfig".to_owned(), "every earlier copy of an admin kubeconfig".to_owned()];
    super::print_table(["KIND", "NAME"], old_credentials.into_iter().chain([admin]))?;
    output::line("Recreate them, then run `kontiki cert rotate-ca --confirm`.")?;
    ensure!(!confirm, "the rotation started over and needs another confirmation");
    Ok(())
}

fn describe(stage: Stage) -> Option<&'static str> {
    match stage {
        Stage::Preparing | Stage::Trusting => Some("[1/4] adding the new CAs to every machine"),
        Stage::Switching | Stage::Renewing => Some("[2/4] reissuing the machines' certificates"),
        Stage::Serving | Stage::Dropping => Some("[3/4] removing the old CAs from every machine"),
        Stage::Rekeying => Some("[4/4] replacing the key that encrypts Secrets"),
        Stage::Confirming | Stage::Done => None,
    }
}
