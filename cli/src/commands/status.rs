//! `kontiki status`: the health of a local cluster or of one on real machines, with a remedy for each problem.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Result;
use kontiki_deploy::{
    local::{diagnosis, paths::Paths, preflight, status},
    output,
};
use kontiki_node::cluster::{
    autoscaler,
    operator::{Cluster, find_kubeconfig},
};

use crate::config_file::FlagValues;

/// Flags.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
    /// Kubeconfig of a cluster on real machines. Without a local cluster, $KUBECONFIG or /etc/kontiki/admin.kubeconfig is the default
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

/// Prints it; fails if something is wrong.
pub fn run(arguments: &Arguments, flags: &FlagValues) -> Result<ExitCode> {
    let is_local = flags.if_set("name", &()).is_some() || Paths::new(&arguments.name)?.root().try_exists().unwrap_or(true);
    let cluster = match &arguments.kubeconfig {
        Some(path) => Some(Cluster::open(Some(path))?),
        None if is_local => None,
        // $KUBECONFIG may be empty, or name a cluster that has nothing to do with Kontiki.
        None => find_kubeconfig().and_then(|path| Cluster::open(Some(&path)).ok()).filter(|cluster| cluster.is_kontiki),
    };
    if let Some(cluster) = cluster {
        return super::runtime()?.block_on(super::cluster::member::status(&cluster));
    }
    preflight::require_root()?;
    let observed = status::observe(&arguments.name)?;
    let (groups, problems) = autoscaler::local::status(&observed)?;
    let report = diagnosis::diagnose(&observed).with_node_groups(&observed.name, groups, problems);
    for line in &report.lines {
        output::line(line)?;
    }
    for line in &report.advice {
        output::line(format_args!("  * {line}"))?;
    }
    Ok(if report.healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
