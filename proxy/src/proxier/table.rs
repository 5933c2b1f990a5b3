//! The nftables table of one IP family: its desired rules, and whether the kernel has them.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    affinity, base, conntrack,
    endpoints::Family,
    index::Key,
    nft,
    ruleset::{Fragment, State},
};

pub(super) struct Table {
    pub family: Family,
    pub state: State,
    /// Whether the kernel's table matches `state`. Initially false, because a previous process may
    /// have left the table in any state.
    pub is_applied: bool,
    pub generation: nft::Generation,
    /// Frontends whose conntrack entries must be cleaned up once the rules are applied.
    pub stale_frontends: conntrack::Frontends,
    /// Services whose rules the kernel rejected, with the error. Each is excluded from the table
    /// until it changes.
    pub rejected: BTreeMap<Key, String>,
}

impl Table {
    pub fn new(family: Family) -> Self {
        Self {
            family,
            state: State::new(&base::table_name(family)),
            is_applied: false,
            generation: nft::Generation::default(),
            stale_frontends: conntrack::Frontends::new(),
            rejected: BTreeMap::new(),
        }
    }

    /// Applies changes to the state and returns the nftables script for them. If several Services
    /// claim an address, conntrack cleanup uses the endpoints of the Service that takes precedence.
    pub fn apply_changes(&mut self, changes: Vec<(Key, Fragment)>) -> String {
        let mut touched = BTreeSet::new();
        for (key, fragment) in &changes {
            let before =
                self.state.fragment(key).into_iter().flat_map(|before| before.targets.keys());
            touched.extend(before.chain(fragment.targets.keys()).copied());
        }
        let before = self.state.targets(&touched);
        let script = self.state.update(changes);
        self.stale_frontends
            .extend(conntrack::changed_frontends(&before, &self.state.targets(&touched)));
        script
    }

    /// Uses bisection to find a Service whose rules the kernel rejects, and removes its rules so
    /// that the other Services work. Fails if the kernel rejects even the `base` rules.
    pub async fn exclude_rejected_service(&mut self, base: &str) -> Result<(), crate::Error> {
        let script = |keys: &[Key]| {
            let mut state = State::new(&base::table_name(self.family));
            state.update(
                keys.iter()
                    .filter_map(|key| Some((key.clone(), self.state.fragment(key)?.clone())))
                    .collect(),
            );
            state.rebuild_script(base)
        };
        nft::check(&script(&[])).await?;
        let mut suspects: Vec<Key> = self.state.keys().cloned().collect();
        while suspects.len() > 1 {
            let half = suspects.split_off(suspects.len() / 2);
            if nft::check(&script(&half)).await.is_err() {
                suspects = half;
            }
        }
        if let (Err(error), Some(key)) = (nft::check(&script(&suspects)).await, suspects.pop()) {
            // Check the base rules again, so that the Service is not blamed for an unrelated
            // failure that began during the bisection.
            nft::check(&script(&[])).await?;
            self.rejected
                .insert(key.clone(), format!("Service {}/{} is left out: {error}", key.0, key.1));
            self.apply_changes(vec![(key, Fragment::default())]);
        }
        Ok(())
    }

    /// Returns the commands that restore the kernel's current session affinity entries.
    pub async fn affinity_script(&self) -> String {
        if !self.state.has_sets() {
            return String::new();
        }
        let listing = nft::run(&["-j", "list", "sets", base::family_keyword(self.family)], "")
            .await
            .unwrap_or_default();
        affinity::restore_script(&base::table_name(self.family), &listing, |set| {
            self.state.has_set(set)
        })
    }
}
