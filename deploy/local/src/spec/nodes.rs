//! The nodes of a local cluster: their names and addresses, and how adding or removing one changes
//! the spec.

use std::{net::Ipv4Addr, path::Path};

use anyhow::{Context, Result, ensure};

use super::{
    AGENTS_MAX, BootstrapMode, ClusterSpec, LINK_PREFIX, Node, NodeExtras, Role, SERVERS_MAX,
    STORE_PEER_PORT, node_name,
};

impl ClusterSpec {
    fn node_with_ordinal(&self, role: Role, ordinal: u8) -> Node {
        let [a, b, c] = self.loopback.map_or(LINK_PREFIX, |loopback| loopback.prefix);
        let octet_base = if role == Role::Server { 10 } else { 100 };
        let api_port = self.loopback.map(|loopback| loopback.ports.api);
        Node {
            name: node_name(role, ordinal),
            role,
            address: Ipv4Addr::new(a, b, c, octet_base + ordinal),
            api_port,
        }
    }

    /// The nodes that the cluster was created with.
    #[must_use]
    pub fn initial_nodes(&self) -> Vec<Node> {
        let servers =
            (1..=self.servers).map(|ordinal| self.node_with_ordinal(Role::Server, ordinal));
        servers
            .chain((1..=self.agents).map(|ordinal| self.node_with_ordinal(Role::Agent, ordinal)))
            .collect()
    }

    /// All nodes, servers first.
    #[must_use]
    pub fn nodes(&self) -> Vec<Node> {
        self.members.clone().unwrap_or_else(|| self.initial_nodes())
    }

    /// The number of nodes with this role.
    #[must_use]
    pub fn count(&self, role: Role) -> usize {
        self.nodes().iter().filter(|node| node.role == role).count()
    }

    /// A node's per-node settings. A node added later inherits the kubelet settings and read-only
    /// mounts of the first node of its role, or of the first server if there were no initial
    /// agents. An added server also inherits the mounts that server flags refer to. Other writable
    /// mounts are not inherited, because they may hold the first node's data.
    #[must_use]
    pub fn extras(&self, name: &str) -> NodeExtras {
        let configured = |name: &str| self.extras.get(name).cloned().unwrap_or_default();
        let Some(added) = self.node(name).filter(|node| !self.initial_nodes().contains(node))
        else {
            return configured(name);
        };
        let role = if self.agents == 0 { Role::Server } else { added.role };
        let NodeExtras { mut mounts, schedulable, kubelet, .. } = configured(&node_name(role, 1));
        let flags = self.settings.server_flags.values().filter(|_| added.role == Role::Server);
        mounts.retain(|mount| {
            mount.read_only || flags.clone().any(|value| Path::new(value).starts_with(&mount.to))
        });
        NodeExtras { mounts, schedulable, kubelet, ..NodeExtras::default() }
    }

    #[must_use]
    pub fn server_nodes(&self) -> Vec<Node> {
        self.nodes().into_iter().filter(|node| node.role == Role::Server).collect()
    }

    #[must_use]
    pub fn node(&self, name: &str) -> Option<Node> {
        self.nodes().into_iter().find(|node| node.name == name)
    }

    /// `name=https://address:2380` of every member, in the format of etcd's `--initial-cluster`.
    #[must_use]
    pub fn initial_cluster(&self) -> String {
        let member =
            |node: Node| format!("{}=https://{}:{STORE_PEER_PORT}", node.name, node.address);
        self.server_nodes().into_iter().map(member).collect::<Vec<_>>().join(",")
    }

    /// URLs of all API servers.
    #[must_use]
    pub fn api_servers(&self) -> Vec<String> {
        self.server_nodes().iter().map(Node::api_server).collect()
    }

    /// Looks up a node by name; the error lists the existing nodes.
    pub fn find_node(&self, name: &str) -> Result<Node> {
        self.node(name).with_context(|| {
            let names: Vec<_> = self.nodes().into_iter().map(|node| node.name).collect();
            format!("cluster {} has no node {name}; it has {}", self.name, names.join(", "))
        })
    }

    /// Adds a node with the lowest free number of its role. Returns the new spec and the node.
    pub fn with_node(&self, role: Role) -> Result<(Self, Node)> {
        self.check_membership_mutable()?;
        let mut nodes = self.nodes();
        let limit = if role == Role::Server { SERVERS_MAX } else { AGENTS_MAX };
        let node = (1..=limit)
            .map(|ordinal| self.node_with_ordinal(role, ordinal))
            .find(|node| !nodes.contains(node));
        let node = node.with_context(|| {
            format!("cluster {} has {limit} nodes of this role, which is the limit", self.name)
        })?;
        nodes.push(node.clone());
        nodes.sort_by_key(|node| node.address);
        Ok((Self { members: Some(nodes), ..self.clone() }, node))
    }

