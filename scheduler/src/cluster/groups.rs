//! The PodGroups and their pods.

use crate::model::pod::PodPhase;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use super::Cluster;
use crate::model::{Pod, pod_group::PodGroup};

/// Namespace and name of a PodGroup.
pub type GroupKey = (String, String);

/// The PodGroup that a pod names, which need not exist.
pub fn pod_group_key(pod: &Pod) -> Option<GroupKey> {
    pod.spec.group.as_ref().map(|name| (pod.metadata.namespace.clone(), name.clone()))
}

#[derive(Default)]
pub struct Groups {
    objects: HashMap<GroupKey, Arc<PodGroup>>,
    /// The latest version of each group's pods, by UID.
    members: HashMap<GroupKey, BTreeMap<String, Arc<Pod>>>,
    /// The groups whose object or pods have changed since this set was drained.
    pub(crate) changed: BTreeSet<GroupKey>,
    /// Whether capacity may have become free since this flag was reset.
    pub(crate) may_fit: bool,
}

impl Groups {
    pub fn get(&self, key: &GroupKey) -> Option<&Arc<PodGroup>> {
        self.objects.get(key)
    }

    /// Adds or updates a PodGroup, or removes it if `group` is `None`. Ignores a version that is
    /// older than the known one.
    pub fn set(&mut self, key: GroupKey, group: Option<Arc<PodGroup>>) {
        let cached = self.get(&key).map_or(0, |cached| cached.metadata.resource_version);
        match group {
            Some(group) if group.metadata.resource_version < cached => return,
            Some(group) => self.objects.insert(key.clone(), group),
            None => self.objects.remove(&key),
        };
        self.changed.insert(key);
    }

    /// Applies a change of any pod.
    pub fn set_pod(&mut self, old: Option<&Arc<Pod>>, new: Option<&Arc<Pod>>) {
        for (pod, exists) in [(old, false), (new, true)] {
            let Some((pod, key)) = pod.and_then(|pod| Some((pod, pod_group_key(pod)?))) else {
                continue;
            };
            let members = self.members.entry(key.clone()).or_default();
            if exists {
                members.insert(pod.metadata.uid.clone(), Arc::clone(pod));
            } else {
                members.remove(&pod.metadata.uid);
            }
            if members.is_empty() {
                self.members.remove(&key);
            }
            self.changed.insert(key);
        }
    }

    /// Whether a pod belongs to a group and has not been observed on a node.
    pub(crate) fn is_unbound(&self, pod: &Pod) -> bool {
        let latest =
            pod_group_key(pod).and_then(|key| self.members.get(&key)?.get(&pod.metadata.uid));
        latest.is_some_and(|pod| pod.spec.node_name.is_empty())
    }
}

/// A group's pods, excluding the terminating and the terminated.
pub struct Members {
    /// Bound or assumed pods.
    pub placed: Vec<Arc<Pod>>,
    /// The other pods without scheduling gates, by descending priority and size.
    pub pending: Vec<Arc<Pod>>,
    /// How many more pods must be placed together; `usize::MAX` if the PodGroup does not exist.
    pub needed: usize,
}

impl Members {
    /// A gang has the lowest priority of its pending pods.
    pub fn priority(&self) -> i64 {
        self.pending.last().map_or(i64::MAX, |pod| pod.spec.priority)
    }

    /// Whether the gang occupies nodes although it is below its minimum.
    pub fn is_partial(&self) -> bool {
        self.needed > 0 && !self.placed.is_empty()
    }
}

impl Cluster {
    pub fn members(&self, key: &GroupKey) -> Members {
        let pods = || self.groups.members.get(key).into_iter().flat_map(BTreeMap::values);
        let live = || {
            pods().filter(|pod| {
                !pod.is_terminal() && pod.metadata.deletion_timestamp.is_none() && !pod.spec.gated
            })
        };
        let (placed, mut pending): (Vec<_>, Vec<_>) =
            live().cloned().partition(|pod| self.node_name_of(&pod.metadata.uid).is_some());
        pending.sort_by_key(|pod| {
            Reverse((pod.spec.priority, pod.spec.requests.milli_cpu, pod.spec.requests.memory))
        });
        // Succeeded pods count, or a Job's last pods could never start. Those of an earlier Job in
        // the same group do not.
        let controller = |pod: &Arc<Pod>| pod.metadata.controller().map(|owner| owner.uid.clone());
        let active: HashSet<_> = live().map(controller).collect();
        let is_counted = |pod: &&Arc<Pod>| {
            pod.status.phase == PodPhase::Succeeded && active.contains(&controller(pod))
        };
        let count = placed.len() + pods().filter(is_counted).count();
        Members {
            placed,
            pending,
            needed: self
                .groups
                .get(key)
                .map_or(usize::MAX, |group| group.min_count.saturating_sub(count)),
        }
    }
}
