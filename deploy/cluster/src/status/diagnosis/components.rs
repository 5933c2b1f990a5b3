//! Checks that a scheduler and the controllers run, and reports the lasting failures of the
//! controllers, the agents and a local cluster's supervisor.

use std::collections::BTreeMap;

use kontiki_controllers::ingress::SERVE_ROUTE;
use kontiki_host::lasting_failures::Failure;
use kontiki_node::agent::conditions;

use super::{Diagnosis, Object, abbreviate};
use crate::{
    protocol,
    status::leases::{Component, Leadership},
};

/// For each Node condition of a disk, the errors that are its symptoms.
const DISK_SYMPTOMS: [(&str, &str); 5] = [
    (conditions::DISK, NO_SPACE),
    ("DiskPressure", NO_SPACE),
    ("DataDiskFailed", NO_SPACE),
    ("DataDiskFailed", "Read-only file system"),
    ("DataDiskFailed", "Input/output error"),
];
const NO_SPACE: &str = "No space left on device";

impl Diagnosis<'_> {
    pub(super) fn check_components(&mut self) {
        let observed = self.observed;
        for failure in &observed.supervisor_failures {
            self.add(
                "Supervisor",
                format!("the supervisor {}", failure.message()),
                &failure.remedy,
            );
        }
        // No Lease is renewed while the store commits nothing.
        let Some(objects) = observed.objects.as_ref().filter(|_| !self.cannot_commit) else {
            return;
        };
        for (component, leadership) in &objects.components {
            match leadership {
                Leadership::Active { holder, failures } => {
                    failures
                        .iter()
                        .for_each(|failure| self.add_failure(*component, holder, failure));
                }
                Leadership::Expired { holder } => self.add_inactive(*component, Some(holder)),
                Leadership::NeverStarted => self.add_inactive(*component, None),
            }
        }
    }

    /// `last_holder` is `None` if there is no Lease.
    fn add_inactive(&mut self, component: Component, last_holder: Option<&str>) {
        let (kind, command, state) = match component {
            Component::Scheduler => {
                ("NoScheduler", "scheduler", "no scheduler is running, so new pods stay Pending")
            }
            Component::Controllers => (
                "NoControllers",
                "controllers",
                "no controllers are running, so pods are neither created nor replaced",
            ),
        };
        let message = match last_holder.filter(|holder| !holder.is_empty()) {
            Some(holder) => format!("{state} (last active on {holder})"),
            None => state.to_owned(),
        };
        let lease = component.lease();
        let built_in = self.observed.members.iter().find(|member| component.is_built_into(member));
        let remedy = match built_in {
            Some(member) => format!(
                "server {} should hold the Lease {lease}; see {}, and restart that server",
                member.name,
                self.log_command(&member.name)
            ),
            None => {
                let start = format!(
                    "run `kontiki {command} --kubeconfig FILE`, or a server without \
                     --disable-{command}"
                );
                match last_holder {
                    Some(_) => format!(
                        "{start}; if that is intended, `kontiki delete lease {lease} -n \
                         kube-system`"
                    ),
                    None => start,
                }
            }
        };
        self.add(kind, message, remedy);
    }

    fn add_failure(&mut self, component: Component, holder: &str, failure: &Failure) {
        if failure.action == SERVE_ROUTE.action {
            return self.add_unserved_route(failure);
        }
        // An object that a server cannot read fails every list of its kind.
        if self.observed.has_server_problem(protocol::CANNOT_DECRYPT)
            || self.observed.has_server_problem(protocol::CANNOT_READ)
        {
            return;
        }
        let (kind, subject) = match component {
            Component::Scheduler => ("SchedulerFailing", "scheduler"),
            Component::Controllers => ("ControllersFailing", "controllers"),
        };
        self.add(kind, format!("the {subject} on {holder} {}", failure.message()), &failure.remedy);
    }

    fn add_unserved_route(&mut self, failure: &Failure) {
        let Failure { subject, error, omitted, remedy, .. } = failure;
        let (kind, key) = subject.split_once(' ').unwrap_or_default();
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let resource = match kind {
            "Ingress" => "ingresses",
            "Gateway" => "gateways",
            "GRPCRoute" => "grpcroutes",
            _ => "httproutes",
        };
        let object = format!("{} {name} -n {namespace}", kind.to_lowercase());
        self.add(
            "RouteNotServed",
            format!("{subject} is not served as written: {error}"),
            format!("{remedy}, with `kontiki edit {object}` or `kontiki delete {object}`"),
        )
        .add_objects(resource, [key]);
        if *omitted > 0 {
            let remedy = "`kontiki events -A` shows their warnings";
            self.add("RouteNotServed", format!("and {omitted} more"), remedy);
        }
    }

    /// Reports each line of the agents' condition once, with all nodes that have it.
    pub(super) fn check_agents(&mut self, nodes: &[&Object]) {
        let mut by_line = BTreeMap::<&str, Vec<&str>>::new();
        for node in nodes {
            let name = node.metadata.name.as_str();
            // A server and its agent both publish the failures of the code that they share.
            let server = self.observed.members.iter().find(|member| member.name == name);
            let server_problems = server.and_then(|server| server.status.as_ref());
            let server_problems = server_problems.map_or(&[][..], |status| &status.problems);
            let condition = node.condition(conditions::AGENT, "True");
            for line in condition.iter().flat_map(|condition| condition.message.lines()) {
                if !self.is_disk_symptom(name, line)
                    && !server_problems.iter().any(|problem| problem == line)
                {
                    by_line.entry(line).or_default().push(name);
                }
            }
        }
        for (line, names) in by_line {
            let fallback = format!("see {}", self.log_command(names[0]));
            let (message, remedy) = line.rsplit_once("; ").unwrap_or((line, &fallback));
            self.add(conditions::AGENT, format!("{}: {message}", abbreviate(&names)), remedy)
                .add_objects("nodes", names);
        }
    }

    /// Whether a machine's error follows from a problem of its disk that is reported by itself.
    pub(super) fn is_disk_symptom(&self, name: &str, error: &str) -> bool {
        let observed = self.observed;
        let node = observed.nodes().iter().find(|node| node.metadata.name == name);
        let has_disk_warning = observed.members.iter().any(|member| {
            member.name == name
                && member.status.as_ref().is_some_and(|status| status.disk_warning.is_some())
        });
        has_disk_warning && error.contains(NO_SPACE)
            || DISK_SYMPTOMS.iter().any(|(kind, symptom)| {
                error.contains(symptom)
                    && node.is_some_and(|node| node.condition(kind, "True").is_some())
            })
    }
}
