//! Selects the listeners that this node serves: those whose ports the ledger gives to the proxy.
//! Pure.

use std::{collections::BTreeMap, sync::Arc};

use kontiki_ingress::control::PORTS_MAX;
use kontiki_routes::Listener;

use super::update::ShardRecord;
use crate::{
    ports::{Conflict, Ledger, claims::ClaimKind},
    reserved::ReservedPorts,
};

const DNS_PORT: u16 = 53;

/// Returns the listeners to serve, and a message for each one that cannot be. A port that is not
/// decided yet is in neither list.
pub fn select(
    records: &[Arc<ShardRecord>],
    ledger: &Ledger,
    reserved: &ReservedPorts,
) -> (Vec<Listener>, Vec<String>) {
    let mut tls_by_port = BTreeMap::<u16, bool>::new();
    for listener in records.iter().flat_map(|record| &record.listeners) {
        *tls_by_port.entry(listener.port).or_default() |= listener.tls;
    }
    let mut listeners = Vec::new();
    let mut problems = Vec::new();
    for (port, tls) in tls_by_port {
        let is_ingress_conflict = |conflict: &&Conflict| {
            conflict.loser.kind == ClaimKind::Ingress && conflict.loser.port.number == port
        };
        if port == DNS_PORT || reserved.includes(None, "TCP", port) {
            problems.push(format!("port {port} is reserved for Kontiki"));
        } else if let Some(conflict) = ledger.conflicts.iter().find(is_ingress_conflict) {
            problems.push(format!("port {port} is used by {}", conflict.holder.claimant()));
        } else if listeners.len() == PORTS_MAX {
            problems.push(format!("port {port} exceeds the limit of {PORTS_MAX} ports"));
        } else if ledger.is_held_by_ingress(port) {
            listeners.push(Listener { port, tls });
        }
    }
    (listeners, problems)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use serde_json::json;

    use super::*;
    use crate::{
        ingress::update::tests::record,
        ports::claims::{self, Claim, Port, Scope},
    };

    #[test]
    fn only_listeners_whose_ports_the_proxy_holds_are_served() {
        let mut claims = claims::ingress_claims([(80, "n"), (81, "n"), (6443, "n")]);
        claims.push(Claim::for_program(Port::new("TCP", 81), Scope::All));
        let ledger = Ledger::decide(Some(&Ledger::default()), claims, Instant::now());
        let records = [80, 81, 82, 6443].map(|port| {
            Arc::new(record(&json!({ "listeners": [{ "port": port, "tls": false }] })))
        });
        let (listeners, problems) = select(
            &records,
            &ledger,
            &ReservedPorts { ports: vec![("TCP", 6443)], ..ReservedPorts::default() },
        );
        assert_eq!(listeners, [Listener { port: 80, tls: false }]);
        assert_eq!(
            problems,
            ["port 81 is used by a program of the machine", "port 6443 is reserved for Kontiki"]
        );
    }
}
