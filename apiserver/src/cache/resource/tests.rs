//! Tests of event windows, snapshots and event delivery to watchers.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::{cache::decode_object, encryption::Encryption};
use kontiki_api::{
    registry,
    selector::{FieldSelector, LabelSelector},
};

impl ResourceCache {
    pub(crate) fn put(&self, object: CachedObject) {
        self.apply(object.revision, [Update::Put(Arc::new(object))]);
    }

    pub(crate) fn delete(&self, key: &str, revision: i64) {
        self.apply(revision, [Update::Delete(key)]);
    }
}

fn cache() -> ResourceCache {
    ResourceCache::new(
        registry::find("", "v1", "configmaps").unwrap(),
        "/registry/configmaps/".into(),
    )
}

fn put(cache: &ResourceCache, name: &str, revision: i64) {
    let stored = format!(
        r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{{"name":"{name}","namespace":"a"}}}}"#
    );
    let key = format!("/registry/configmaps/a/{name}");
    cache.put(
        decode_object(&Encryption::default(), cache.resource, &key, &stored.into(), revision)
            .unwrap(),
    );
}

#[test]
fn window_returns_each_later_event_once() {
    let cache = cache();
    put(&cache, "x", 5);
    let mut cursor = cache.cursor_after(5).unwrap();
    put(&cache, "y", 6);
    cache.delete("/registry/configmaps/a/x", 7);
    let events = cache.read(&mut cursor, 10).unwrap();
    assert_eq!(events.iter().map(|event| event.revision).collect::<Vec<_>>(), [6, 7]);
    assert!(cache.read(&mut cursor, 10).unwrap().is_empty());
    assert!(cache.get("/registry/configmaps/a/x").is_none());
}

#[test]
fn reading_evicted_events_fails_with_too_old_error() {
    let cache = cache();
    let mut slow = cache.cursor_after(0).unwrap();
    for revision in 1..=(WINDOW_EVENTS_MAX as i64 + 1) {
        put(&cache, "x", revision);
    }
    assert_eq!(cache.read(&mut slow, 1).unwrap_err(), WindowError::TooOld);
    assert_eq!(cache.cursor_after(0).unwrap_err(), WindowError::TooOld);
    assert!(cache.cursor_after(1).is_ok());
}

#[test]
fn snapshot_is_unaffected_by_later_writes() {
    let cache = cache();
    put(&cache, "x", 1);
    let (before, revision) = cache.snapshot_and_revision();
    put(&cache, "y", 2);
    assert_eq!((before.len(), revision, cache.snapshot().len()), (1, 1, 2));
}

fn take_revisions(subscription: &Subscription) -> Vec<i64> {
    subscription.take(10).unwrap().iter().map(|event| event.revision).collect()
}

#[test]
fn watcher_receives_only_events_in_its_scope() {
    let cache = Arc::new(cache());
    put(&cache, "x", 1);
    let name = |name: &str| WatchScope::Object(format!("/registry/configmaps/a/{name}"));
    let x = cache.subscribe(name("x"), 0).unwrap();
    let y = cache.subscribe(name("y"), 0).unwrap();
    let namespace =
        cache.subscribe(WatchScope::Namespace("/registry/configmaps/a/".into()), 1).unwrap();
    let other =
        cache.subscribe(WatchScope::Namespace("/registry/configmaps/b/".into()), 1).unwrap();
    put(&cache, "y", 2);
    cache.delete("/registry/configmaps/a/x", 3);
    assert_eq!((take_revisions(&x), take_revisions(&y)), (vec![1, 3], vec![2]));
    assert_eq!((take_revisions(&namespace), take_revisions(&other)), (vec![2, 3], vec![]));
}

/// The cost of a write must not depend on unrelated watchers. Counts notifications with 1,000
/// per-node pod watches.
#[test]
fn write_notifies_only_matching_field_watchers() {
    let resource = registry::find("", "v1", "pods").unwrap();
    let cache = Arc::new(ResourceCache::new(resource, "/registry/pods/".into()));
    let field = resource
        .strategy
        .selectable_fields()
        .iter()
        .position(|field| *field == "spec.nodeName")
        .unwrap();
    let watch_node =
        |node: usize| cache.subscribe(WatchScope::Field(field, format!("n{node}")), 0).unwrap();
    let watchers: Vec<_> = (0..1000).map(watch_node).collect();
    let pod = |node: &str, revision: i64| {
        let stored = serde_json::json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": {"name": "p", "namespace": "a"},
            "spec": {"nodeName": node},
        });
        let stored = stored.to_string().into();
        cache.put(
            decode_object(
                &Encryption::default(),
                resource,
                "/registry/pods/a/p",
                &stored,
                revision,
            )
            .unwrap(),
        );
    };
    pod("n7", 1);
    assert_eq!(cache.notification_count(), 1);
    // Moving the pod notifies the watchers of both the old and the new node.
    pod("n8", 2);
    assert_eq!(cache.notification_count(), 3);
    assert_eq!(
        (take_revisions(&watchers[7]), take_revisions(&watchers[8]), take_revisions(&watchers[9])),
        (vec![1, 2], vec![2], vec![])
    );
    drop(watchers);
    pod("n8", 3);
    assert_eq!(cache.notification_count(), 3);
}

