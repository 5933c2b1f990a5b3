//! Caches whether any webhook or policy has rules for a resource and operation. Most writes match
//! none and skip rule matching.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;
use serde_json::Value;

use super::matching;
use crate::admission::Request;

/// Cache key: storage prefix (shared by equivalent versions), group, plural, subresource and
/// operation.
type CacheKey = [&'static str; 5];

/// Cached match results for one snapshot of the configurations or policies.
#[derive(Default)]
pub struct Prefilter(RwLock<MatchCache>);

#[derive(Default)]
struct MatchCache {
    /// The snapshot, compared by address. The weak reference prevents that address from being
    /// reused.
    snapshot: Weak<Vec<Arc<Value>>>,
    results: ahash::HashMap<CacheKey, bool>,
}

impl Prefilter {
    /// Whether the request may match any object in `objects`. `rules` extracts an object's rule
    /// lists.
    pub fn may_match(
        &self,
        objects: &Arc<Vec<Arc<Value>>>,
        rules: fn(&Value) -> Vec<&Value>,
        request: &Request<'_>,
    ) -> bool {
        if objects.is_empty() || request.is_reduced() {
            return false;
        }
        let Some(kind) = cache_key(request) else { return true };
        let is_current =
            |cached: &MatchCache| std::ptr::eq(cached.snapshot.as_ptr(), Arc::as_ptr(objects));
        if let Some(cached) = Some(self.0.read())
            .filter(|cached| is_current(cached))
            .and_then(|cached| cached.results.get(&kind).copied())
        {
            return cached;
        }
        let may_match = objects
            .iter()
            .flat_map(|object| rules(object))
            .any(|rules| matching::may_match(rules, request));
        let mut cached = self.0.write();
        if !is_current(&cached) {
            *cached = MatchCache { snapshot: Arc::downgrade(objects), ..MatchCache::default() };
        }
        cached.results.insert(kind, may_match);
        may_match
    }
}

/// Returns `None` for an unknown subresource, so that clients cannot grow the cache with arbitrary
/// names.
fn cache_key(request: &Request<'_>) -> Option<CacheKey> {
    let resource = request.resource;
    let mut subresources =
        resource.subresources.iter().map(|subresource| subresource.name).chain([""]);
    let subresource = subresources.find(|name| *name == request.subresource)?;
    Some([
        &resource.prefix,
        resource.key.group,
        resource.key.plural,
        subresource,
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
            let objects = Arc::new(vec![Arc::new(
                json!([{"apiGroups": [group], "resources": [plural], "operations": ["UPDATE"]}]),
            )]);
            let create = Operation::Create;
            let update = Operation::Update;
            let results = [
                (PODS, "", update),
                (PODS, "status", update),
                (PODS, "", create),
                (NODES, "", update),
                (EVENTS, "", update),
            ];
            let check = |(key, subresource, operation)| {
                let mut request = Request::new(
                    &user,
                    registry::find_by_key(&key).unwrap(),
                    operation,
                    "default",
                    "a",
                );
                request.subresource = subresource;
                prefilter.may_match(&objects, |rules| vec![rules], &request)
            };
            assert_eq!(
                results.map(check),
                results.map(check),
                "cached results equal freshly computed results"
            );
            results.map(check)
        };
        assert_eq!(lookup("", "pods"), [true, false, false, false, false]);
        assert_eq!(lookup("", "pods/status"), [false, true, false, false, false]);
        assert_eq!(lookup("events.k8s.io", "events"), [false, false, false, false, true]);
    }
}
