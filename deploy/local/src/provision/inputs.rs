//! Turns the options of `kontiki up` into a spec, and validates it against an existing cluster
//! before anything is written.

use std::{
    fs,
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
    os::fd::OwnedFd,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_kubelet::configuration::Configuration;

use super::{RegistrySources, read_spec, registries};
use crate::{
    containerd::Programs,
    faults, join,
    mode::Mode,
    paths::Paths,
    simulated,
    spec::{BootstrapMode, ClusterSpec, Node, Request, Runtime},
    supervisor,
};

/// The validated spec of the cluster, with a host port for every port mapping. Writes nothing.
pub fn resolve(paths: &Paths, request: Request, sources: &RegistrySources) -> Result<ClusterSpec> {
    let stored = stored_spec(paths)?;
    crate::restore::check_finished(paths)?;
    let has_port = request.port.is_some();
    let mut spec = request.complete(paths.name(), stored.as_ref());
    spec.validate()?;
    if paths.is_simulated() {
        simulated::check(&spec)?;
        if stored.is_none() {
            simulated::allocate(&mut spec, has_port)?;
        }
    }
    ensure!(
        paths.mode() != Mode::Rootless || spec.runtime == Runtime::Embedded,
        "--runtime containerd needs root: run this command with sudo"
    );
    let fails_over = spec.failover_after.as_ref().is_some_and(|delay| delay != "never");
    ensure!(
        !fails_over || spec.disable_failure_detection != Some(true),
        "--failover-after has no effect with --disable-failure-detection"
    );
    let can_reset =
        spec.disable_failure_detection != Some(true) && !spec.settings.disable_service_proxy;
    ensure!(
        can_reset || spec.reset_connections != Some(true),
        "--reset-connections has no effect with --disable-failure-detection or without the Service \
         proxy: pass --reset-connections=false"
    );
    match stored {
        Some(stored) => {
            check_existing(paths, &stored, &spec)?;
            for node in spec.nodes() {
                check_kubelet_config(paths, &spec, &node.name)?;
                registries::check_existing(paths, &node.name, sources)?;
            }
        }
        None => {
            allocate_host_ports(&mut spec)?;
            // A server that has store data but has never joined was set up by
            // `kontiki snapshot restore`, which already made it a member.
            let has_store = |node: &Node| {
                fs::read_dir(paths.store(&node.name))
                    .is_ok_and(|mut entries| entries.next().is_some())
            };
            if spec
                .server_nodes()
                .iter()
                .any(|node| has_store(node) && !join::has_joined(paths, node))
            {
                spec.bootstrap_mode = BootstrapMode::Explicit;
                spec.validate()?;
            }
        }
    }
    if spec.runtime == Runtime::Containerd {
        ensure!(
            spec.process_runtime != Some(true),
            "--enable-process-runtime requires the embedded runtime"
        );
        Programs::find(paths)?;
        sources.check_for_containerd()?;
    }
    Ok(spec)
}

/// Creates each missing `extraMounts` host path as a directory, as Docker does for kind. Returns a
/// note for each created directory.
pub fn create_host_paths(spec: &ClusterSpec) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    for path in spec.extras.values().flat_map(|extras| &extras.mounts).map(|mount| &mount.from) {
        if !path.exists() {
            fs::create_dir_all(path)
                .with_context(|| format!("create {} for extraMounts", path.display()))?;
            notes.push(format!("created the directory {} for extraMounts", path.display()));
        }
    }
    Ok(notes)
}

pub(super) fn stored_spec(paths: &Paths) -> Result<Option<ClusterSpec>> {
    paths.spec().exists().then(|| read_spec(paths)).transpose()
}

