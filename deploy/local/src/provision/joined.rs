//! The identity settings of a node that creates or joins its cluster, as a real machine does.

use anyhow::{Result, ensure};
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, write_atomically};
use serde_json::json;

use super::{
    keys::{ENCRYPTION, Keys},
    settings::{self, Identity},
};
use crate::{
    join,
    paths::Paths,
    spec::{ClusterSpec, Node, Role},
};

/// Returns the identity settings of a node that joins through the server `join_server`, or that
/// creates the cluster if `join_server` is `None`.
pub fn provision(
    paths: &Paths,
    spec: &ClusterSpec,
    node: &Node,
    join_server: Option<&Node>,
    keys: &Keys,
) -> Result<Identity> {
    let mut membership = match join_server {
        Some(server) => {
            json!({ "join": server.api_server(), "token-file": paths.token(&node.name) })
        }
        None => json!({ "cluster-init": true }),
    };
    if node.role == Role::Agent {
        return Ok(Identity { agent: membership, server: None });
    }
    if join_server.is_none() && !join::has_joined(paths, node) {
        // A server writes its admin kubeconfig, which is outside its data, only after it has become
        // a member.
        ensure!(
            !paths.admin_kubeconfig(&node.name).exists(),
            "no server of cluster {0} has its data; put {1} back, or use `kontiki backup restore \
             --local {0}`. To create a new, empty cluster instead, first run `kontiki down --name \
             {0}`",
            spec.name,
            join::state_directory(paths, node).display()
        );
        seed_keys(paths, node, keys)?;
        // The nodes share a bridge, so a tunnel would only add overhead.
        membership["pod-network"] = "direct".into();
    }
    if !spec.load_balancer_pool.is_empty() {
        membership["load-balancer-pool"] = spec.load_balancer_pool.to_string().into();
    }
    let server = json!({
        "data-dir": paths.node(&node.name),
        "store-dir": paths.store(&node.name),
        "write-kubeconfig": paths.admin_kubeconfig(&node.name),
        "tls-san": settings::extra_sans(spec).join(","),
        // The agent is a separate process, so that faults can target the server or the agent alone.
        "disable-agent": true,
        // Without a pool, the supervisor gives LoadBalancer Services addresses on the host.
        "disable-load-balancer": spec.load_balancer_pool.is_empty(),
        // Disable automatic backups: they outlive `kontiki down`, and a disposable cluster should
        // not leave files that the user did not request.
        "backup-interval": "off",
    });
    let certificate = join::kubelet_certificate(paths, node);
    let mut agent = settings::explicit_agent(paths, spec, node, &certificate, &certificate);
    // The server's own file, which a CA rotation updates.
    agent["ca-file"] = json!(join::state_directory(paths, node).join("pki/ca.crt"));
    Ok(Identity { agent, server: Some(settings::merge(server, membership)) })
}

/// Gives the first server the keys of the cluster's `pki` directory, which it uses instead of
/// creating its own.
fn seed_keys(paths: &Paths, server: &Node, keys: &Keys) -> Result<()> {
    let pki = join::state_directory(paths, server).join("pki");
    write_atomically(
        &pki.join("service-account.key"),
        keys.service_account.private.as_bytes(),
        SECRET_FILE_MODE,
    )?;
    write_atomically(&pki.join(ENCRYPTION), keys.encryption.as_bytes(), SECRET_FILE_MODE)?;
    // The cluster CA also serves as the node CA, so that a metrics scraper can verify kubelet
    // certificates with its ServiceAccount's `ca.crt`.
    for (name, ca) in [
        ("store-ca", &keys.store_ca),
        ("front-proxy-ca", &keys.front_proxy_ca),
        ("node-ca", &keys.cluster_ca),
        ("ca", &keys.cluster_ca),
    ] {
        write_atomically(
            &pki.join(format!("{name}.crt")),
            ca.certificate().as_bytes(),
            PUBLIC_FILE_MODE,
        )?;
        write_atomically(&pki.join(format!("{name}.key")), ca.key().as_bytes(), SECRET_FILE_MODE)?;
    }
    Ok(())
}
