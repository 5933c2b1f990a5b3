//! Reports the machines whose data disk accepts no synced writes.

use std::collections::BTreeMap;

use kontiki_node::agent::conditions::DATA_DISK_FAILED;

use super::{Diagnosis, Object, abbreviate};
use crate::{
    operator::members,
    status::{ProcessState, leases::Leadership},
};

/// The cause that a node reports. `None` also for a node that has stopped reporting, whose
/// condition may be outdated.
fn reported_failure(node: &Object) -> Option<&str> {
    let is_reporting = !node.is_unreachable() && node.condition("Ready", "Unknown").is_none();
    let condition = node.condition(DATA_DISK_FAILED, "True").filter(|_| is_reporting)?;
    Some(&condition.message)
}

impl Diagnosis<'_> {
    /// Must precede the checks of servers and nodes, which would report the disk's symptoms.
    pub(super) fn check_failed_disks(&mut self) {
        let observed = self.observed;
        // A server reports its disk directly too, because it may be unable to update its Node.
        let servers = observed.members.iter().filter_map(|member| {
            Some((member.name.as_str(), member.status.as_ref()?.disk_failure.as_deref()?))
        });
        let nodes = observed
            .nodes()
            .iter()
            .filter_map(|node| Some((node.metadata.name.as_str(), reported_failure(node)?)));
        let mut failures: BTreeMap<&str, &str> = servers.chain(nodes).collect();
        for node in observed.host.iter().flat_map(|host| &host.nodes) {
            if node.process != ProcessState::Running {
                failures.remove(node.name.as_str());
            }
        }
        let voters: Vec<_> = observed.members.iter().filter(|member| !member.is_learner).collect();
        let responding = || voters.iter().filter(|member| member.status.is_some());
        let writable = responding().filter(|member| !failures.contains_key(&*member.name)).count();
        // A leader whose disk hangs stays in office. A Lease that is renewed shows that the store
        // is on another disk than the one that has failed.
        let mut components = observed.objects.iter().flat_map(|objects| &objects.components);
        self.cannot_commit = writable * 2 <= voters.len()
            && writable < responding().count()
            && members::leader(&observed.members).is_some()
            && !components.any(|(_, state)| matches!(state, Leadership::Active { .. }));
        if self.cannot_commit {
            let message = format!(
                "the store cannot commit writes: {writable} of {} servers respond and have a \
                 working disk",
                voters.len()
            );
            self.add("NoQuorum", message, "repair the disks, or start the servers that are down");
        }
        for (name, cause) in failures {
            let is_on_node = |pod: &&Object| pod.spec.node_name == name && !pod.has_terminated();
            let pods = observed.pods().iter().filter(is_on_node);
            let stateful: Vec<String> =
                pods.filter(|pod| pod.is_stateful()).map(Object::key).collect();
            let mut message = format!("the data disk of {name} has failed: {cause}");
            let mut remedy = format!(
                "repair the disk, which the node notices by itself (`dmesg` on {name} shows disk \
                 errors)"
            );
            if !stateful.is_empty() {
                message += &format!(", and stateful pods wait for it ({})", abbreviate(&stateful));
            }
            let is_needed_for_quorum =
                writable * 2 <= voters.len() && voters.iter().any(|member| member.name == name);
            // A drain would not end, and could start a second writer beside a pod that still runs.
            if !is_needed_for_quorum {
                remedy += &format!(
                    "; or turn the machine off, and then `kontiki node out-of-service {name}` \
                     releases its pods"
                );
            }
            self.down.insert(name);
            self.add(DATA_DISK_FAILED, message, remedy).add_objects("nodes", [name]);
        }
    }
}