    /// The agents that the autoscaler may add next, in order. Skips the numbers of the initial
    /// agents, which have their own settings.
    #[must_use]
    pub fn free_agents(&self) -> Vec<Node> {
        let nodes = self.nodes();
        let ordinals = self.agents.saturating_add(1)..=AGENTS_MAX;
        let free = ordinals
            .map(|ordinal| self.node_with_ordinal(Role::Agent, ordinal))
            .filter(|node| !nodes.contains(node));
        free.take(usize::from(self.max_agents.unwrap_or(0)).saturating_sub(self.count(Role::Agent)))
            .collect()
    }

    /// Adds the named agent from [`Self::free_agents`]. Returns the new spec and the node.
    pub fn with_autoscaled_agent(&self, name: &str) -> Result<(Self, Node)> {
        self.check_membership_mutable()?;
        let node = self.free_agents().into_iter().find(|node| node.name == name);
        let node = node.with_context(|| {
            format!("the name {name} is taken, or the cluster has reached --max-agents")
        })?;
        let mut spec = self.clone();
        let mut nodes = [self.nodes(), vec![node.clone()]].concat();
        nodes.sort_by_key(|node| node.address);
        spec.members = Some(nodes);
        spec.autoscaled.insert(node.name.clone());
        Ok((spec, node))
    }

    pub fn without_node(&self, node: &Node) -> Result<Self> {
        self.check_membership_mutable()?;
        let nodes: Vec<Node> = self.nodes().into_iter().filter(|other| other != node).collect();
        let has_server = nodes.iter().any(|node| node.role == Role::Server);
        ensure!(
            has_server,
            "{} is the only server; `kontiki down --name {}` removes the cluster",
            node.name,
            self.name
        );
        let autoscaled =
            self.autoscaled.iter().filter(|name| **name != node.name).cloned().collect();
        Ok(Self { members: Some(nodes), autoscaled, ..self.clone() })
    }

    fn check_membership_mutable(&self) -> Result<()> {
        ensure!(
            self.bootstrap_mode == BootstrapMode::Join,
            "the nodes of cluster {} are fixed, because version 0.1.0 created it or it was \
             restored into a new directory",
            self.name
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::spec::Mount;

    fn names(spec: &ClusterSpec) -> Vec<String> {
        spec.nodes().into_iter().map(|node| node.name).collect()
    }

    #[test]
    fn a_new_node_takes_the_lowest_free_number() {
        let spec = ClusterSpec::new("c", 1, 2, 1);
        let spec = spec
            .without_node(&spec.find_node("agent-1").unwrap())
            .unwrap()
            .with_node(Role::Server)
            .unwrap()
            .0;
        assert_eq!(names(&spec), ["server-1", "server-2", "agent-2"]);
        let (spec, node) = spec.with_node(Role::Agent).unwrap();
        assert_eq!((node.name.as_str(), node.address), ("agent-1", Ipv4Addr::new(10, 89, 0, 101)));
        assert_eq!(names(&spec), ["server-1", "server-2", "agent-1", "agent-2"]);
    }

    #[test]
    fn added_node_inherits_only_read_only_and_flag_mounts() {
        let mount = |to: &str, read_only| Mount {
            from: "/host".into(),
            to: to.into(),
            read_only,
            propagates_from_host: false,
        };
        let policy = mount("/etc/policy", false);
        let certificates = mount("/certs", true);
        let mounts = vec![policy.clone(), certificates.clone(), mount("/data", false)];
        let mut spec = ClusterSpec::new("c", 1, 0, 1);
        spec.extras.insert("server-1".into(), NodeExtras { mounts, ..NodeExtras::default() });
        spec.settings
            .server_flags
            .insert("audit-policy-file".into(), "/etc/policy/audit.yaml".into());
        assert_eq!(
            spec.with_node(Role::Server).unwrap().0.extras("server-2").mounts,
            [policy, certificates.clone()]
        );
        assert_eq!(spec.with_node(Role::Agent).unwrap().0.extras("agent-1").mounts, [certificates]);
    }

    #[test]
    fn invalid_membership_changes_are_rejected() {
        let error = ClusterSpec::new("c", SERVERS_MAX, 0, 1).with_node(Role::Server).unwrap_err();
        assert!(error.to_string().contains("the limit"), "{error}");
        let single = ClusterSpec::new("c", 1, 1, 1);
        assert!(
            single
                .without_node(&single.nodes()[0])
                .unwrap_err()
                .to_string()
                .contains("the only server")
        );
        let released: ClusterSpec =
            serde_json::from_str(r#"{"name":"c","servers":1,"agents":1,"port":1}"#).unwrap();
        assert!(released.with_node(Role::Agent).unwrap_err().to_string().contains("are fixed"));
    }
}
