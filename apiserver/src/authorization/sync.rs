//! Keeps the built-in authorizers in sync with the watch cache.

use std::sync::Arc;

use kontiki_api::registry::{self, Resource};
use tokio_util::sync::CancellationToken;

use super::{Authorizer, authorizer::Rules, index::Index, node::Graph};
use crate::cache::{CachedObject, Caches, Change, ResourceCache, Window};

/// Maximum number of events read at a time.
const BATCH: usize = 256;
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

/// Starts syncing in the background; no role grants access until the cache is filled. `rules`
/// selects the enabled authorizers.
pub fn start(caches: Arc<Caches>, rules: Rules, cancel: CancellationToken) -> Arc<Authorizer> {
    let authorizer = Arc::new(Authorizer { rules, ..Authorizer::default() });
    let kept = Arc::clone(&authorizer);
    tokio::spawn(async move {
        tokio::select! {
            () = cancel.cancelled() => {}
            () = run(&caches, &kept) => {}
        }
    });
    authorizer
}

async fn run(caches: &Caches, authorizer: &Authorizer) {
    let mut revision = caches.revision();
    let resource = |(group, plural): &(&str, &str)| -> Option<&'static Resource> {
        registry::find(group, "v1", plural)
    };
    let followed: Vec<_> = WATCHED.iter().filter_map(|path| caches.of(resource(path)?)).collect();
    let mut windows: Option<Vec<Window>> = None;
    // The caches may have been filled before this task started.
    revision.mark_changed();
    while revision.changed().await.is_ok() {
        let reached = *revision.borrow_and_update();
        if reached == 0 {
            continue;
        }
        windows = match windows.take() {
            Some(mut windows) => advance(&followed, &mut windows, authorizer).then_some(windows),
            None => None,
        }
        .or_else(|| Some(rebuild(&followed, authorizer)));
        authorizer.revision.send_replace(reached);
    }
}

/// Applies new events. Returns false if some were dropped from the window, which requires a
/// rebuild.
fn advance(
    followed: &[Arc<ResourceCache>],
    windows: &mut [Window],
    authorizer: &Authorizer,
) -> bool {
    for (cache, window) in followed.iter().zip(windows) {
        loop {
            let Ok(events) = cache.read(window, BATCH) else { return false };
            if events.is_empty() {
                break;
            }
            for event in events {
                match &event.change {
                    Change::Put(new, Some(old))
                        if Graph::is_unchanged(&new.encoded, &old.encoded) => {}
                    Change::Put(object, _) => set(Target::Shared(authorizer), cache, object, true),
                    Change::Delete(object) => set(Target::Shared(authorizer), cache, object, false),
                }
            }
        }
    }
    true
}

fn rebuild(followed: &[Arc<ResourceCache>], authorizer: &Authorizer) -> Vec<Window> {
    let mut roles = Index::default();
    let mut graph = Graph::default();
    let mut windows = Vec::new();
    for cache in followed {
        let (objects, window) = cache.snapshot_and_window();
        objects
            .values()
            .for_each(|object| set(Target::Own(&mut roles, &mut graph), cache, object, true));
        windows.push(window);
    }
    *authorizer.roles.write() = roles;
    *authorizer.graph.write() = graph;
    windows
}

/// The state that a change is applied to: the live authorizer, or its replacement during a rebuild.
enum Target<'a> {
    Shared(&'a Authorizer),
    Own(&'a mut Index, &'a mut Graph),
}

fn set(target: Target<'_>, cache: &ResourceCache, object: &CachedObject, there: bool) {
    let key = &cache.resource.key;
    let namespace = object.namespace();
    let name = object.name();
    if key.group != "rbac.authorization.k8s.io" {
        let has_no_node = object.field(cache.resource, "spec.nodeName") == Some("");
        let value = (there && !has_no_node).then(|| object.encoded.parts(Graph::PARTS));
        match target {
            Target::Shared(authorizer) => {
                authorizer.graph.write().set(key.plural, namespace, name, value.as_ref())
            }
            Target::Own(_, graph) => graph.set(key.plural, namespace, name, value.as_ref()),
        }
        return;
    }
    let bytes = there.then(|| object.encoded.bytes());
    let apply = |roles: &mut Index| match key.plural {
        "roles" | "clusterroles" => roles.set_role(namespace, name, bytes.as_deref()),
        _ => roles.set_binding(namespace, name, bytes.as_deref()),
    };
    match target {
        Target::Shared(authorizer) => apply(&mut authorizer.roles.write()),
        Target::Own(roles, _) => apply(roles),
    }
}
