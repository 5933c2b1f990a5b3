//! Starts a local cluster and waits until it is ready for use.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kontiki_api::resources::NODES;
use kontiki_client::ListParams;
use serde::Deserialize;

use super::{
    addons, crash_loop, down, egress, faults,
    forwarder::{probe::Probe, services},
    link, lock, name_conflict, node_root,
    paths::Paths,
    provision::{self, RegistrySources},
    supervisor, upgrade,
};
use crate::{
    kubeconfig::{self, Access},
    output,
    pki::Pair,
    spec::{API_PORT, ClusterSpec, KUBELET_PORT, Node},
};

/// How long a cluster may take until every server is ready.
const DEADLINE: Duration = Duration::from_secs(60);
/// How long one attempt to connect to a kubelet may take.
const CONNECT_DEADLINE: Duration = Duration::from_millis(250);
/// Wait between two looks.
const POLL: Duration = Duration::from_millis(20);

/// Starts the cluster, or finds it running; returns when every server is ready and every node Ready, all of this version.
pub fn run(spec: &ClusterSpec, registries: Option<&RegistrySources>) -> Result<()> {
    spec.validate()?;
    node_root::check(spec)?;
    link::check(spec.ip_family)?;
    egress::check_environment()?;
    let config = kubeconfig::default_path()?;
    kubeconfig::check(&config)?;
    let paths = Paths::new(&spec.name)?;
    let is_new = !paths.root().exists();
    let began = Instant::now();
    let (administrator, authority) = start(&paths, spec, registries)?;
    let summary = match wait(&paths, spec, &authority, began) {
        Ok(summary) => summary,
        // It holds no data yet, and its supervisor would keep the settings that made it fail.
        Err(error) if is_new && crash_loop::check(&paths, spec).is_err() => {
            return Err(match down::run(&spec.name, false) {
                Ok(_) => error,
                Err(cleanup) => anyhow!("{error:#}\nthe cluster could not be removed: {cleanup:#}"),
            });
        }
        Err(error) => return Err(error),
    };
    let context = spec.context();
    let server = format!("https://{}", spec.api_endpoint());
    kubeconfig::merge_into(&config, &Access { context: &context, server: &server, authority: &authority, user: &administrator })?;
    for line in summary {
        output::line(format_args!("cluster {}: {line}", spec.name))?;
    }
    output::line(format_args!("kubectl's current context is {context} in {}", config.display()))?;
    Ok(())
}

/// Waits until the cluster is usable and runs this version; returns the lines of a summary.
fn wait(paths: &Paths, spec: &ClusterSpec, authority: &str, began: Instant) -> Result<Vec<String>> {
    let progress = ProgressBar::new(u64::from(spec.servers)).with_finish(ProgressFinish::AndClear);
    progress.set_style(ProgressStyle::with_template("{msg} {pos}/{len}")?);
    progress.set_message("servers ready");
    wait_ready(paths, spec, authority, &progress)?;
    let servers_after = began.elapsed();
    progress.set_length(spec.nodes().len() as u64);
    progress.set_position(0);
    progress.set_message("nodes Ready");
    wait_nodes(paths, spec, &progress)?;
    let replaced = upgrade::replace_other_nodes(paths, spec, |node| {
        progress.set_message(format!("upgrading {}", node.name));
        wait_ready(paths, spec, authority, &progress)?;
        wait_nodes(paths, spec, &progress)
    })?;
    addons::apply(paths, spec)?;
    let mut summary = vec![
        format!("{} servers ready after {:.1} s", spec.servers, servers_after.as_secs_f32()),
        format!("{} nodes Ready after {:.1} s", spec.nodes().len(), began.elapsed().as_secs_f32()),
    ];
    if replaced > 0 {
        summary.push(format!("{replaced} nodes ran another version and were restarted with this one"));
    }
    Ok(summary)
}

