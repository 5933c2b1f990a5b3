//! Checks of the quorum, of each server, and of a local cluster's processes.

use super::Diagnosis;
use crate::{
    operator::members,
    protocol::Member,
    status::{HostStatus, ProcessState},
};

/// A lag of more revisions than this is a problem.
const LAG_MAX: i64 = 1000;

impl<'a> Diagnosis<'a> {
    pub(super) fn check_servers(&mut self) {
        let observed = self.observed;
        match &observed.host {
            Some(host) => self.check_processes(host),
            None => self.check_quorum(),
        }
        self.check_clocks();
        self.check_paths();
        if let Some(host) = &observed.host {
            self.check_api_readiness(host);
        }
        for member in observed.members.iter().filter(|member| !member.is_learner) {
            if !self.down.contains(member.name.as_str()) {
                self.check_member(member);
            }
        }
        let has_quorum = members::leader(&observed.members).is_some();
        if let Some(error) =
            observed.url_error.as_ref().filter(|_| has_quorum && observed.host.is_none())
        {
            let remedy = "check that server, VIP or load balancer, or give the kubeconfig another \
                          server's address";
            self.add(
                "EndpointDown",
                format!("{} does not respond, although the cluster does: {error}", observed.url),
                remedy,
            );
        }
        if observed.objects.is_none() && observed.read_errors.is_empty() && self.problems.is_empty()
        {
            self.add(
                "NoQuorum",
                "the API does not respond",
                "run `kontiki status` again, because an election may be in progress",
            );
        }
    }

    fn check_quorum(&mut self) {
        let observed = self.observed;
        let voters = observed.members.iter().filter(|member| !member.is_learner);
        let newest = voters
            .filter_map(|member| Some((member.status.as_ref()?.revision, &member.name)))
            .max();
        match (newest, &observed.url_error) {
            (Some(_), _)
                if members::leader(&observed.members).is_none()
                    && observed.has_repairable_majority() =>
            {
                let remedy = "no server needs to be replaced, so fix the servers' other problems; \
                              if there are none, see their logs";
                self.add("NoQuorum", "the store has no leader", remedy);
            }
            (Some((revision, name)), _) if members::leader(&observed.members).is_none() => {
                let remedy = format!(
                    "start a majority of the servers, or repair their network; if they are lost, \
                     stop all that remain and run `kontiki server --cluster-reset` on {name}, \
                     which has the highest revision of those that respond ({revision})"
                );
                self.add("NoQuorum", "the store has no leader", remedy);
            }
            (None, Some(error)) => {
                let cause = if error.to_lowercase().contains("certificate") {
                    "compare `date` here and on the server, and check the kubeconfig's certificates"
                } else {
                    "start the servers"
                };
                let remedy =
                    format!("{cause}, or ask another one with `kontiki status --server ADDRESS`");
                self.add("NoServer", format!("no known server is available: {error}"), remedy);
            }
            _ => {}
        }
    }

    fn check_processes(&mut self, host: &'a HostStatus) {
        let cluster = &host.name;
        let up_command = format!("`kontiki up --name {cluster}`");
        if !host.supervised {
            self.add(
                "SupervisorDown",
                "the supervisor is not running",
                format!("{up_command} starts it"),
            );
        }
        let total = host.servers().count();
        let running =
            host.servers().filter(|server| server.process == ProcessState::Running).count();
        let needed = total / 2 + 1;
        if running < needed {
            let message = format!(
                "the store has no quorum ({running} of {total} servers running, {needed} needed)"
            );
            self.add("NoQuorum", message, "writes fail until more servers start");
        }
        for node in &host.nodes {
            let name = node.name.as_str();
            let command = |verb: &str| format!("`kontiki node {verb} {name} --name {cluster}`");
            let (state, remedy) = match node.process {
                ProcessState::Running => continue,
                ProcessState::Stopped => ("was stopped", command("start")),
                ProcessState::Paused => ("is paused", command("resume")),
                ProcessState::Down => {
                    ("is not running", format!("see the end of {}", self.log_command(name)))
                }
            };
            self.add_machine_down("NodeDown", name, &format!("{name} {state}"), remedy);
        }
    }

    /// Reports a local cluster's running servers that are not ready, if a majority is running.
    fn check_api_readiness(&mut self, host: &'a HostStatus) {
        let running = || host.servers().filter(|server| server.process == ProcessState::Running);
        if running().count() * 2 <= host.servers().count() {
            return;
        }
        let up_command = format!("`kontiki up --name {}`", host.name);
        for server in running().filter(|server| !server.api_ready) {
            let name = server.name.as_str();
            if self.down.contains(name) || self.has_broken_path(name) {
                continue;
            }
            if !server.cannot_decrypt {
                self.add_machine_down(
                    "ServerDown",
                    name,
                    &format!("{name} is running but not ready"),
                    self.recovery_remedy(name, ""),
                );
            } else if self.observed.members.is_empty() {
                let remedy =
                    format!("restore the cluster's pki/encryption.yaml, then run {up_command}");
                self.add("Server", format!("{name} cannot decrypt its Secrets"), remedy)
                    .add_objects("nodes", [name]);
            }
        }
    }

    fn check_member(&mut self, member: &'a Member) {
        let all_members = &self.observed.members;
        let name = member.name.as_str();
        let has_quorum = members::leader(all_members).is_some();
        let Some(status) = &member.status else {
            if !self.has_broken_path(name) {
                self.add_unresponsive_server(member);
            }
            return;
        };
        let log = self.log_command(name);
        // Report task failures only if the server has a leader. Without a leader, every task that
        // needs the store fails.
        for problem in status.problems.iter().filter(|_| has_quorum && status.leader.is_some()) {
            if self.is_disk_symptom(name, problem) {
                continue;
            }
            let fallback = format!("see {log}");
            let (message, remedy) = problem.rsplit_once("; ").unwrap_or((problem, &fallback));
            self.add("Server", format!("server {name}: {message}"), remedy)
                .add_objects("nodes", [name]);
        }
        let Some(leader) = members::leader(all_members).filter(|_| !self.has_broken_path(name))
        else {
            return;
        };
        let lag_description = match members::lag(member, all_members) {
            _ if status.leader.is_none() => {
                format!("has no contact with the leader, {}", leader.name)
            }
            Some(lag) if lag > LAG_MAX => format!("is {lag} revisions behind the leader"),
            _ => return,
        };
        self.add(
            "ServerBehind",
            format!("server {name} {lag_description}"),
            format!("check its disk, its network and {log}"),
        )
        .add_objects("nodes", [name]);
    }
}
