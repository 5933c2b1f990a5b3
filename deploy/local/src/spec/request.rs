//! The options given to `kontiki up`, completed from an existing cluster or from the defaults. Does
//! no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use kontiki_routes::pool::Pool;

use super::{API_PORT, ClusterSpec, IpFamily, NodeExtras, Role, Runtime, Settings};

/// The values that were given by flags or a configuration file.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// Number of servers. Defaults to 3 in a new cluster.
    pub servers: Option<u8>,
    /// Number of agents. Defaults to 2 in a new cluster.
    pub agents: Option<u8>,
    /// Maximum number of agents. Setting it enables the cluster autoscaler, which is off by
    /// default.
    pub max_agents: Option<u8>,
    /// Whether nodes can run pods as plain processes. Defaults to false in a new cluster.
    pub process_runtime: Option<bool>,
    /// The `--profile` of the servers and agents. Defaults to `default` in a new cluster.
    pub profile: Option<String>,
    /// Port of the API on the host. Defaults to 6443 in a new cluster.
    pub port: Option<u16>,
    /// See [`ClusterSpec::listen`].
    pub listen: Option<IpAddr>,
    /// Further names and addresses in the API's certificate.
    pub tls_sans: Vec<String>,
    /// Defaults to the embedded runtime in a new cluster.
    pub runtime: Option<Runtime>,
    /// Defaults to IPv4 in a new cluster.
    pub ip_family: Option<IpFamily>,
    /// Defaults to false in a new cluster.
    pub offline: Option<bool>,
    /// Defaults to false in a new cluster.
    pub gang_scheduling: Option<bool>,
    /// Defaults to false in a new cluster.
    pub disable_ingress: Option<bool>,
    /// Defaults to `never` in a new cluster.
    pub failover_after: Option<String>,
    /// Defaults to false in a new cluster.
    pub disable_failure_detection: Option<bool>,
    /// Defaults to true in a new cluster.
    pub reset_connections: Option<bool>,
    /// Defaults to none in a new cluster.
    pub load_balancer_pool: Option<Pool>,
    /// Per-node settings, by node name.
    pub extras: Option<BTreeMap<String, NodeExtras>>,
    /// Cluster-wide settings.
    pub settings: Option<Settings>,
}

impl Request {
    /// The requested spec. It may conflict with `stored`: see [`ClusterSpec::differences`].
    #[must_use]
    pub fn complete(self, name: &str, stored: Option<&ClusterSpec>) -> ClusterSpec {
        let base = stored.cloned().unwrap_or_else(|| ClusterSpec::new(name, 3, 2, API_PORT));
        let mut extras = self.extras.unwrap_or_else(|| base.extras.clone());
        for (node, extras) in &mut extras {
            for (port, stored) in extras.ports.iter_mut().zip(base.extras(node).ports) {
                if port.any_host_port && stored.any_host_port {
                    port.host_port = stored.host_port;
                }
            }
        }
        // After `kontiki node add`, accept either the initial or the current node count as matching
        // the existing cluster.
        let changed_count =
            |count: Option<u8>, role| count.filter(|count| usize::from(*count) != base.count(role));
        let mut settings = self.settings.unwrap_or_else(|| base.settings.clone());
        settings.cert_sans.extend(self.tls_sans);
        ClusterSpec {
            servers: changed_count(self.servers, Role::Server).unwrap_or(base.servers),
            agents: changed_count(self.agents, Role::Agent).unwrap_or(base.agents),
            max_agents: self.max_agents.or(base.max_agents),
            process_runtime: self.process_runtime.or(base.process_runtime),
            profile: self.profile.or(base.profile),
            port: self.port.unwrap_or(base.port),
            runtime: self.runtime.unwrap_or(base.runtime),
            ip_family: self.ip_family.unwrap_or(base.ip_family),
            offline: self.offline.unwrap_or(base.offline),
            gang_scheduling: self.gang_scheduling.or(base.gang_scheduling),
            disable_ingress: self.disable_ingress.or(base.disable_ingress),
            failover_after: self.failover_after.or(base.failover_after),
            disable_failure_detection: self
                .disable_failure_detection
                .or(base.disable_failure_detection),
            reset_connections: self.reset_connections.or(base.reset_connections),
            load_balancer_pool: self.load_balancer_pool.unwrap_or(base.load_balancer_pool),
            listen: self.listen.or(base.listen),
            settings,
            extras,
            ..base
        }
    }
}