/// Watches 1,000 label values in one namespace, and one of them also cluster-wide and in another
/// namespace.
#[test]
fn write_notifies_only_matching_label_watchers() {
    let cache = Arc::new(cache());
    let watch = |namespace: &str, selector: &str, revision: i64| {
        let selector = LabelSelector::parse(selector).unwrap();
        cache
            .subscribe(
                WatchScope::for_request(
                    cache.resource,
                    namespace,
                    &selector,
                    &FieldSelector::default(),
                ),
                revision,
            )
            .unwrap()
    };
    let put = |app: &str, revision: i64| {
        let stored = serde_json::json!({"metadata": {"labels": {"app": app, "tier": "web"}}})
            .to_string()
            .into();
        cache.put(
            decode_object(
                &Encryption::default(),
                cache.resource,
                "/registry/configmaps/a/x",
                &stored,
                revision,
            )
            .unwrap(),
        );
    };
    let watchers: Vec<_> = (0..1000).map(|app| watch("a", &format!("tier,app={app}"), 0)).collect();
    let [all_namespaces, other_namespace, tier] =
        [("", "app=7"), ("b", "app=7"), ("a", "tier=web")]
            .map(|(namespace, selector)| watch(namespace, selector, 0));
    put("7", 1);
    assert_eq!(cache.notification_count(), 3);
    put("8", 2);
    cache.delete("/registry/configmaps/a/x", 3);
    assert_eq!(
        [&watchers[7], &watchers[8], &watchers[9]].map(take_revisions),
        [vec![1, 2], vec![2, 3], vec![]]
    );
    assert_eq!(
        [&all_namespaces, &other_namespace, &tier].map(take_revisions),
        [vec![1, 2], vec![], vec![1, 2, 3]]
    );
    assert_eq!(
        take_revisions(&watch("a", "app=7", 1)),
        [2],
        "a later watcher replays the event from the window"
    );
}

#[test]
fn slow_watcher_gets_resource_version_too_old_error() {
    let cache = Arc::new(cache());
    let slow = cache.subscribe(WatchScope::Everything, 0).unwrap();
    for revision in 1..=(WINDOW_EVENTS_MAX as i64 + 2) {
        put(&cache, "x", revision);
    }
    assert_eq!(slow.take(1).unwrap_err(), WindowError::TooOld);
}

#[test]
fn watcher_gets_resource_version_too_old_error_after_cache_reset() {
    let cache = Arc::new(cache());
    let watcher = cache.subscribe(WatchScope::Everything, 0).unwrap();
    // The window lacks the events between the old and the new state.
    cache.reset(Vec::new(), BTreeMap::new(), 9);
    put(&cache, "x", 10);
    assert_eq!(watcher.take(10).unwrap_err(), WindowError::TooOld);
}

#[test]
fn event_batch_never_splits_a_revision() {
    let cache = Arc::new(cache());
    let slow = cache.subscribe(WatchScope::Everything, 0).unwrap();
    for (name, revision) in [("x", 5), ("y", 5), ("z", 5), ("x", 6)] {
        put(&cache, name, revision);
    }
    assert_eq!(
        slow.take(2).unwrap().iter().map(|event| event.revision).collect::<Vec<_>>(),
        [5, 5, 5]
    );
    assert_eq!(take_revisions(&slow), [6]);
}

#[test]
fn window_position_is_invalid_after_a_relist() {
    let cache = cache();
    put(&cache, "x", 1);
    let (_, mut cursor) = cache.snapshot_and_cursor();
    cache.reset(Vec::new(), BTreeMap::new(), 5);
    assert_eq!(cache.read(&mut cursor, 1).unwrap_err(), WindowError::TooOld);
}
