//! Keeps the built-in authorizers in sync with the watch cache.

use std::sync::Arc;

use kontiki_api::registry::{self, Resource};
use tokio_util::sync::CancellationToken;

use super::{Authorizer, authorizer::BuiltInAuthorizers, index::Index, node::Graph};
use crate::cache::{CachedObject, Caches, Change, ResourceCache, WindowCursor};

/// Maximum number of events read at a time.
const EVENT_BATCH_SIZE: usize = 256;
/// Group and plural of the resources that the authorizers watch.
const WATCHED: [(&str, &str); 8] = [
    ("rbac.authorization.k8s.io", "roles"),
    ("rbac.authorization.k8s.io", "clusterroles"),
    ("rbac.authorization.k8s.io", "rolebindings"),
    ("rbac.authorization.k8s.io", "clusterrolebindings"),
    ("", "pods"),
    ("", "persistentvolumes"),
    ("storage.k8s.io", "volumeattachments"),
    ("resource.k8s.io", "resourceslices"),
];

/// Starts syncing in the background; no role grants access until the cache is filled. `enabled`
/// selects the enabled authorizers.
pub fn start(
    caches: Arc<Caches>,
    enabled: BuiltInAuthorizers,
    cancel: CancellationToken,
) -> Arc<Authorizer> {
    let authorizer = Arc::new(Authorizer { enabled, ..Authorizer::default() });
    let task_authorizer = Arc::clone(&authorizer);
    tokio::spawn(async move {
        tokio::select! {
            () = cancel.cancelled() => {}
            () = run(&caches, &task_authorizer) => {}
        }
    });
    authorizer
}

async fn run(caches: &Caches, authorizer: &Authorizer) {
    let mut revision = caches.revision();
    let resource = |(group, plural): &(&str, &str)| -> Option<&'static Resource> {
        registry::find(group, "v1", plural)
    };
    let watched: Vec<_> = WATCHED.iter().filter_map(|path| caches.get(resource(path)?)).collect();
    let mut cursors: Option<Vec<WindowCursor>> = None;
    // The caches may have been filled before this task started.
    revision.mark_changed();
    while revision.changed().await.is_ok() {
        let synced_revision = *revision.borrow_and_update();
        if synced_revision == 0 {
            continue;
        }
        cursors = match cursors.take() {
            Some(mut cursors) => advance(&watched, &mut cursors, authorizer).then_some(cursors),
            None => None,
        }
        .or_else(|| Some(rebuild(&watched, authorizer)));
        authorizer.revision.send_replace(synced_revision);
    }
}

/// Applies new events. Returns false if some were dropped from the window, which requires a
/// rebuild.
fn advance(
    watched: &[Arc<ResourceCache>],
    cursors: &mut [WindowCursor],
    authorizer: &Authorizer,
) -> bool {
    for (cache, cursor) in watched.iter().zip(cursors) {
        loop {
            let Ok(events) = cache.read(cursor, EVENT_BATCH_SIZE) else { return false };
            if events.is_empty() {
                break;
            }
            for event in events {
                match &event.change {
                    Change::Put(new, Some(old))
                        if Graph::is_unchanged(&new.encoded, &old.encoded) => {}
                    Change::Put(object, _) => {
                        apply_object(Target::Live(authorizer), cache, object, true);
                    }
                    Change::Delete(object) => {
                        apply_object(Target::Live(authorizer), cache, object, false);
                    }
                }
            }
        }
    }
    true
}

fn rebuild(watched: &[Arc<ResourceCache>], authorizer: &Authorizer) -> Vec<WindowCursor> {
    let mut roles = Index::default();
    let mut graph = Graph::default();
    let mut cursors = Vec::new();
    for cache in watched {
        let (objects, cursor) = cache.snapshot_and_cursor();
        objects.values().for_each(|object| {
            apply_object(Target::Rebuilding(&mut roles, &mut graph), cache, object, true);
        });
        cursors.push(cursor);
    }
    *authorizer.roles.write() = roles;
    *authorizer.graph.write() = graph;
    cursors
}

/// The state that a change is applied to: the live authorizer, or its replacement during a rebuild.
enum Target<'a> {
    Live(&'a Authorizer),
    Rebuilding(&'a mut Index, &'a mut Graph),
}

fn apply_object(target: Target<'_>, cache: &ResourceCache, object: &CachedObject, exists: bool) {
    let key = &cache.resource.key;
    let namespace = object.namespace();
    let name = object.name();
    if key.group != "rbac.authorization.k8s.io" {
        let has_no_node = object.field(cache.resource, "spec.nodeName") == Some("");
        let value = (exists && !has_no_node).then(|| object.encoded.parts(Graph::PARTS));
        match target {
            Target::Live(authorizer) => {
                authorizer.graph.write().set(key.plural, namespace, name, value.as_ref());
            }
            Target::Rebuilding(_, graph) => graph.set(key.plural, namespace, name, value.as_ref()),
        }
        return;
    }
    let bytes = exists.then(|| object.encoded.bytes());
    let apply = |roles: &mut Index| match key.plural {
        "roles" | "clusterroles" => roles.set_role(namespace, name, bytes.as_deref()),
        _ => roles.set_binding(namespace, name, bytes.as_deref()),
    };
    match target {
        Target::Live(authorizer) => apply(&mut authorizer.roles.write()),
        Target::Rebuilding(roles, _) => apply(roles),
    }
}
