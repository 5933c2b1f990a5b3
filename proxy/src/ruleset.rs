//! Tracks the rules that are in the kernel and computes the minimal update to the desired state.
//! Pure.
//!
//! Each Service, and each pod that policies select, is a [`Fragment`]: map elements and sometimes
//! its own chains and sets. Fragments can share all of these; a shared item exists once and is
//! removed with its last user. If two fragments claim the same map key with different values, the
//! higher [`Precedence`] wins, and ties go to the first by name. A table's base (its maps and
//! hooks) never changes, so the cost of an update depends only on what changed.

mod script;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
};

use sha2::{Digest, Sha256};

use self::script::Script;
use crate::{
    conntrack::{Frontend, Frontends},
    index::Key,
};

/// A map or set, and the key of an element in it.
pub type Element = (Cow<'static, str>, String);

/// The strength of a claim on an address, strongest first. Claims can conflict because any user can
/// name any address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Precedence {
    /// The address is allocated to the Service, as a ClusterIP is.
    ClusterIp,
    /// The address is in the Service's load balancer status.
    LoadBalancer,
    /// The address is listed in `externalIPs`.
    ExternalIp,
}

/// The nftables objects of one Service or pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fragment {
    /// Rules by chain name. The name determines the content, so fragments that use the same name
    /// share the chain.
    pub chains: BTreeMap<String, Vec<String>>,
    /// Set declarations by name.
    pub sets: BTreeMap<String, String>,
    /// Map elements with their values, and set elements with `None`.
    pub elements: BTreeMap<Element, Option<String>>,
    /// Precedence of the claim on each address that starts an element key. Defaults to `ClusterIp`.
    pub precedences: BTreeMap<String, Precedence>,
    /// The endpoints that existing flows may keep using. This generates no rules; a change triggers
    /// conntrack cleanup.
    pub targets: Frontends,
}

