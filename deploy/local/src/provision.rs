//! Writes a cluster's spec, keys and settings to its directory, reusing those that already exist.

pub(super) mod encryption;
mod explicit;
pub mod inputs;
mod joined;
mod keys;
mod registries;
pub(super) mod rotation;
mod settings;

use std::{fs, io::ErrorKind, os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result, bail, ensure};
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, remove_if_exists, write_atomically};
use kontiki_pki::CertificateKeyPair;
use serde_json::Value;

use self::keys::Keys;
pub(super) use self::registries::FILE as REGISTRIES_FILE;
pub use self::registries::RegistrySources;
use crate::{
    egress, join,
    lock::Lock,
    mode::Mode,
    paths::Paths,
    spec::{BootstrapMode, ClusterSpec, Node, kubelet},
};

/// Reads the spec that [`provision`] wrote.
pub fn read_spec(paths: &Paths) -> Result<ClusterSpec> {
    let path = paths.spec();
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("there is no cluster {0}: `kontiki up --name {0}` starts it", paths.name())
        }
        text => text.with_context(|| format!("read {}", path.display()))?,
    };
    serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))
}

/// Writes everything that the nodes of `spec` need. Returns the administrator's certificate and
/// key, and the CA certificate. If `registries` is `None`, the nodes keep their registry settings.
/// Existing keys are reused, and the lock prevents concurrent callers from generating a mismatched
/// set of keys.
pub fn provision(
    paths: &Paths,
    spec: &ClusterSpec,
    registries: Option<&RegistrySources>,
    lock: &Lock,
) -> Result<(CertificateKeyPair, String)> {
    if let Some(stored) = inputs::stored_spec(paths)? {
        inputs::check_existing(paths, &stored, spec)?;
        ensure!(
            stored.nodes() == spec.nodes(),
            "a node was added or removed meanwhile; run `kontiki up` again"
        );
    } else {
        remove_leftovers(paths, spec)?;
        write_mode(paths)?;
    }
    let keys = sync_keys(paths, spec, lock)?;
    for node in spec.nodes() {
        provision_node(paths, spec, &node, join::join_server(paths, spec, &node).as_ref(), &keys)?;
        registries::provision(paths, &node.name, registries)?;
    }
    write_spec(paths, spec)?;
    Ok((keys.administrator, keys.cluster_ca.certificate().to_owned()))
}

fn sync_keys(paths: &Paths, spec: &ClusterSpec, lock: &Lock) -> Result<Keys> {
    encryption::recover(paths)?;
    rotation::copy_from_servers(paths, spec, lock)?;
    let keys = Keys::read_or_generate(&paths.pki())?;
    encryption::copy_to_servers(paths, spec, &keys.encryption, lock)?;
    Ok(keys)
}

/// Writes the files of a new `node` that joins through `server`, then updates the other nodes'
/// files and the spec.
pub(super) fn add_node(
    paths: &Paths,
    spec: &ClusterSpec,
    node: &Node,
    server: &Node,
    lock: &Lock,
) -> Result<()> {
    let keys = sync_keys(paths, spec, lock)?;
    provision_node(paths, spec, node, Some(server), &keys)?;
    let sibling = spec.nodes().into_iter().find(|other| other.role == node.role && other != node);
    registries::copy(
        &paths.node_etc(&sibling.as_ref().unwrap_or(server).name),
        &paths.node_etc(&node.name),
    )?;
    update_nodes(paths, spec, Some(node), lock)
}

/// Writes the spec and updates the remaining nodes' files after a node is removed.
pub(super) fn remove_node(paths: &Paths, spec: &ClusterSpec, lock: &Lock) -> Result<()> {
    update_nodes(paths, spec, None, lock)
}

/// Rewrites each node's files that list other nodes, then writes the spec. A node picks up the
/// changes at its next start.
pub(super) fn update_nodes(
    paths: &Paths,
    spec: &ClusterSpec,
    except: Option<&Node>,
    lock: &Lock,
) -> Result<()> {
    let keys = sync_keys(paths, spec, lock)?;
    for node in spec.nodes().iter().filter(|node| Some(*node) != except) {
        provision_node(paths, spec, node, join::join_server(paths, spec, node).as_ref(), &keys)?;
    }
    write_spec(paths, spec)
}

pub(super) fn write_mode(paths: &Paths) -> Result<()> {
    match paths.mode() {
        Mode::Root => remove_if_exists(&paths.mode_file()),
        mode => {
            write_atomically(&paths.mode_file(), mode.name().as_bytes(), PUBLIC_FILE_MODE)?;
            // Other users list root's clusters, but have no use for the logs and settings of an
            // ordinary user's.
            let private = fs::Permissions::from_mode(0o700);
            fs::set_permissions(paths.root(), private)
                .with_context(|| format!("set the mode of {}", paths.root().display()))
        }
    }
}

