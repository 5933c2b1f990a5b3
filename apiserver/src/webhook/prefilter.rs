//! Caches whether any webhook or policy has rules for a resource and operation. Most writes match
//! none and skip rule matching.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use serde_json::Value;

use super::matching;
use crate::admission::Request;

/// Cache key: storage prefix (shared by equivalent versions), group, plural, subresource and
/// operation.
type Kind = [&'static str; 5];

/// Cached match results for one snapshot of the configurations or policies.
#[derive(Default)]
pub struct Prefilter(RwLock<Known>);

#[derive(Default)]
struct Known {
    /// The snapshot, compared by address. The weak reference prevents that address from being
    /// reused.
    of: Weak<Vec<Arc<Value>>>,
    kinds: ahash::HashMap<Kind, bool>,
}

impl Prefilter {
    /// Whether the request may match any object in `all`. `rules` extracts an object's rule lists.
    pub fn may_match(
        &self,
        all: &Arc<Vec<Arc<Value>>>,
        rules: fn(&Value) -> Vec<&Value>,
        request: &Request<'_>,
    ) -> bool {
        if all.is_empty() || request.is_reduced() {
            return false;
        }
        let Some(kind) = kind(request) else { return true };
        let is_current = |known: &Known| std::ptr::eq(known.of.as_ptr(), Arc::as_ptr(all));
        if let Some(known) = Some(self.0.read())
            .filter(|known| is_current(known))
            .and_then(|known| known.kinds.get(&kind).copied())
        {
            return known;
        }
        let may_match =
            all.iter().flat_map(|one| rules(one)).any(|rules| matching::may_match(rules, request));
        let mut known = self.0.write();
        if !is_current(&known) {
            *known = Known { of: Arc::downgrade(all), ..Known::default() };
        }
        known.kinds.insert(kind, may_match);
        may_match
    }
}

/// Returns `None` for an unknown subresource, so that clients cannot grow the cache with arbitrary
/// names.
fn kind(request: &Request<'_>) -> Option<Kind> {
    let resource = request.resource;
    let mut parts = resource.subresources.iter().map(|part| part.name).chain([""]);
    let part = parts.find(|name| *name == request.subresource)?;
    Some([
        &resource.prefix,
        resource.key.group,
        resource.key.plural,
        part,
        request.operation.name(),
    ])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::{
        registry,
        resources::{EVENTS, NODES, PODS},
    };
    use serde_json::json;

    use super::*;
    use crate::{admission::Operation, auth::UserInfo};

    #[test]
    fn results_are_cached_per_request_kind_until_rules_change() {
        let prefilter = Prefilter::default();
        let user = UserInfo::apiserver();
        let lookup = |group: &str, plural: &str| {
            let all = Arc::new(vec![Arc::new(
                json!([{"apiGroups": [group], "resources": [plural], "operations": ["UPDATE"]}]),
            )]);
            let create = Operation::Create;
            let update = Operation::Update;
            let kinds = [
                (PODS, "", update),
                (PODS, "status", update),
                (PODS, "", create),
                (NODES, "", update),
                (EVENTS, "", update),
            ];
            let ask = |(key, subresource, operation)| {
                let mut request =
                    Request::new(&user, registry::of(&key).unwrap(), operation, "default", "a");
                request.subresource = subresource;
                prefilter.may_match(&all, |rules| vec![rules], &request)
            };
            assert_eq!(
                kinds.map(ask),
                kinds.map(ask),
                "cached results equal freshly computed results"
            );
            kinds.map(ask)
        };
        assert_eq!(lookup("", "pods"), [true, false, false, false, false]);
        assert_eq!(lookup("", "pods/status"), [false, true, false, false, false]);
        assert_eq!(lookup("events.k8s.io", "events"), [false, false, false, false, true]);
    }
}
