//! The index of each object's holdings: those in its published shard, and those of its latest plan.
//!
//! A plan's holdings count from the moment of compilation. Otherwise two namespaces could both
//! acquire a name before the watch delivers the first one's shard.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use jiff::Timestamp;
use kontiki_client::reflector::ObjectKey;
use kontiki_routes::{Claim, HTTP_PORT, HTTPS_PORT, Holding, Source};

/// An object's holding.
#[derive(Debug, PartialEq, Eq)]
pub struct Holder {
    pub source: Source,
    pub holding: Holding,
    /// Set if the holding is inferred from a shard of version 0.3: the conflict keys of its routes
    /// and certificates for the name. Such a shard also has routes that lost a conflict and were
    /// never served.
    pub inferred_from: Option<Vec<String>>,
}

pub type Holders = BTreeMap<Claim, Arc<Holder>>;

#[derive(Clone, Copy)]
pub enum Stage {
    Planned,
    Published,
}

#[derive(Default)]
struct ObjectHoldings {
    planned: Holders,
    published: Holders,
    /// When the object stopped naming each claim that it still holds.
    releases: BTreeMap<Claim, Timestamp>,
}

impl ObjectHoldings {
    fn get(&self, claim: &Claim) -> Option<&Arc<Holder>> {
        self.planned.get(claim).or_else(|| self.published.get(claim))
    }

    fn merged(&self) -> Holders {
        self.published
            .iter()
            .chain(&self.planned)
            .map(|(claim, holder)| (claim.clone(), Arc::clone(holder)))
            .collect()
    }
}

#[derive(Default)]
pub struct Holdings {
    objects: HashMap<ObjectKey, ObjectHoldings>,
    by_claim: HashMap<Claim, BTreeSet<ObjectKey>>,
}

/// The effect of [`Holdings::replace`].
#[derive(Default)]
pub struct Changes {
    /// The claims that a namespace has acquired or released, or holds on other terms.
    pub claims: Vec<Claim>,
    pub has_object_changed: bool,
}

/// Whether every namespace may hold the claim.
pub fn is_shared_by_all(claim: &Claim) -> bool {
    matches!(claim, Claim::Port(HTTP_PORT | HTTPS_PORT))
}

impl Holdings {
    pub fn held_by(&self, key: &ObjectKey) -> Holders {
        self.objects.get(key).map(ObjectHoldings::merged).unwrap_or_default()
    }

    pub fn get(&self, key: &ObjectKey, claim: &Claim) -> Option<&Arc<Holder>> {
        self.objects.get(key)?.get(claim)
    }

    /// Empty for a claim that is [shared by all](is_shared_by_all).
    pub fn holders_of<'a>(&'a self, claim: &'a Claim) -> impl Iterator<Item = &'a Arc<Holder>> {
        self.by_claim.get(claim).into_iter().flatten().filter_map(move |key| self.get(key, claim))
    }

    pub fn replace(&mut self, key: &ObjectKey, stage: Stage, holders: Holders) -> Changes {
        let object = self.objects.entry(key.clone()).or_default();
        let before = object.merged();
        match stage {
            Stage::Planned => object.planned = holders,
            Stage::Published => object.published = holders,
        }
        let after = object.merged();
        if after.is_empty() {
            self.objects.remove(key);
        }
        let mut changes = Changes { has_object_changed: before != after, ..Changes::default() };
        let claims: BTreeSet<_> =
            before.keys().chain(after.keys()).filter(|claim| !is_shared_by_all(claim)).collect();
        for claim in claims.into_iter().filter(|claim| before.get(claim) != after.get(claim)) {
            self.by_claim.entry(claim.clone()).or_default().remove(key);
            // Another object with the same terms hides the change, so that a host's many objects do
            // not recompile each other.
            let is_hidden = |changed: &Arc<Holder>| {
                self.holders_of(claim).any(|other| {
                    other.source.namespace == key.namespace && other.holding == changed.holding
                })
            };
            if !before.get(claim).into_iter().chain(after.get(claim)).all(is_hidden) {
                changes.claims.push(claim.clone());
            }
            if after.contains_key(claim) {
                self.by_claim.entry(claim.clone()).or_default().insert(key.clone());
            } else if self.by_claim.get(claim).is_some_and(BTreeSet::is_empty) {
                self.by_claim.remove(claim);
            }
        }
        changes
    }

    /// Records the claims that the object holds and does not name. Returns since when that has been
    /// so for each.
    pub fn set_releases(
        &mut self,
        key: &ObjectKey,
        claims: Vec<Claim>,
        now: Timestamp,
    ) -> BTreeMap<Claim, Timestamp> {
        let Some(object) = self.objects.get_mut(key) else { return BTreeMap::new() };
        let released_at = claims.into_iter().map(|claim| {
            let since = object.releases.get(&claim).copied().unwrap_or(now);
            (claim, since)
        });
        object.releases = released_at.collect();
        object.releases.clone()
    }
}