impl ClusterSpec {
    /// Describes each immutable setting in which this stored spec differs from `requested`, for
    /// example "--servers 1, not 3".
    #[must_use]
    pub fn differences(&self, requested: &Self) -> Vec<String> {
        let values = self.immutable_values().into_iter().zip(requested.immutable_values());
        let differing = values.filter(|(stored, requested)| stored != requested);
        let mut differences: Vec<_> = differing
            .map(|((name, stored), (_, new))| format!("{name} {stored}, not {new}"))
            .collect();
        if self.runtime != requested.runtime {
            differences.push(format!("--runtime {}, not {}", self.runtime, requested.runtime));
        }
        let stored = &self.settings;
        let new = &requested.settings;
        let lists = [
            ("dnsSearch domains", stored.dns_search != new.dns_search),
            ("certSANs or --tls-san", stored.cert_sans != new.cert_sans),
            ("extraArgs", stored.server_flags != new.server_flags),
        ];
        differences.extend(
            lists.iter().filter(|(_, differs)| *differs).map(|(name, _)| format!("other {name}")),
        );
        for node in self.extras.keys().chain(requested.extras.keys()).collect::<BTreeSet<_>>() {
            let stored = self.extras(node);
            let new = requested.extras(node);
            let node_settings = [
                ("labels", stored.labels != new.labels),
                ("mounts", stored.mounts != new.mounts),
                ("port mappings", stored.ports != new.ports),
                ("taints", (&stored.taints, stored.schedulable) != (&new.taints, new.schedulable)),
                ("kubelet settings", stored.kubelet != new.kubelet),
            ];
            differences.extend(
                node_settings
                    .iter()
                    .filter(|(_, differs)| *differs)
                    .map(|(name, _)| format!("other {name} on {node}")),
            );
        }
        differences
    }

    fn immutable_values(&self) -> [(&'static str, String); 12] {
        let Settings {
            pod_cidr,
            pod_cidr_v6,
            service_cidr,
            service_cidr_v6,
            dns_domain,
            api_address,
            ..
        } = &self.settings;
        let state = |is_disabled: bool| if is_disabled { "off" } else { "on" }.to_owned();
        [
            ("--servers", self.servers.to_string()),
            ("--agents", self.agents.to_string()),
            ("--port", self.port.to_string()),
            (
                "--ip-family",
                if self.ip_family == IpFamily::Dual { "dual" } else { "ipv4" }.to_owned(),
            ),
            ("--load-balancer-pool", self.load_balancer_pool.to_string()),
            ("podSubnet", self.ip_family.join_cidrs(pod_cidr, pod_cidr_v6)),
            ("serviceSubnet", self.ip_family.join_cidrs(service_cidr, service_cidr_v6)),
            ("disableDefaultCNI", self.settings.disable_default_cni.to_string()),
            ("the Service proxy", state(self.settings.disable_service_proxy)),
            ("the cluster DNS", state(self.settings.disable_cluster_dns)),
            ("dnsDomain", dns_domain.clone()),
            ("apiServerAddress", api_address.to_string()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kind_config, spec::NodeRoot};

    /// The `cluster.json` that version 0.1.0 wrote for [`RELEASED_CONFIG`] and `--port 7443`.
    const RELEASED: &str = r#"{"agents": 1, "extras": {"agent-1": {"labels": {"tier": "1.10"},
        "mounts": [{"from": "/srv", "read_only": true, "to": "/data"}],
        "ports": [{"host": 8080, "listen": "0.0.0.0", "node": 80}]}},
        "ip_family": "ipv4", "name": "old", "port": 7443, "servers": 1}"#;
    const RELEASED_CONFIG: &str = "
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
networking: {podSubnet: 10.244.0.0/16, apiServerAddress: 127.0.0.1, kubeProxyMode: ipvs, disableDefaultCNI: 'false'}
nodes:
- image: any
- role: worker
  labels: {tier: 1.10}
  extraMounts: [{hostPath: /srv, containerPath: /data, readOnly: true}]
  extraPortMappings: [{containerPort: 80, hostPort: 8080}]
";

    #[test]
    fn v0_1_0_spec_is_unchanged_without_flags_or_with_its_original_config() {
        let stored: ClusterSpec = serde_json::from_str(RELEASED).unwrap();
        assert_eq!(
            (stored.node_root, stored.cluster_dns().to_string()),
            (NodeRoot::Host, "10.96.0.10".to_owned())
        );
        assert_eq!(Request::default().complete("old", Some(&stored)), stored);
        assert_eq!(
            kind_config::parse(RELEASED_CONFIG).unwrap().request().complete("old", Some(&stored)),
            stored
        );
    }

    #[test]
    fn a_new_cluster_has_the_defaults() {
        assert_eq!(Request::default().complete("new", None), ClusterSpec::new("new", 3, 2, 6443));
    }

    #[test]
    fn differences_lists_each_conflicting_setting() {
        let stored: ClusterSpec = serde_json::from_str(RELEASED).unwrap();
        let request = Request {
            servers: Some(3),
            offline: Some(true),
            extras: Some(BTreeMap::new()),
            ..Request::default()
        };
        assert_eq!(
            stored.differences(&request.complete("old", Some(&stored))),
            [
                "--servers 1, not 3",
                "other labels on agent-1",
                "other mounts on agent-1",
                "other port mappings on agent-1"
            ]
        );
    }
}
