//! Decides which pods a node needs: its own, and the peers of the NetworkPolicies that select them.
//! Pure.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use kontiki_api::{
    object::{items, text},
    registry::Resource,
    selector::{FieldSelector, FieldTerm, LabelSelector},
};
use serde_json::Value;

use crate::{
    cache::{CachedObject, Change, PolicyPod, Snapshot, WatchScope},
    storage::keys,
};

const NODE_NAME: &str = "spec.nodeName";
/// A selection that spans more namespaces is looked up and watched cluster-wide.
const INDEXED_NAMESPACES_MAX: usize = 16;

/// Snapshots of the kinds that a scope derives from.
pub struct Objects {
    pub pod_resource: &'static Resource,
    pub policy_resource: &'static Resource,
    pub pods: Snapshot,
    pub policies: Snapshot,
    pub namespaces: Snapshot,
}

/// The pods that one peer or named port of a rule refers to.
#[derive(Debug, Default, PartialEq)]
struct Selection {
    /// `None` for all namespaces.
    namespaces: Option<BTreeSet<String>>,
    pods: LabelSelector,
    /// Protocol and name of a port that the pods must have.
    port: Option<(String, String)>,
}

impl Selection {
    fn matches(&self, pod: &CachedObject) -> bool {
        self.namespaces.as_ref().is_none_or(|namespaces| namespaces.contains(pod.namespace()))
            && self.pods.matches(&pod.header.labels)
            && pod.policy_pod().is_some_and(|pod| {
                pod.has_address
                    && !pod.is_exempt
                    && self.port.as_ref().is_none_or(|port| pod.ports.contains(port))
            })
    }

    /// The namespaces to search. An empty name stands for all.
    fn searched_namespaces(&self) -> Vec<&str> {
        match &self.namespaces {
            Some(namespaces) if namespaces.len() <= INDEXED_NAMESPACES_MAX => {
                namespaces.iter().map(String::as_str).collect()
            }
            _ => vec![""],
        }
    }
}

/// The criteria for the pods that one node receives.
#[derive(Debug, Default, PartialEq)]
pub struct Scope {
    node: String,
    /// The namespaces whose policies can select a pod of the node.
    pub local_namespaces: BTreeSet<String>,
    /// By the text form of their selectors, which removes duplicates.
    selections: BTreeMap<String, Selection>,
    /// The selectors from which the namespaces of `selections` were resolved.
    pub namespace_selectors: Vec<LabelSelector>,
}

impl Scope {
    /// A pod counts from the time that it is bound, so that its peers are sent while its sandbox is
    /// being created.
    pub fn for_node(node: &str, objects: &Objects) -> Self {
        let mut scope = Self { node: node.to_owned(), ..Self::default() };
        let mut local_pods = scope.local_pods(objects);
        local_pods.retain(|pod| pod.policy_pod().is_some_and(|pod| !pod.is_exempt));
        let local_namespaces: BTreeSet<String> =
            local_pods.iter().map(|pod| pod.namespace().to_owned()).collect();
        for namespace in &local_namespaces {
            for policy in
                objects.policies.with_prefix(&keys::collection(objects.policy_resource, namespace))
            {
                let policy = policy.encoded.value_without_owners();
                let selector = LabelSelector::from_value(&policy["spec"]["podSelector"]);
                if local_pods.iter().any(|pod| {
                    pod.namespace() == namespace.as_str() && selector.matches(&pod.header.labels)
                }) {
                    scope.add_policy(namespace, &policy["spec"], &objects.namespaces);
                }
            }
        }
        Self { local_namespaces, ..scope }
    }

    fn add_policy(&mut self, namespace: &str, spec: &Value, namespaces: &Snapshot) {
        for (policy_type, rules, peers) in
            [("Ingress", "/ingress", "/from"), ("Egress", "/egress", "/to")]
        {
            if !items(spec, "/policyTypes").any(|listed| listed.as_str() == Some(policy_type)) {
                continue;
            }
            for rule in items(spec, rules) {
                let (selectors, blocks): (Vec<&Value>, Vec<&Value>) =
                    items(rule, peers).partition(|peer| peer["ipBlock"].is_null());
                // A named port is resolved at the destination, which without a selector can be any
                // pod.
                if policy_type == "Egress" && (selectors.is_empty() || !blocks.is_empty()) {
                    self.add_named_ports(rule);
                }
                for peer in selectors {
                    self.add_peer(namespace, peer, namespaces);
                }
            }
        }
    }

