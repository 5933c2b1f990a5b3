//! Generates nftables rules from policies, pods and namespaces. Pure.
//!
//! Traffic of a selected pod goes to a chain that accepts the traffic allowed by any of the pod's
//! policies and drops the rest. Pods with the same policies share the chain. The peer addresses of
//! a rule are stored in a set, and only the set changes when peers are added or removed. A pod
//! change evaluates only that pod and the selectors that match it. Invariant: the number of
//! nftables rules is linear in a policy's peers and ports, and no rule exceeds the kernel's size
//! limit. This matters because one rejected rule fails the whole table, which holds the policies of
//! all namespaces. <https://kubernetes.io/docs/concepts/services-networking/network-policies/>

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::Ipv4Addr,
};

use kontiki_api::cidr::Cidr;

use super::{
    cache::Cache,
    model::{IpBlock, Peer, Pod, Policy, Port, PortName, Rule},
    sets::{Members, Sets},
};
use crate::{
    base::{address_type, family_keyword},
    endpoints::Family,
    index::Key,
    ranges::outermost,
    ruleset::{Fragment, digest},
};

/// A static chain that always contains a rule.
pub const NEVER_EMPTY: &str = "egress";

/// Returns the static maps and hooks of a family's table. Replies and hairpin traffic through a
/// Service are allowed. Traffic from the node, such as probes, and neighbor discovery bypass the
/// forward hooks. Pod-to-node traffic is filtered only if it goes to `dns`: in other clusters the
/// DNS server is a pod, so egress policies must apply to it.
#[must_use]
pub fn base(family: Family, dns: Ipv4Addr) -> String {
    let ip = family_keyword(family);
    let address = address_type(family);
    let asking = if family == Family::V4 {
        format!("ip daddr {dns} ip saddr vmap @leaving")
    } else {
        String::new()
    };
    format!(
        "\
    map leaving {{ type {address} : verdict; }}
    map arriving {{ type {address} : verdict; }}
    set selves {{ type {address} . {address}; }}
    chain egress {{
      type filter hook forward priority 10; policy accept;
      ct state established,related accept
      {ip} saddr . {ip} daddr @selves accept
      {ip} saddr vmap @leaving
    }}
    chain ingress {{
      type filter hook forward priority 20; policy accept;
      ct state established,related accept
      {ip} saddr . {ip} daddr @selves accept
      {ip} daddr vmap @arriving
    }}
    chain names {{
      type filter hook input priority 10; policy accept;
      ct state established,related accept
      {asking}
    }}
"
    )
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    /// Returns the `policyTypes` value, the verdict map, the chain name prefix and the peer's
    /// address field.
    fn words(self) -> [&'static str; 4] {
        match self {
            Self::Ingress => ["Ingress", "arriving", "in", "saddr"],
            Self::Egress => ["Egress", "leaving", "out", "daddr"],
        }
    }

    fn rules(self, policy: &Policy) -> &[Rule] {
        match self {
            Self::Ingress => &policy.spec.ingress,
            Self::Egress => &policy.spec.egress,
        }
    }
}

/// Incrementally generates the rules of one IP family's table.
pub struct Rules {
    family: Family,
    sets: Sets,
    /// For each local pod, the sets that its rules reference, by name.
    uses: HashMap<Key, BTreeMap<String, Members>>,
}

impl Rules {
    #[must_use]
    pub fn new(family: Family) -> Self {
        Self { family, sets: Sets::default(), uses: HashMap::new() }
    }

    /// Returns the new fragments for the changed pods and everything that depends on them. An empty
    /// fragment means removal. After a policy or namespace change, the caller must start over with
    /// a new `Rules`.
    pub fn change(&mut self, state: &Cache, pods: &BTreeSet<Key>) -> BTreeMap<Key, Fragment> {
        let mut changes = BTreeMap::new();
        let mut parts = pods.clone();
        for key in pods {
            let mut writer = Writer { cache: state, family: self.family, sets: BTreeMap::new() };
            changes.insert(key.clone(), writer.pod(key));
            let before = self.uses.remove(key).unwrap_or_default();
            for (name, members) in
                writer.sets.iter().filter(|(name, _)| !before.contains_key(*name))
            {
                if self.sets.acquire(name, members) {
                    changes.insert(of_set(name), members.definition(self.family));
                    parts.extend(members.pods(state, self.family));
                }
            }
            for (name, members) in
                before.iter().filter(|(name, _)| !writer.sets.contains_key(*name))
            {
                if self.sets.release(name, members) {
                    changes.insert(of_set(name), Fragment::default());
                    parts.extend(members.pods(state, self.family));
                }
            }
            if !writer.sets.is_empty() {
                self.uses.insert(key.clone(), writer.sets);
            }
        }
        for key in parts {
            let part = self.sets.part(state, &key, self.family);
            // The `@` prefix cannot collide with a pod name.
            changes.insert((key.0, format!("@{}", key.1)), part);
        }
        changes
    }
}

/// Returns the fragment key of a set. The empty namespace cannot collide with a real one.
fn of_set(name: &str) -> Key {
    (String::new(), name.to_owned())
}

struct Writer<'a> {
    cache: &'a Cache,
    family: Family,
    /// The sets that the generated rules reference, by name.
    sets: BTreeMap<String, Members>,
}

