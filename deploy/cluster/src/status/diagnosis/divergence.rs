//! Reports servers whose data differs, as found by the servers' own comparisons.

use super::Diagnosis;
use crate::{operator::members, protocol::Member};

impl Diagnosis<'_> {
    pub(super) fn check_divergence(&mut self) {
        let observed = self.observed;
        let cluster = observed.host.as_ref().map(|host| &host.name);
        for member in observed
            .members
            .iter()
            .filter(|member| members::has_diverged(member, &observed.members))
        {
            let name = member.name.as_str();
            let command = match cluster {
                Some(cluster) => format!("`kontiki node resync {name} --name {cluster}`"),
                None => format!("`kontiki member resync {name}`"),
            };
            let consequence = if member.status.is_none() { " and has stopped serving" } else { "" };
            let message = format!("server {name} holds other data than the majority{consequence}");
            let remedy = format!("{command} sets its data aside and copies the state again");
            self.add("ServerDiverged", message, remedy).add_objects("nodes", [name]);
            self.down.insert(name);
        }

        // Either side of a dispute may be the only one to report it.
        let disputes = |reporter: &Member, other: &Member| {
            reporter.status.as_ref().is_some_and(|status| status.disputed.contains(&other.id))
        };
        let remaining: Vec<&Member> = observed
            .members
            .iter()
            .filter(|member| !self.down.contains(member.name.as_str()))
            .collect();
        let is_in_dispute = |member: &Member| {
            remaining.iter().any(|&other| disputes(member, other) || disputes(other, member))
        };
        let names: Vec<&str> = remaining
            .iter()
            .filter(|member| is_in_dispute(member))
            .map(|member| member.name.as_str())
            .collect();
        if names.is_empty() {
            return;
        }
        let resolution = match cluster {
            Some(cluster) => format!(
                "remove the others, with their data, by `kontiki node remove NAME --name {cluster}`"
            ),
            None => {
                "stop all servers and run `kontiki server --cluster-reset` on that one".to_owned()
            }
        };
        let start_hint = if remaining.iter().any(|member| member.status.is_none()) {
            "start the servers that are down, which may form a majority; otherwise "
        } else {
            ""
        };
        let message = format!(
            "servers {} hold different data and no majority agrees, so none was chosen",
            names.join(", ")
        );
        let remedy = format!("{start_hint}decide which server's data to keep, then {resolution}");
        self.add("ServersDisagree", message, remedy).add_objects("nodes", names);
    }
}