    fn add_named_ports(&mut self, rule: &Value) {
        for port in items(rule, "/ports") {
            let Some(name) = port["port"].as_str() else { continue };
            let protocol = text(port, "/protocol");
            let selection = Selection {
                port: Some((protocol.to_owned(), name.to_owned())),
                ..Selection::default()
            };
            self.selections.insert(format!("port {protocol} {name}"), selection);
        }
    }

    fn add_peer(&mut self, namespace: &str, peer: &Value, all_namespaces: &Snapshot) {
        let pods = LabelSelector::from_value(&peer["podSelector"]);
        let selector = peer
            .get("namespaceSelector")
            .filter(|selector| !selector.is_null())
            .map(LabelSelector::from_value);
        let key = match &selector {
            Some(selector) => format!("where {selector}: {pods}"),
            None => format!("in {namespace}: {pods}"),
        };
        self.selections.entry(key).or_insert_with(|| {
            let namespaces = match selector {
                None => Some(BTreeSet::from([namespace.to_owned()])),
                Some(selector) if selector.is_empty() => None,
                Some(selector) => {
                    let selected = all_namespaces
                        .values()
                        .filter(|namespace| selector.matches(&namespace.header.labels));
                    let names: BTreeSet<String> =
                        selected.map(|namespace| namespace.name().to_owned()).collect();
                    self.namespace_selectors.push(selector);
                    Some(names)
                }
            };
            Selection { namespaces, pods, port: None }
        });
    }

    fn local_watch_scope(&self, resource: &Resource) -> WatchScope {
        let terms =
            vec![FieldTerm { path: NODE_NAME.to_owned(), equal: true, value: self.node.clone() }];
        WatchScope::for_request(resource, "", &LabelSelector::default(), &FieldSelector { terms })
    }

    fn local_pods(&self, objects: &Objects) -> Vec<Arc<CachedObject>> {
        let resource = objects.pod_resource;
        let any = LabelSelector::default();
        let candidates = objects.pods.candidates(
            &self.local_watch_scope(resource),
            &any,
            &resource.prefix,
            &resource.prefix,
        );
        candidates.filter(|pod| self.is_local(resource, pod)).cloned().collect()
    }

    fn is_local(&self, resource: &Resource, pod: &CachedObject) -> bool {
        pod.field(resource, NODE_NAME) == Some(self.node.as_str())
    }

    /// The projection of the pod with this store key, if the pod exists and is in scope.
    pub fn get(&self, objects: &Objects, key: &str) -> Option<Arc<PolicyPod>> {
        let pod = objects.pods.get(key)?;
        let is_needed = self.is_local(objects.pod_resource, pod)
            || self.selections.values().any(|selection| selection.matches(pod));
        if is_needed { pod.policy_pod().cloned() } else { None }
    }

    /// The store keys of the pods in scope.
    pub fn keys(&self, objects: &Objects) -> BTreeSet<Arc<str>> {
        let mut pod_keys: BTreeSet<Arc<str>> =
            self.local_pods(objects).iter().map(|pod| Arc::clone(&pod.key)).collect();
        for selection in self.selections.values() {
            for namespace in selection.searched_namespaces() {
                let pods = objects.pods.matching_labels(
                    &keys::collection(objects.pod_resource, namespace),
                    &selection.pods,
                );
                pod_keys.extend(
                    pods.filter(|pod| selection.matches(pod)).map(|pod| Arc::clone(&pod.key)),
                );
            }
        }
        pod_keys
    }

    /// The subscriptions that together receive every event of the pods in scope.
    pub fn pod_watch_scopes(&self, resource: &Resource) -> HashSet<WatchScope> {
        let mut watch_scopes = HashSet::from([self.local_watch_scope(resource)]);
        for selection in self.selections.values() {
            for namespace in selection.searched_namespaces() {
                watch_scopes.insert(WatchScope::for_request(
                    resource,
                    namespace,
                    &selection.pods,
                    &FieldSelector::default(),
                ));
            }
        }
        watch_scopes
    }

    /// Whether a change of a pod can change the scope itself.
    pub fn depends_on_pod(&self, resource: &Resource, change: &Change) -> bool {
        let (new, old) = change.states();
        let [new, old] = [new, old].map(|pod| {
            let pod = pod.filter(|pod| self.is_local(resource, pod))?;
            (!pod.policy_pod()?.is_exempt).then_some(&pod.header.labels)
        });
        new != old
    }

    /// Whether a change of a namespace can change the scope.
    pub fn depends_on_namespace(&self, change: &Change) -> bool {
        let (new, old) = change.states();
        self.namespace_selectors.iter().any(|selector| {
            let [new, old] = [new, old].map(|state| {
                state.is_some_and(|namespace| selector.matches(&namespace.header.labels))
            });
            new != old
        })
    }
}
