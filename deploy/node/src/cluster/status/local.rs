//! Observes a local cluster from its link namespace, with the administrator's certificate. Every function blocks.

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::resources::{NODES, PODS};
use kontiki_deploy::local::{
    chaos::timeline::{self, ApiState},
    forwarder::services,
    link,
    paths::Paths,
    processes::{Process, Processes},
};

use super::{
    Report, Target, diagnosis,
    objects::Object,
    observe::{Observed, REQUEST_TIMEOUT, list, observe},
};

/// Observes and diagnoses the cluster.
pub fn report(name: &str) -> Result<Report> {
    let (host, paths) = (Processes::observe(name)?, Paths::new(name)?);
    let mut running: Vec<_> = host.servers().filter(|server| server.process == Process::Running).collect();
    running.sort_by_key(|server| !server.api_ready);
    let servers: Vec<String> = running.iter().map(|server| server.node.api_server()).collect();
    let observed = match servers.first().cloned().filter(|_| link::is_pinned(&paths.link())) {
        None => Observed::default(),
        Some(url) => link::inside(&paths.link(), async move |_| {
            let connect = |url: &str| services::client_of(&paths, vec![url.to_owned()]);
            Box::pin(observe(&Target { url, servers, connect: &connect })).await
        })?,
    };
    Ok(diagnosis::diagnose(&Observed { host: Some(host), ..observed }, Timestamp::now()))
}

/// The server that leads the Raft cluster, if there is one.
pub fn leader(name: &str) -> Result<Option<String>> {
    Ok(report(name)?.members.into_iter().find(|member| member.state == "leader").map(|member| member.name))
}

/// Samples the state for the timeline of `kontiki chaos run`. Does not wait for unresponsive members.
pub fn sample(name: &str) -> Result<timeline::Observed> {
    let host = Processes::observe(name)?;
    let api = host.query(async |client| {
        let nodes: Vec<Object> = list(&client, NODES, REQUEST_TIMEOUT).await?;
        let pods: Vec<Object> = list(&client, PODS, REQUEST_TIMEOUT).await?;
        Ok(ApiState {
            nodes: nodes.iter().map(|node| (node.metadata.name.clone(), node.is_ready())).collect(),
            unready: pods.iter().filter(|pod| !pod.is_ready() && !pod.has_terminated()).count(),
            failing: pods.iter().filter_map(|pod| pod.pod_failure(Timestamp::now())).count(),
        })
    });
    Ok(timeline::Observed { host, api: api.ok() })
}