impl Writer<'_> {
    /// Returns a pod's chains and map elements. Empty if the pod is on another node or no policy
    /// selects it.
    fn pod(&mut self, key: &Key) -> Fragment {
        let mut fragment = Fragment::default();
        let known =
            self.cache.own(key).rev().find_map(|pod| Some((pod, pod.address(self.family)?)));
        let Some((pod, address)) = known else { return fragment };
        for direction in [Direction::Ingress, Direction::Egress] {
            let [_, map, prefix, _] = direction.words();
            if let Some(rules) = self.chain(pod, direction, &mut fragment) {
                let chain = format!("{prefix}-{}", digest(&rules.join("\n")));
                fragment.element(map, address.to_string(), Some(format!("goto {chain}")));
                fragment.chains.insert(chain, rules);
            }
        }
        if !fragment.is_empty() {
            fragment.element("selves", format!("{address} . {address}"), None);
        }
        fragment
    }

    /// Returns the combined rules of all policies that select a pod, or `None` if the pod is not
    /// isolated in this direction. Chains that the rules jump to are added to `fragment`.
    fn chain(
        &mut self,
        pod: &Pod,
        direction: Direction,
        fragment: &mut Fragment,
    ) -> Option<Vec<String>> {
        let [kind, ..] = direction.words();
        let is_about = |policy: &&Policy| {
            policy.spec.policy_types.iter().any(|known| known == kind)
                && policy.spec.pod_selector.matches(&pod.metadata.labels)
        };
        let place = self.cache.of(&pod.metadata.namespace);
        let policies: Vec<&Policy> = place
            .iter()
            .flat_map(|place| &place.policies)
            .map(AsRef::as_ref)
            .filter(is_about)
            .collect();
        if policies.is_empty() {
            return None;
        }
        let mut rules = Vec::new();
        for policy in policies {
            for rule in direction.rules(policy) {
                let peers = self.peers(&policy.metadata.namespace, rule, direction);
                let mut ports: Vec<String> =
                    self.ports(rule).into_iter().map(|port| format!("{port}accept")).collect();
                if peers.len() > 1 && ports.len() > 1 {
                    let chain = format!("ports-{}", digest(&ports.join("\n")));
                    let jump = format!("jump {chain}");
                    fragment.chains.insert(chain, std::mem::replace(&mut ports, vec![jump]));
                }
                rules.extend(
                    peers
                        .iter()
                        .flat_map(|peer| ports.iter().map(move |port| format!("{peer}{port}"))),
                );
            }
        }
        rules.push("drop".to_owned());
        Some(rules)
    }

    /// Returns alternative match expressions for a rule's peers. An empty expression matches
    /// everything.
    fn peers(&mut self, namespace: &str, rule: &Rule, direction: Direction) -> Vec<String> {
        if rule.peers.is_empty() {
            return vec![String::new()];
        }
        let [.., side] = direction.words();
        let condition = |peer: &Peer| match &peer.ip_block {
            Some(block) => network(block, side, self.family),
            None => Some(format!(
                "{} {side} @{} ",
                family_keyword(self.family),
                self.pods(namespace, peer)
            )),
        };
        rule.peers.iter().filter_map(condition).collect()
    }

    /// Returns alternative match expressions for a rule's ports.
    fn ports(&mut self, rule: &Rule) -> Vec<String> {
        if rule.ports.is_empty() {
            return vec![String::new()];
        }
        rule.ports.iter().map(|port| self.port(port)).collect()
    }

    fn port(&mut self, port: &Port) -> String {
        let protocol = port.protocol.to_lowercase();
        match (&port.port, port.end_port) {
            (None, _) => format!("meta l4proto {protocol} "),
            // Older versions of `nft` reject a single-port range.
            (Some(PortName::Number(first)), Some(last)) if *first < last => {
                format!("meta l4proto {protocol} th dport {first}-{last} ")
            }
            (Some(PortName::Number(number)), _) => {
                format!("meta l4proto {protocol} th dport {number} ")
            }
            (Some(PortName::Name(name)), _) => {
                let ip = family_keyword(self.family);
                let ports = Members::Ports { protocol: port.protocol.clone(), port: name.clone() };
                format!("{ip} daddr . meta l4proto . th dport @{} ", self.set(ports))
            }
        }
    }

    /// Returns the name of the set of pods that a peer selects.
    fn pods(&mut self, own: &str, peer: &Peer) -> String {
        let pods = peer.pod_selector.as_deref().cloned().unwrap_or_default();
        self.set(match peer.namespace_selector.as_deref() {
            Some(namespaces) => Members::Across { namespaces: namespaces.clone(), pods },
            None => Members::InNamespace { namespace: own.to_owned(), pods },
        })
    }

    fn set(&mut self, members: Members) -> String {
        let name = members.name();
        self.sets.insert(name.clone(), members);
        name
    }
}

/// Returns the match expression for an IP block, or `None` if it is of the other family. CIDRs are
/// normalized, because `nft` accepts fewer notations than stored objects may use. The exceptions
/// form one anonymous set.
fn network(block: &IpBlock, side: &str, family: Family) -> Option<String> {
    let ip = family_keyword(family);
    let range =
        |text: &String| Cidr::parse(text).filter(|range| range.is_v6() == (family == Family::V6));
    let whole = range(&block.cidr)?;
    let parts = outermost(block.except.iter().filter_map(range).collect());
    let parts: Vec<String> = parts.iter().map(ToString::to_string).collect();
    let except = if parts.is_empty() {
        String::new()
    } else {
        format!("{ip} {side} != {{ {} }} ", parts.join(", "))
    };
    Some(format!("{ip} {side} {whole} {except}"))
}
