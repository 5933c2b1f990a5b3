//! Brings a local cluster up, and waits until it can be used.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use indicatif::{ProgressBar, ProgressStyle};
use kontiki_api::resources::NODES;
use kontiki_client::ListParams;
use serde::Deserialize;

use super::{
    addons,
    forwarder::{probe::Probe, services},
    link, lock, mounts, namesake,
    paths::Paths,
    provision, supervisor, trouble, upgrade,
};
use crate::{
    kubeconfig::{self, Access},
    pki::Pair,
    shape::{API_PORT, Shape},
};

/// How long a cluster may take until every server is ready.
const DEADLINE: Duration = Duration::from_secs(60);
/// Wait between two looks.
const POLL: Duration = Duration::from_millis(20);

/// Starts the cluster, or finds it running; returns when every server is ready and every node Ready, all of this version.
/// `registries` names a file with mirrors for the nodes.
pub fn run(shape: &Shape, registries: Option<&Path>) -> Result<()> {
    shape.validate()?;
    mounts::check(shape)?;
    link::check(shape.ip_family)?;
    let began = Instant::now();
    let progress = ProgressBar::new(u64::from(shape.servers));
    progress.set_style(ProgressStyle::with_template("{msg} {pos}/{len}")?);
    progress.set_message("keys and settings");
    let paths = Paths::new(&shape.name)?;
    let (administrator, authority) = start(&paths, shape, registries)?;
    progress.set_message("servers ready");
    wait_ready(&paths, shape, &authority, &progress)?;
    let servers_after = began.elapsed();
    progress.set_length(shape.nodes().len() as u64);
    progress.set_position(0);
    progress.set_message("nodes Ready");
    wait_nodes(&paths, shape, &progress)?;
    let replaced = upgrade::replace_other_nodes(&paths, shape, |node| {
        progress.set_message(format!("{} gets this version", node.name));
        wait_ready(&paths, shape, &authority, &progress)?;
        wait_nodes(&paths, shape, &progress)
    })?;
    addons::apply(&paths, shape)?;
    progress.finish_and_clear();
    let config = kubeconfig::default_path()?;
    let context = shape.context();
    let server = format!("https://127.0.0.1:{}", shape.port);
    kubeconfig::merge_into(&config, &Access { context: &context, server: &server, authority: &authority, user: &administrator })?;
    println!("cluster {}: {} servers ready after {:.1} s", shape.name, shape.servers, servers_after.as_secs_f32());
    println!("cluster {}: {} nodes Ready after {:.1} s", shape.name, shape.nodes().len(), began.elapsed().as_secs_f32());
    if replaced > 0 {
        println!("cluster {}: {replaced} nodes ran another version and were started again with this one", shape.name);
    }
    println!("kubectl's current context is {context} in {}", config.display());
    Ok(())
}

/// Writes what the nodes need and starts what goes on by itself; returns the administrator's certificate and the authority's.
fn start(paths: &Paths, shape: &Shape, registries: Option<&Path>) -> Result<(Pair, String)> {
    let lock = lock::take(paths)?;
    namesake::check(paths)?;
    let is_new = !paths.shape().exists();
    let keys = provision::provision(paths, shape, registries, &lock)?;
    for node in shape.nodes() {
        trouble::start(paths, &node)?;
    }
    upgrade::end_other_supervisor(paths)?;
    if supervisor::running(paths)?.is_none()
        && let Err(error) = supervisor::start(paths, &shape.name)
    {
        if is_new {
            // It never ran: the next one may have another port, or other nodes.
            fs::remove_file(paths.shape()).context("forget a cluster that did not start")?;
        }
        return Err(error);
    }
    Ok(keys)
}

fn wait_ready(paths: &Paths, shape: &Shape, authority: &str, progress: &ProgressBar) -> Result<()> {
    let end = Instant::now() + DEADLINE;
    // The file is there a moment before the namespace is bound to it.
    while !link::is_pinned(&paths.link()) {
        if Instant::now() > end {
            bail!("the supervisor does not start; see {}", paths.supervisor_log().display());
        }
        std::thread::sleep(POLL);
    }
    let probe = Probe::new(authority)?;
    let servers: Vec<_> = shape.server_nodes();
    let (count, progress) = (servers.len(), progress.clone());
    let ready = link::inside(&paths.link(), async move |_| {
        loop {
            let asks = servers.iter().map(|node| probe.is_ready(SocketAddr::from((node.address, API_PORT))));
            let ready = futures::future::join_all(asks).await.into_iter().filter(|ready| *ready).count();
            progress.set_position(ready as u64);
            if ready == count || Instant::now() > end {
                return Ok(ready);
            }
            tokio::time::sleep(POLL).await;
        }
    })
    .context("ask the servers")?;
    if ready < count {
        let nodes = paths.nodes();
        bail!("{ready} of {count} servers were ready after {DEADLINE:?}; their logs lie below {}", nodes.display());
    }
    Ok(())
}

/// What matters of a node.
#[derive(Deserialize)]
struct NodeStatus {
    #[serde(default)]
    status: Conditions,
}

#[derive(Default, Deserialize)]
struct Conditions {
    #[serde(default)]
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

impl NodeStatus {
    fn is_ready(&self) -> bool {
        self.status.conditions.iter().any(|condition| condition.r#type == "Ready" && condition.status == "True")
    }
}

fn wait_nodes(paths: &Paths, shape: &Shape, progress: &ProgressBar) -> Result<()> {
    let end = Instant::now() + DEADLINE;
    let client = services::client(paths, shape)?;
    let (count, progress) = (shape.nodes().len(), progress.clone());
    let ready = link::inside(&paths.link(), async move |_| {
        let mut ready = 0;
        while ready < count && Instant::now() < end {
            // A server that is being started may refuse; the deadline ends it.
            if let Ok(nodes) = client.list::<NodeStatus>(NODES, "", &ListParams::default()).await {
                ready = nodes.items.iter().filter(|node| node.is_ready()).count();
                progress.set_position(ready as u64);
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(ready)
    })
    .context("ask for the nodes")?;
    if ready < count {
        let nodes = paths.nodes();
        bail!("{ready} of {count} nodes were Ready after {DEADLINE:?}; their logs lie below {}", nodes.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nothing_is_made_under_a_name_that_another_folder_runs() {
        namesake::tests::with_namesakes(|_, other| {
            let shape = Shape::new(other.name(), 1, 0, 1);
            let refused = start(other, &shape, None).map(drop).unwrap_err().to_string();
            assert!(refused.contains("runs from another folder"), "{refused}");
            assert!(!other.root().exists());
        });
    }
}