impl Fragment {
    /// Adds a map element, or a set element if `value` is `None`.
    pub fn add_element(
        &mut self,
        set: impl Into<Cow<'static, str>>,
        key: String,
        value: Option<String>,
    ) {
        self.elements.insert((set.into(), key), value);
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the precedence and value of this fragment's claim on an element.
    fn claim_on(&self, element: &Element) -> Option<(Precedence, &Option<String>)> {
        let value = self.elements.get(element)?;
        Some((self.address_precedence(element.1.split(' ').next().unwrap_or_default()), value))
    }

    fn address_precedence(&self, address: &str) -> Precedence {
        self.precedences.get(address).copied().unwrap_or(Precedence::ClusterIp)
    }

    /// Returns each frontend with the precedence of the claim on it.
    fn claims(&self) -> impl Iterator<Item = (&Frontend, Precedence)> {
        let precedence = |address: &IpAddr| self.address_precedence(&address.to_string());
        self.targets.keys().map(move |frontend| {
            (frontend, frontend.1.as_ref().map_or(Precedence::ClusterIp, precedence))
        })
    }
}

/// Hashes `text` to fit the kernel's name length limit. The result is stable across nodes and
/// versions. It must be collision-resistant, because users control much of the input.
#[must_use]
pub fn digest(text: &str) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

struct SharedChain {
    body: Vec<String>,
    references: usize,
}

/// The tracked contents of one nftables table.
pub struct State {
    /// The nftables family and table name.
    table: String,
    fragments: HashMap<Key, Fragment>,
    chains: HashMap<String, SharedChain>,
    sets: HashMap<String, usize>,
    /// All claims on elements, sorted so that each element's strongest claim comes first. The map
    /// is flat because most elements have only one claim, and a nested `BTreeMap` would cost a
    /// kilobyte per element.
    elements: BTreeMap<(Element, Precedence, Key), Option<String>>,
    /// All claims on frontends, sorted so that each frontend's strongest claim comes first.
    frontends: BTreeSet<(Frontend, Precedence, Key)>,
}

impl State {
    /// Creates an empty state for a table, such as `ip kontiki`.
    #[must_use]
    pub fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            fragments: HashMap::new(),
            chains: HashMap::new(),
            sets: HashMap::new(),
            elements: BTreeMap::new(),
            frontends: BTreeSet::new(),
        }
    }

    /// Returns the keys of all non-empty fragments.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.fragments.keys()
    }

    #[must_use]
    pub fn fragment(&self, key: &Key) -> Option<&Fragment> {
        self.fragments.get(key)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fragments.is_empty()
    }

    /// Whether any fragment declares a set with this name.
    #[must_use]
    pub fn has_set(&self, name: &str) -> bool {
        self.sets.contains_key(name)
    }

    /// Whether any fragment declares a set.
    #[must_use]
    pub fn has_sets(&self) -> bool {
        !self.sets.is_empty()
    }

    /// Returns the valid endpoints of each frontend according to its strongest claim. Unclaimed
    /// frontends are omitted.
    #[must_use]
    pub fn targets(&self, frontends: &BTreeSet<Frontend>) -> Frontends {
        let targets_for = |frontend: &Frontend| {
            let strongest =
                self.frontends.range((*frontend, Precedence::ClusterIp, Key::default())..).next();
            let (_, _, owner) = strongest.filter(|(claimed, ..)| claimed == frontend)?;
            Some((*frontend, self.fragments.get(owner)?.targets.get(frontend)?.clone()))
        };
        frontends.iter().filter_map(targets_for).collect()
    }

    /// Applies changes and returns the nftables script for them, which may be empty. An empty
    /// fragment removes its key.
    pub fn update(&mut self, changes: Vec<(Key, Fragment)>) -> String {
        let mut script = Script::new(&self.table);
        let mut chains = BTreeSet::new();
        let mut sets = BTreeSet::new();
        let mut touched: BTreeMap<Element, Option<Option<String>>> = BTreeMap::new();
        for (key, fragment) in changes {
            let before = self.fragments.remove(&key).unwrap_or_default();
            if before == fragment {
                self.store_fragment(key, fragment);
                continue;
            }
            self.update_chain_references(&before, &fragment, &mut chains, &mut script);
            for set in fragment.sets.keys().filter(|set| !before.sets.contains_key(*set)) {
                *self.sets.entry(set.clone()).or_default() += 1;
                script.add_set(set, &fragment.sets[set]);
            }
            for set in before.sets.keys().filter(|set| !fragment.sets.contains_key(*set)) {
                if let Some(references) = self.sets.get_mut(set) {
                    *references -= 1;
                }
                sets.insert(set.clone());
            }
            self.update_element_claims(&key, &before, &fragment, &mut touched);
            self.update_frontend_claims(&key, &before, &fragment);
            self.store_fragment(key, fragment);
        }
        for (element, before) in touched {
            let after = self.strongest_claim(&element).cloned();
            script.update_element(element, before, after);
        }
        for name in chains {
            if self.chains.get(&name).is_some_and(|chain| chain.references == 0) {
                self.chains.remove(&name);
                script.delete_chain(&name);
            }
        }
        for name in sets {
            if self.sets.get(&name) == Some(&0) {
                self.sets.remove(&name);
                script.delete_set(&name);
            }
        }
        script.into_text()
    }

    /// The value of the strongest claim on an element; `None` if it is unclaimed.
    fn strongest_claim(&self, element: &Element) -> Option<&Option<String>> {
        let ((claimed, ..), value) = self
            .elements
            .range((element.clone(), Precedence::ClusterIp, Key::default())..)
            .next()?;
        (claimed == element).then_some(value)
    }

    fn store_fragment(&mut self, key: Key, fragment: Fragment) {
        if !fragment.is_empty() {
            self.fragments.insert(key, fragment);
        }
    }

    fn update_chain_references(
        &mut self,
        before: &Fragment,
        after: &Fragment,
        unused: &mut BTreeSet<String>,
        script: &mut Script,
    ) {
        for (name, body) in &after.chains {
            let chain = self.chains.entry(name.clone()).or_insert_with(|| {
                script.add_chain(name);
                SharedChain { body: Vec::new(), references: 0 }
            });
            chain.references += usize::from(!before.chains.contains_key(name));
            if chain.body != *body {
                script.add_rules(name, !chain.body.is_empty(), body);
                chain.body.clone_from(body);
            }
        }
        for name in before.chains.keys().filter(|name| !after.chains.contains_key(*name)) {
            if let Some(chain) = self.chains.get_mut(name) {
                chain.references -= 1;
            }
            unused.insert(name.clone());
        }
    }

    /// Updates a fragment's claims, and records in `touched` the previous effective value of each
    /// changed element.
    fn update_element_claims(
        &mut self,
        key: &Key,
        before: &Fragment,
        after: &Fragment,
        touched: &mut BTreeMap<Element, Option<Option<String>>>,
    ) {
        let changed = before
            .elements
            .keys()
            .chain(after.elements.keys())
            .collect::<BTreeSet<_>>()
            .into_iter();
        for element in changed.filter(|element| before.claim_on(element) != after.claim_on(element))
        {
            touched
                .entry(element.clone())
                .or_insert_with(|| self.strongest_claim(element).cloned());
            if let Some((precedence, _)) = before.claim_on(element) {
                self.elements.remove(&(element.clone(), precedence, key.clone()));
            }
            if let Some((precedence, value)) = after.claim_on(element) {
                self.elements.insert((element.clone(), precedence, key.clone()), value.clone());
            }
        }
    }

    fn update_frontend_claims(&mut self, key: &Key, before: &Fragment, after: &Fragment) {
        for (frontend, precedence) in before.claims() {
            self.frontends.remove(&(*frontend, precedence, key.clone()));
        }
        self.frontends.extend(
            after.claims().map(|(frontend, precedence)| (*frontend, precedence, key.clone())),
        );
    }

    /// Returns a script that recreates the table from scratch: `base` and all tracked contents.
    #[must_use]
    pub fn rebuild_script(&self, base: &str) -> String {
        let table = &self.table;
        let mut script = Script::new(table);
        for (name, chain) in &self.chains {
            script.add_chain(name);
            script.add_rules(name, false, &chain.body);
        }
        for (name, declaration) in self.fragments.values().flat_map(|fragment| &fragment.sets) {
            script.add_set(name, declaration);
        }
        let mut previous = None;
        for ((element, ..), value) in &self.elements {
            if previous.replace(element) != Some(element) {
                script.update_element(element.clone(), None, Some(value.clone()));
            }
        }
        format!(
            "add table {table}\ndelete table {table}\ntable {table} {{\n{base}}}\n{}",
            script.into_text()
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(name: &str) -> Key {
        ("n".to_owned(), name.to_owned())
    }

    fn fragment(chain: &str, rule: &str) -> Fragment {
        Fragment {
            chains: BTreeMap::from([(chain.to_owned(), vec![rule.to_owned()])]),
            elements: BTreeMap::from([(
                ("services".into(), "10.0.0.1 . tcp . 80".to_owned()),
                Some(format!("goto {chain}")),
            )]),
            ..Fragment::default()
        }
    }

    fn lines(script: &str) -> Vec<String> {
        script.lines().map(|line| line.replace("ip kontiki ", "")).collect()
    }

    #[test]
    fn script_contains_only_the_changes() {
        let mut state = State::new("ip kontiki");
        state.update(vec![(key("a"), fragment("c", "accept"))]);
        assert_eq!(state.update(vec![(key("a"), fragment("c", "accept"))]), "");
        assert_eq!(
            lines(&state.update(vec![(key("a"), fragment("c", "drop"))])),
            ["flush chain c", "add rule c drop"]
        );
    }

    #[test]
    fn chain_is_added_before_and_deleted_after_its_references() {
        let mut state = State::new("ip kontiki");
        state.update(vec![(key("a"), fragment("c", "accept"))]);
        assert_eq!(
            lines(&state.update(vec![(key("a"), fragment("d", "accept"))])),
            [
                "add chain d",
                "add rule d accept",
                "delete element services { 10.0.0.1 . tcp . 80 : goto c }",
                "add element services { 10.0.0.1 . tcp . 80 : goto d }",
                "flush chain c",
                "delete chain c",
            ]
        );
    }

    #[test]
    fn shared_objects_are_removed_with_their_last_user() {
        let mut state = State::new("ip kontiki");
        state.update(vec![(key("a"), fragment("c", "accept"))]);
        assert_eq!(state.update(vec![(key("b"), fragment("c", "accept"))]), "");
        assert_eq!(state.update(vec![(key("a"), Fragment::default())]), "");
        assert_eq!(
            lines(&state.update(vec![(key("b"), Fragment::default())])),
            [
                "delete element services { 10.0.0.1 . tcp . 80 : goto c }",
                "flush chain c",
                "delete chain c"
            ]
        );
        assert!(state.is_empty());
    }

    #[test]
    fn address_conflicts_are_resolved_by_precedence_then_by_name() {
        let mut state = State::new("ip kontiki");
        let with_precedence = |precedence| Fragment {
            precedences: BTreeMap::from([("10.0.0.1".to_owned(), precedence)]),
            ..fragment("a", "accept")
        };
        state.update(vec![(key("a"), with_precedence(Precedence::ExternalIp))]);
        let change = |before: &str, after: &str| {
            let element = |verb, chain| {
                format!("{verb} element services {{ 10.0.0.1 . tcp . 80 : goto {chain} }}")
            };
            [element("delete", before), element("add", after)]
        };
        let has = |script: &str, expected: [String; 2]| {
            expected.iter().all(|line| lines(script).contains(line))
        };
        assert!(has(&state.update(vec![(key("z"), fragment("z", "accept"))]), change("a", "z")));
        assert_eq!(state.update(vec![(key("a"), with_precedence(Precedence::LoadBalancer))]), "");
        assert!(has(&state.update(vec![(key("a"), fragment("a", "accept"))]), change("z", "a")));
        assert!(has(&state.update(vec![(key("a"), Fragment::default())]), change("a", "z")));
        state.update(vec![(key("z"), Fragment::default())]);
        assert!(state.is_empty() && state.elements.is_empty());
    }

    /// A fake kernel that executes scripts and panics on commands that the real one would reject.
    #[derive(Default, PartialEq, Debug)]
    struct Kernel {
        chains: BTreeMap<String, Vec<String>>,
        elements: BTreeMap<String, String>,
    }

    impl Kernel {
        fn is_referenced(&self, chain: &str) -> bool {
            self.elements.values().any(|value| value == &format!("goto {chain}"))
        }

        fn run(&mut self, script: &str) {
            for line in lines(script) {
                let tokens: Vec<&str> = line.split(' ').collect();
                let elements = || {
                    line[line.find('{').unwrap_or(0)..]
                        .trim_matches(['{', '}', ' '])
                        .split(", ")
                        .map(str::to_owned)
                };
                match tokens[..2] {
                    ["add", "chain"] => assert!(
                        self.chains.insert(tokens[2].to_owned(), Vec::new()).is_none(),
                        "{line}"
                    ),
                    ["add", "rule"] => self
                        .chains
                        .entry(tokens[2].to_owned())
                        .or_default()
                        .push(tokens[3..].join(" ")),
                    ["flush", "chain"] => {
                        self.chains.entry(tokens[2].to_owned()).or_default().clear();
                    }
                    ["delete", "chain"] => {
                        assert!(!self.is_referenced(tokens[2]), "{line}: in use");
                        assert!(self.chains.remove(tokens[2]).is_some(), "{line}");
                    }
                    ["add", "element"] => {
                        for element in elements() {
                            let (key, value) = element.split_once(" : ").unwrap_or((&element, ""));
                            assert!(
                                value
                                    .strip_prefix("goto ")
                                    .is_none_or(|chain| self.chains.contains_key(chain)),
                                "{line}"
                            );
                            assert!(
                                self.elements
                                    .insert(format!("{} {key}", tokens[2]), value.to_owned())
                                    .is_none(),
                                "{line}"
                            );
                        }
                    }
                    ["delete", "element"] => {
                        for element in elements() {
                            let key =
                                element.split_once(" : ").map_or(element.as_str(), |(key, _)| key);
                            assert!(
                                self.elements.remove(&format!("{} {key}", tokens[2])).is_some(),
                                "{line}"
                            );
                        }
                    }
                    _ => panic!("{line}"),
                }
            }
        }
    }

    proptest! {
        /// The fake kernel must also accept every intermediate script.
        #[test]
        fn incremental_updates_match_a_full_rebuild(
            changes in proptest::collection::vec((0_u8..5, 0_u8..4, proptest::collection::vec(0_u8..6, 0..4)), 1..25),
        ) {
            let mut state = State::new("ip kontiki");
            let mut kernel = Kernel::default();
            for (service, chain, elements) in changes {
                let chain = format!("c{chain}");
                let mut fragment = Fragment::default();
                for element in elements {
                    fragment.chains.insert(chain.clone(), vec![format!("rule of {chain}")]);
                    fragment.add_element("services", element.to_string(), Some(format!("goto {chain}")));
                }
                kernel.run(&state.update(vec![(key(&service.to_string()), fragment)]));
            }
            let script = state.rebuild_script("");
            let fresh = script.split_once("}\n").map_or("", |(_, fresh)| fresh);
            let mut rebuilt = Kernel::default();
            rebuilt.run(fresh);
            prop_assert_eq!(kernel, rebuilt);
        }
    }
}