/// Fails if the requested spec is incompatible with the existing cluster.
pub(super) fn check_existing(
    paths: &Paths,
    stored: &ClusterSpec,
    requested: &ClusterSpec,
) -> Result<()> {
    let name = &stored.name;
    let differences = stored.differences(requested);
    if !differences.is_empty() {
        bail!(
            "cluster {name} exists with {}. `kontiki up --name {name}` starts it as it is and \
             `kontiki down --name {name}` removes it; or choose another --name",
            differences.join("; ")
        );
    }
    let has_nodes = || stored.nodes().iter().any(|node| faults::init_pid(paths, node).is_some());
    if stored.max_agents.is_none() && requested.max_agents.is_some() {
        ensure!(
            !has_nodes() && supervisor::running_pid(paths)?.is_none(),
            "cluster {name} is running without --max-agents: to add that, stop it with `kontiki \
             down --keep-data --name {name}`"
        );
    }
    let restart_only_flags = |spec: &ClusterSpec| {
        [
            ("profile", spec.profile.as_deref().unwrap_or("default").to_owned()),
            ("listen", spec.listen.unwrap_or(spec.settings.api_address).to_string()),
            ("offline", spec.offline.to_string()),
            ("disable-ingress", spec.disable_ingress.unwrap_or(false).to_string()),
            ("enable-gang-scheduling", spec.gang_scheduling.unwrap_or(false).to_string()),
            ("enable-process-runtime", spec.process_runtime.unwrap_or(false).to_string()),
            (
                "disable-failure-detection",
                spec.disable_failure_detection.unwrap_or(false).to_string(),
            ),
            ("reset-connections", spec.reset_connections.unwrap_or(true).to_string()),
            ("failover-after", spec.failover_after.as_deref().unwrap_or("never").to_owned()),
        ]
    };
    let changed = restart_only_flags(stored)
        .into_iter()
        .zip(restart_only_flags(requested))
        .find(|(stored, requested)| stored != requested);
    if let Some(((flag, value), _)) = changed {
        ensure!(
            !has_nodes() && supervisor::running_pid(paths)?.is_none(),
            "cluster {name} is running with --{flag}={value}: to change that, stop it with \
             `kontiki down --keep-data --name {name}`"
        );
    }
    Ok(())
}

/// Applies the agent's validation to a node's `kubelet.yaml`, which the user may have edited.
fn check_kubelet_config(paths: &Paths, spec: &ClusterSpec, node: &str) -> Result<()> {
    let path = paths.kubelet_config(node);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        text => text.with_context(|| format!("read {}", path.display()))?,
    };
    let configuration = Configuration::parse(&text).with_context(|| path.display().to_string())?;
    match configuration.cluster_domain.filter(|domain| *domain != spec.settings.dns_domain) {
        Some(domain) => {
            bail!(
                "{}: clusterDomain {domain}: the cluster's domain is {}",
                path.display(),
                spec.settings.dns_domain
            )
        }
        None => Ok(()),
    }
}

/// Lets the kernel choose the host ports that the user did not specify.
fn allocate_host_ports(spec: &mut ClusterSpec) -> Result<()> {
    // The sockets stay open until all ports are chosen, so that none is chosen twice.
    let mut sockets: Vec<OwnedFd> = Vec::new();
    for port in spec
        .extras
        .values_mut()
        .flat_map(|extras| &mut extras.ports)
        .filter(|port| port.any_host_port)
    {
        let ephemeral = (port.listen, 0);
        let bound = if port.udp {
            UdpSocket::bind(ephemeral).and_then(|socket| Ok((socket.local_addr()?, socket.into())))
        } else {
            TcpListener::bind(ephemeral)
                .and_then(|socket| Ok((socket.local_addr()?, socket.into())))
        };
        let (address, socket) =
            bound.with_context(|| format!("find a free port on {}", port.listen))?;
        port.host_port = address.port();
        sockets.push(socket);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kind_config, lock, provision::provision};

    #[test]
    fn an_existing_cluster_keeps_its_ports_and_has_its_files_validated() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::in_state_root(directory.path(), "c").unwrap();
        let file = "{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, nodes: \
                    [{extraPortMappings: [{containerPort: 80}]}]}";
        let resolved = |request| resolve(&paths, request, &RegistrySources::default());
        let spec = resolved(kind_config::parse(file).unwrap().request()).unwrap();
        assert_ne!(spec.extras["server-1"].ports[0].host_port, 0);
        assert!(!paths.root().exists());
        provision(&paths, &spec, None, &lock::acquire(&paths).unwrap()).unwrap();
        assert_eq!(resolved(kind_config::parse(file).unwrap().request()).unwrap(), spec);
        assert!(resolved(Request { offline: Some(true), ..Request::default() }).unwrap().offline);

        for (path, typo) in [
            (paths.node_etc("server-1").join(registries::FILE), "mirorrs"),
            (paths.kubelet_config("server-1"), "maxPod"),
        ] {
            fs::write(&path, format!("{typo}: 1")).unwrap();
            let error = format!("{:#}", resolved(Request::default()).unwrap_err());
            assert!(error.contains(path.to_str().unwrap()) && error.contains(typo), "{error}");
        }
    }
}
