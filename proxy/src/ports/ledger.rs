//! The node's record of who has each port, and the decision that advances it. Pure.
//!
//! Invariant: the holds of two owners never overlap, and a hold ends only when its owner has
//! stopped claiming it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use super::claims::{Claim, ClaimKind, Owner, Port, Scope};

/// How long a program or a namespace's pod keeps a port that it has closed, so that it can restart.
const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long a namespace keeps a port that its Service has released, so that it can replace the
/// Service.
const RELEASE_DELAY: Duration = Duration::from_secs(3);
/// How long a recorded program may take to listen after the agent has started, as at boot.
const BOOT_DELAY: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Hold {
    claim: Claim,
    /// Set while the owner does not claim the port.
    expires: Option<Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub loser: Claim,
    pub holder: Claim,
}

impl std::fmt::Display for Conflict {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "port {} is used by {}", self.loser.port, self.holder.claimant())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    holds: BTreeMap<Port, Vec<Hold>>,
    /// The external IPs that belong to no node. Their ports have no owner.
    pub remote_addresses: BTreeSet<IpAddr>,
    pub conflicts: Vec<Conflict>,
}

/// A ledger on disk.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredLedger {
    holds: Vec<Claim>,
    remote_addresses: BTreeSet<IpAddr>,
}

/// How strongly the previous ledger supports a claim.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Seniority {
    Recorded,
    /// The ingress proxy's recorded claim, which follows those of the only namespace that uses the
    /// proxy's port.
    RecordedIngress,
    /// The owner has the port at some of the claim's addresses, or is a program that listens
    /// already.
    Partial,
    New,
}

/// The precedence with which version 0.3 served a port.
fn legacy_rank(kind: ClaimKind) -> usize {
    let order = [
        ClaimKind::HostPort,
        ClaimKind::LoadBalancer,
        ClaimKind::ExternalIp,
        ClaimKind::NodePort,
        ClaimKind::HostNetwork,
        ClaimKind::Ingress,
        ClaimKind::Program,
    ];
    order.iter().position(|other| *other == kind).unwrap_or(order.len())
}

impl Ledger {
    #[must_use]
    pub fn from_stored(stored: StoredLedger, now: Instant) -> Self {
        let mut ledger = Self { remote_addresses: stored.remote_addresses, ..Self::default() };
        for claim in stored.holds {
            let expires = (claim.kind == ClaimKind::Program).then(|| now + BOOT_DELAY);
            ledger.holds.entry(claim.port.clone()).or_default().push(Hold { claim, expires });
        }
        ledger
    }

    #[must_use]
    pub fn to_stored(&self) -> StoredLedger {
        let holds = self.holds.values().flatten().map(|hold| hold.claim.clone()).collect();
        StoredLedger { holds, remote_addresses: self.remote_addresses.clone() }
    }

    /// The claims that are held and have not been withdrawn.
    pub(super) fn claims(&self) -> impl Iterator<Item = &Claim> {
        self.holds.values().flatten().filter(|hold| hold.expires.is_none()).map(|hold| &hold.claim)
    }

    /// Whether the ledger changes only if the claims do.
    pub(super) fn is_stable(&self) -> bool {
        self.conflicts.is_empty()
            && self.holds.values().flatten().all(|hold| hold.expires.is_none())
    }

    fn is_held(&self, owner: Owner<'_>, port: &Port, scope: Scope) -> bool {
        self.holds
            .get(port)
            .into_iter()
            .flatten()
            .any(|hold| hold.claim.owner() == owner && hold.claim.scope.covers(scope))
    }

    #[must_use]
    pub fn is_held_by(&self, namespace: &str, port: &Port, scope: Scope) -> bool {
        self.is_held(Owner::Namespace(namespace), port, scope)
    }

    #[must_use]
    pub fn is_held_by_ingress(&self, port: u16) -> bool {
        self.is_held(Owner::Ingress, &Port::new("TCP", port), Scope::All)
    }

    /// Whether the claim's traffic may be served.
    #[must_use]
    pub fn permits(&self, claim: &Claim) -> bool {
        let is_remote = matches!(
            claim.scope,
            Scope::Address(address) if self.remote_addresses.contains(&address),
        );
        (claim.kind == ClaimKind::ExternalIp && is_remote)
            || self.is_held(claim.owner(), &claim.port, claim.scope)
    }

    /// The ports whose decision depends on the machine's sockets.
    #[must_use]
    pub fn undecided_ports(&self, claims: &[Claim]) -> BTreeSet<Port> {
        claims.iter().filter(|claim| !self.permits(claim)).map(|claim| claim.port.clone()).collect()
    }