/// Writes what the nodes need and starts what goes on by itself; returns the administrator's certificate and the authority's.
fn start(paths: &Paths, spec: &ClusterSpec, registries: Option<&RegistrySources>) -> Result<(Pair, String)> {
    let lock = lock::take(paths)?;
    name_conflict::check(paths)?;
    let is_new = !paths.spec().exists();
    let keys = provision::provision(paths, spec, registries, &lock)?;
    super::images::share_layers(paths, spec)?;
    for node in spec.nodes() {
        faults::start(paths, &node)?;
    }
    crash_loop::clear(paths, spec)?;
    upgrade::kill_other_supervisor(paths)?;
    if supervisor::running(paths)?.is_none()
        && let Err(error) = supervisor::start(paths, &spec.name)
    {
        if is_new {
            // It never ran: the next one may have another port, or other nodes.
            fs::remove_file(paths.spec()).with_context(|| format!("remove {}", paths.spec().display()))?;
        }
        return Err(error);
    }
    Ok(keys)
}

fn wait_ready(paths: &Paths, spec: &ClusterSpec, authority: &str, progress: &ProgressBar) -> Result<()> {
    let end = Instant::now() + DEADLINE;
    // The file is there a moment before the namespace is bound to it.
    while !link::is_pinned(&paths.link()) {
        if Instant::now() > end {
            bail!("the supervisor did not start; see {}", paths.supervisor_log().display());
        }
        std::thread::sleep(POLL);
    }
    let probe = Probe::new(authority)?;
    let servers: Vec<_> = spec.server_nodes();
    let count = servers.len();
    let ready = poll_in_link(paths, spec, count, progress, async move || {
        let probes = servers.iter().map(|node| probe.is_ready(SocketAddr::from((node.address, API_PORT))));
        futures::future::join_all(probes).await.into_iter().filter(|ready| *ready).count()
    })?;
    if ready < count {
        let nodes = paths.nodes();
        bail!("{ready} of {count} servers were ready after {DEADLINE:?}; see their logs in {}", nodes.display());
    }
    Ok(())
}

/// Polls `ready` in the link's namespace until it returns `count` or [`DEADLINE`] passes, and returns the last value.
/// Fails as soon as a node reports a crash loop.
fn poll_in_link(
    paths: &Paths,
    spec: &ClusterSpec,
    count: usize,
    progress: &ProgressBar,
    ready: impl AsyncFn() -> usize + Send + 'static,
) -> Result<usize> {
    let (link, paths, spec, progress) = (paths.link(), paths.clone(), spec.clone(), progress.clone());
    link::inside(&link, async move |_| {
        let poll = async {
            loop {
                let ready = ready().await;
                progress.set_position(ready as u64);
                if ready >= count {
                    return;
                }
                tokio::time::sleep(POLL).await;
            }
        };
        let crash = async {
            loop {
                if let Err(error) = crash_loop::check(&paths, &spec) {
                    return error;
                }
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::select! {
            error = crash => Err(error),
            _ = tokio::time::timeout(DEADLINE, poll) => Ok(usize::try_from(progress.position())?),
        }
    })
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

async fn has_kubelet(node: &Node) -> bool {
    let connect = tokio::net::TcpStream::connect((node.address, KUBELET_PORT));
    matches!(tokio::time::timeout(CONNECT_DEADLINE, connect).await, Ok(Ok(_)))
}

fn wait_nodes(paths: &Paths, spec: &ClusterSpec, progress: &ProgressBar) -> Result<()> {
    let client = services::client(paths, spec)?;
    let nodes = spec.nodes();
    let count = nodes.len();
    let ready = poll_in_link(paths, spec, count, progress, async move || {
        // A server that is starting may refuse the request.
        let listed = client.list::<NodeStatus>(NODES, "", &ListParams::default()).await;
        let ready = listed.map_or(0, |listed| listed.items.iter().filter(|node| node.is_ready()).count());
        // After a restart of the cluster, a Node is still Ready from the last run before its kubelet has started.
        let serving = futures::future::join_all(nodes.iter().map(has_kubelet)).await;
        ready.min(serving.into_iter().filter(|serving| *serving).count())
    })?;
    if ready < count {
        let nodes = paths.nodes();
        bail!("{ready} of {count} nodes were Ready after {DEADLINE:?}; see their logs in {}", nodes.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nothing_is_made_under_a_name_that_another_folder_runs() {
        name_conflict::tests::with_name_conflict(|_, other| {
            let spec = ClusterSpec::new(other.name(), 1, 0, 1);
            let refused = start(other, &spec, None).map(drop).unwrap_err().to_string();
            assert!(refused.contains("is running from another state directory"), "{refused}");
            assert!(!other.root().exists());
        });
    }
}
