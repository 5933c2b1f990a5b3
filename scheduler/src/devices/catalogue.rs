//! A cache of the published devices and of the devices that each selector matches. It is shared by
//! all pods and rebuilt when the ResourceSlices change.
//!
//! Evaluating an expression on thousands of devices takes longer than the rest of a scheduling
//! cycle.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::Offer;
use crate::model::{Labels, devices::ResourceSlice};

/// Maximum number of cached selector results. Each may list every device in the cluster.
const CHOICES_MAX: usize = 32;

/// The candidate devices of a request, in allocation order.
#[derive(Debug, Default)]
pub struct Choice {
    offers: Vec<Offer>,
    /// Indexes of node-local devices, by node name.
    own: HashMap<String, Vec<usize>>,
    /// Indexes of the devices that are not local to one node.
    common: Vec<usize>,
}

impl Choice {
    pub fn new(offers: Vec<Offer>) -> Self {
        let mut own = HashMap::<String, Vec<usize>>::new();
        let mut common = Vec::new();
        for (number, offer) in offers.iter().enumerate() {
            match offer.only_node() {
                Some(node) => own.entry(node.to_owned()).or_default().push(number),
                None => common.push(number),
            }
        }
        Self { offers, own, common }
    }

    /// Returns the candidates that are accessible from a node.
    pub fn reached_from(&self, node: &str, labels: &Labels) -> Vec<&Offer> {
        let common =
            self.common.iter().filter(|number| self.offers[**number].is_reached_from(node, labels));
        let mut numbers: Vec<usize> =
            self.own.get(node).into_iter().flatten().chain(common).copied().collect();
        numbers.sort_unstable();
        numbers.into_iter().map(|number| &self.offers[number]).collect()
    }
}

/// The devices and cached selector results for one snapshot of the ResourceSlices.
#[derive(Default)]
pub struct Catalogue {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// All devices.
    pub offers: Arc<[Offer]>,
    /// Cached selector results: maps a list of expressions to the devices that match all of them.
    chosen: HashMap<Vec<String>, Arc<Choice>>,
}

impl Catalogue {
    /// Creates a catalogue with an empty selector cache.
    pub fn new(slices: BTreeMap<String, Arc<ResourceSlice>>, offers: Vec<Offer>) -> Self {
        Self { slices, offers: offers.into(), chosen: HashMap::new() }
    }

    /// Whether the catalogue was built from exactly these slices, compared by pointer.
    pub fn is_of(&self, slices: &BTreeMap<String, Arc<ResourceSlice>>) -> bool {
        self.slices.len() == slices.len()
            && self.slices.values().zip(slices.values()).all(|(one, other)| Arc::ptr_eq(one, other))
    }

    /// Returns the cached result for these selector expressions.
    pub fn chosen(&self, expressions: &[String]) -> Option<Arc<Choice>> {
        self.chosen.get(expressions).cloned()
    }

    /// Caches a selector result, clearing the cache first if it is full.
    pub fn remember(&mut self, expressions: Vec<String>, choice: Arc<Choice>) {
        if self.chosen.len() >= CHOICES_MAX {
            self.chosen.clear();
        }
        self.chosen.insert(expressions, choice);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use crate::plugins::dynamic_resources::tests::{
        claim, decide, exact_request, gpus, one, slice,
    };

    #[test]
    fn cel_cost_of_identical_selectors_is_charged_once_per_pod() {
        let mut all = gpus(10);
        let nested = |inner: String, number: usize| {
            format!("[1, 2, 3, 4, 5, 6, 7, 8, 9].all(n{number}, {inner})")
        };
        let costly = (0..4).fold("n0 + n1 + n2 + n3 > 0".to_owned(), nested);
        let request = |number: usize| {
            json!({
                "name": format!("r{number}"),
                "exactly": exact_request(1, &costly),
            })
        };
        let requests: Vec<Value> = (0..10).map(request).collect();
        claim(&mut all, "c", &json!({"requests": requests}), &json!({}));
        assert_eq!(decide(&all, &["c"]).unwrap().1.allocate[0].devices.len(), 10);
    }

    #[test]
    fn devices_published_later_are_allocatable() {
        let mut all = gpus(1);
        claim(&mut all, "c", &one(2, ""), &json!({}));
        assert!(decide(&all, &["c"]).is_err());
        let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 1});
        let devices = json!([{"name": "0"}, {"name": "1"}]);
        slice(
            &mut all,
            "a",
            &json!({
                "driver": "gpu.example.com",
                "pool": pool,
                "nodeName": "a",
                "devices": devices,
            }),
        );
        assert_eq!(decide(&all, &["c"]).unwrap().0, "a");
    }
}