    /// Decides who has each port. `previous` is `None` on a node that version 0.3 has run, whose
    /// ports stay as that version served them. `claims` include the programs that listen on the
    /// [undecided ports](Self::undecided_ports).
    #[must_use]
    pub fn decide(previous: Option<&Self>, claims: Vec<Claim>, now: Instant) -> Self {
        let mut by_port: BTreeMap<Port, Vec<Hold>> = BTreeMap::new();
        for claim in claims {
            by_port.entry(claim.port.clone()).or_default().push(Hold { claim, expires: None });
        }
        for hold in previous.iter().flat_map(|previous| previous.holds.values().flatten()) {
            let candidates = by_port.entry(hold.claim.port.clone()).or_default();
            candidates.extend(lingering_hold(hold, candidates, now));
        }
        let mut ledger = Self::default();
        for (port, mut candidates) in by_port {
            if let Some(previous) = previous {
                let recorded = previous.holds.get(&port).map_or(&[][..], Vec::as_slice);
                let ingress = candidates
                    .iter()
                    .find(|hold| hold.claim.kind == ClaimKind::Ingress)
                    .map(|hold| hold.claim.clone());
                candidates.sort_by_key(|hold| {
                    (seniority(&hold.claim, recorded, ingress.as_ref()), hold.claim.kind)
                });
            } else {
                candidates.sort_by_key(|hold| legacy_rank(hold.claim.kind));
            }
            let holds = grant_holds(candidates, &mut ledger.conflicts);
            ledger.holds.extend((!holds.is_empty()).then_some((port, holds)));
        }
        ledger
    }
}

/// The continuation of a hold that no candidate renews, until its delay has passed.
fn lingering_hold(hold: &Hold, candidates: &[Hold], now: Instant) -> Option<Hold> {
    let renews = |other: &Hold| {
        other.claim.kind != ClaimKind::PendingLoadBalancer
            && other.claim.owner() == hold.claim.owner()
            && other.claim.scope.covers(hold.claim.scope)
    };
    let delay = match hold.claim.kind {
        // The routing table has a release delay of its own.
        ClaimKind::Ingress => Duration::ZERO,
        ClaimKind::Program | ClaimKind::HostPort | ClaimKind::HostNetwork => RESTART_DELAY,
        _ => RELEASE_DELAY,
    };
    let expires = hold.expires.unwrap_or(now + delay);
    (now < expires && !candidates.iter().any(renews))
        .then(|| Hold { claim: hold.claim.clone(), expires: Some(expires) })
}

fn seniority(claim: &Claim, recorded: &[Hold], ingress: Option<&Claim>) -> Seniority {
    let has_hold = |owner: Owner<'_>, matches_scope: fn(Scope, Scope) -> bool| {
        recorded
            .iter()
            .any(|hold| hold.claim.owner() == owner && matches_scope(hold.claim.scope, claim.scope))
    };
    let is_only_ingress_user =
        ingress.is_some_and(|ingress| claim.owner() == Owner::Namespace(&ingress.namespace));
    if has_hold(claim.owner(), Scope::covers) {
        if claim.kind == ClaimKind::Ingress {
            Seniority::RecordedIngress
        } else {
            Seniority::Recorded
        }
    } else if is_only_ingress_user && has_hold(Owner::Ingress, Scope::covers) {
        Seniority::Recorded
    } else if claim.kind == ClaimKind::Program || has_hold(claim.owner(), Scope::overlaps) {
        Seniority::Partial
    } else {
        Seniority::New
    }
}

/// Returns the holds among one port's candidates, which are in order of precedence.
fn grant_holds(candidates: Vec<Hold>, conflicts: &mut Vec<Conflict>) -> Vec<Hold> {
    let excludes = |claim: &Claim, other: &Claim| {
        claim.owner() != other.owner() && claim.scope.overlaps(other.scope)
    };
    let mut holds: Vec<Hold> = Vec::new();
    let mut blocking_programs = Vec::new();
    for candidate in candidates {
        let claim = &candidate.claim;
        match holds
            .iter()
            .find(|hold| excludes(&hold.claim, claim))
            .filter(|_| claim.kind != ClaimKind::Program)
        {
            Some(_) if candidate.expires.is_some() => {}
            Some(holder) => {
                blocking_programs.extend(
                    (holder.claim.kind == ClaimKind::Program).then_some(holder.claim.scope),
                );
                conflicts.push(Conflict { loser: claim.clone(), holder: holder.claim.clone() });
            }
            None if claim.kind == ClaimKind::PendingLoadBalancer => {}
            None => holds.push(candidate),
        }
    }
    // A socket behind another hold is probably its holder's own. One that blocks nothing need not
    // be watched.
    let is_kept = |hold: &&Hold| {
        hold.claim.kind != ClaimKind::Program
            || (blocking_programs.contains(&hold.claim.scope)
                && holds.iter().all(|other| !excludes(&other.claim, &hold.claim)))
    };
    holds.iter().filter(is_kept).cloned().collect()
}
