//! Receives the changes of Services from the reflectors, and remembers recently removed endpoints.
//!
//! A pod that is deleted by force leaves no trace in its EndpointSlice, and that can happen before
//! its node has been silent for long enough.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::model::{Conditions, Endpoint, EndpointSlice};

/// How long a removal is remembered. Another pod may get the address later.
const REMOVAL_TTL: Duration = Duration::from_mins(1);
const REMOVALS_MAX: usize = 1024;

#[derive(Default)]
pub struct Changes {
    notify: Notify,
    /// Slices that hold only removed endpoints, oldest first.
    removals: Mutex<VecDeque<(Instant, Arc<EndpointSlice>)>>,
}

impl Changes {
    pub fn services_changed(&self) {
        self.notify.notify_one();
    }

    pub fn slice_changed(&self, old: &EndpointSlice, new: Option<&EndpointSlice>, now: Instant) {
        let remaining = new.iter().flat_map(|slice| &slice.endpoints);
        let remaining: HashSet<_> = remaining.map(|endpoint| &endpoint.addresses).collect();
        let conditions =
            Conditions { ready: Some(false), serving: Some(false), terminating: Some(true) };
        let endpoints: Vec<_> = old
            .endpoints
            .iter()
            .filter(|endpoint| !remaining.contains(&endpoint.addresses))
            .map(|endpoint| Endpoint { conditions: conditions.clone(), ..endpoint.clone() })
            .collect();
        let mut removals = self.removals.lock();
        if !endpoints.is_empty() {
            let slice = EndpointSlice {
                metadata: old.metadata.clone(),
                address_type: old.address_type.clone(),
                endpoints,
                ports: old.ports.clone(),
            };
            removals.push_back((now, Arc::new(slice)));
        }
        while removals.len() > REMOVALS_MAX
            || removals.front().is_some_and(|(removed_at, _)| now >= *removed_at + REMOVAL_TTL)
        {
            removals.pop_front();
        }
    }

    pub(super) async fn wait(&self) {
        self.notify.notified().await;
    }

    /// Returns the recently removed endpoints, marked as terminating, in copies of their slices.
    pub(super) fn removed_endpoints(&self, now: Instant) -> Vec<Arc<EndpointSlice>> {
        let removals = self.removals.lock();
        let recent = removals.iter().filter(|(removed_at, _)| now < *removed_at + REMOVAL_TTL);
        recent.map(|(_, slice)| Arc::clone(slice)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::index::tests::slice;

    #[test]
    fn removals_are_bounded_in_age_and_number() {
        let endpoints = json!([{ "addresses": ["10.0.0.1"] }, { "addresses": ["10.0.0.2"] }]);
        let old = slice("web", json!({ "endpoints": endpoints }));
        let new = slice("web", json!({ "endpoints": [endpoints[0]] }));
        let changes = Changes::default();
        let now = Instant::now();
        changes.slice_changed(&old, Some(&old), now);
        assert!(changes.removed_endpoints(now).is_empty());
        (0..=REMOVALS_MAX).for_each(|_| changes.slice_changed(&old, Some(&new), now));
        let removed = changes.removed_endpoints(now);
        assert_eq!(removed.len(), REMOVALS_MAX);
        assert_eq!(removed[0].endpoints.len(), 1);
        assert_eq!(removed[0].endpoints[0].addresses, ["10.0.0.2"]);
        assert!(changes.removed_endpoints(now + REMOVAL_TTL).is_empty());
    }
}