/// Removes the write-once files of a cluster that never started: they may be derived from another
/// configuration.
fn remove_leftovers(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    for node in spec.nodes() {
        let etc = paths.node_etc(&node.name);
        for path in [paths.kubelet_config(&node.name), etc.join("apiserver.key")]
            .into_iter()
            .chain(registries::files(&etc))
        {
            if path.exists() {
                fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
            }
        }
    }
    Ok(())
}

fn provision_node(
    paths: &Paths,
    spec: &ClusterSpec,
    node: &Node,
    join_server: Option<&Node>,
    keys: &Keys,
) -> Result<()> {
    let etc = paths.node_etc(&node.name);
    write_atomically(
        &etc.join("ca.crt"),
        keys.cluster_ca.certificate().as_bytes(),
        PUBLIC_FILE_MODE,
    )?;
    write_atomically(&etc.join("hosts"), render_hosts(spec).as_bytes(), PUBLIC_FILE_MODE)?;
    let resolv_conf = spec.settings.with_dns_search(egress::resolv_conf(spec));
    write_atomically(&etc.join("resolv.conf"), resolv_conf.as_bytes(), PUBLIC_FILE_MODE)?;
    let kubelet_config = paths.kubelet_config(&node.name);
    let manifests = etc.join("manifests");
    fs::create_dir_all(&manifests).with_context(|| format!("create {}", manifests.display()))?;
    if !kubelet_config.exists() {
        let settings = kubelet::render(&spec.extras(&node.name).kubelet, &manifests)?;
        write_atomically(&kubelet_config, settings.as_bytes(), PUBLIC_FILE_MODE)?;
    }
    if node.role == crate::spec::Role::Agent {
        kontiki_cluster::ca_rotation::repair_agent_trust(
            &join::state_directory(paths, node),
            keys.cluster_ca.certificate(),
        )?;
    }
    let identity = match spec.bootstrap_mode {
        BootstrapMode::Explicit => explicit::provision(paths, spec, node, keys)?,
        BootstrapMode::Join => joined::provision(paths, spec, node, join_server, keys)?,
    };
    write_yaml(&etc.join("agent.yaml"), &settings::agent(paths, spec, node, identity.agent))?;
    let Some(server) = identity.server else { return Ok(()) };
    create_audit_directory(paths, spec, node)?;
    if spec.bootstrap_mode == BootstrapMode::Explicit {
        write_atomically(
            &encryption::server_config_path(paths, spec, node),
            keys.encryption.as_bytes(),
            SECRET_FILE_MODE,
        )?;
    }
    write_yaml(&etc.join("server.yaml"), &settings::server(paths, spec, node, server))
}

/// Creates the directory of an audit log below the node's `/var/log`, which the API server does not
/// create.
fn create_audit_directory(paths: &Paths, spec: &ClusterSpec, node: &Node) -> Result<()> {
    let log = spec.settings.server_flags.get("audit-log-path").map(Path::new);
    let Some(relative) = log.and_then(|log| log.parent()?.strip_prefix("/var/log").ok()) else {
        return Ok(());
    };
    let directory = paths.pod_logs(&node.name).join(relative);
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))
}

fn render_hosts(spec: &ClusterSpec) -> String {
    let lines = spec.nodes().into_iter().map(|node| format!("{} {}\n", node.address, node.name));
    format!("127.0.0.1 localhost\n{}{}", lines.collect::<String>(), egress::hosts_entries(spec))
}

fn write_spec(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    write_atomically(
        &paths.spec(),
        serde_json::to_string_pretty(&serde_json::to_value(spec)?)?.as_bytes(),
        PUBLIC_FILE_MODE,
    )
}

fn write_yaml(path: &Path, value: &Value) -> Result<()> {
    write_atomically(path, serde_norway::to_string(value)?.as_bytes(), PUBLIC_FILE_MODE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::lock;

    #[test]
    fn missing_cluster_error_names_the_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let error = read_spec(&Paths::in_state_root(directory.path(), "mine").unwrap())
            .unwrap_err()
            .to_string();
        assert!(error.contains("there is no cluster mine"), "{error}");
    }

    #[test]
    fn concurrent_provisioning_yields_the_same_keys() {
        let spec = ClusterSpec::new("c", 1, 0, 1);
        for _ in 0..5 {
            let directory = tempfile::tempdir().unwrap();
            let paths = Paths::in_state_root(directory.path(), "c").unwrap();
            let start = || provision(&paths, &spec, None, &lock::acquire(&paths).unwrap()).unwrap();
            let (first, second) = std::thread::scope(|scope| {
                let second = scope.spawn(start);
                (start(), second.join().unwrap())
            });
            assert_eq!((first.0.key, first.1), (second.0.key, second.1));
        }
    }
}
