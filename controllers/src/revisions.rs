//! ControllerRevisions: the template history of DaemonSets and StatefulSets, used for rollback.
//!
//! Finds a template's revision among the owner's own and orphaned revisions, and creates or
//! renumbers it if needed. Invariant: the revision of the current template has the highest number.

use std::sync::Arc;

use kontiki_api::resources::CONTROLLER_REVISIONS;
use kontiki_client::{DeleteOptions, Error, Patch};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    context::BaseContext,
    indexers,
    model::{Meta, Selector, objects},
    pod_control::{self, Owner, template_labels},
    run::{ignore_not_found, wait_for_cache},
    shared_informer::SharedInformer,
};

/// Label that names the revision of a pod.
pub const REVISION_HASH: &str = "controller-revision-hash";
/// The hash alphabet. It has no vowels, to avoid accidental words.
const HASH_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// Maximum length of the owner's name within a revision's name.
const PREFIX_MAX: usize = 223;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ControllerRevision {
    pub metadata: Meta,
    /// A patch that restores the template.
    pub data: Value,
    pub revision: i64,
}

objects!(ControllerRevision);

impl ControllerRevision {
    /// The stored pod template.
    pub fn template(&self) -> Value {
        let mut template = self.data["spec"]["template"].clone();
        if let Some(fields) = template.as_object_mut() {
            fields.remove("$patch");
        }
        template
    }
}

/// Encodes a template as a revision's `data`.
fn revision_data(template: &Value) -> Value {
    let mut template = template.clone();
    template["$patch"] = json!("replace");
    json!({ "spec": { "template": template } })
}

/// Compares revision data, treating null as absent: older API servers write null for unset
/// timestamps.
fn data_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Object(fields), Value::Object(others)) => {
            fields.iter().all(|(name, value)| data_equal(value, &right[name.as_str()]))
                && others.iter().all(|(name, value)| value.is_null() || fields.contains_key(name))
        }
        (Value::Array(items), Value::Array(others)) => {
            items.len() == others.len()
                && items.iter().zip(others).all(|(left, right)| data_equal(left, right))
        }
        _ => left == right,
    }
}

/// FNV-1 of the revision data and the collision count, encoded with `HASH_ALPHABET`.
fn hash(data: &Value, collisions: i64) -> String {
    // Object keys are ordered, so equal templates serialize identically.
    let text = format!("{data}{collisions}");
    let sum = text
        .bytes()
        .fold(0x811c_9dc5_u32, |sum, byte| sum.wrapping_mul(0x0100_0193) ^ u32::from(byte));
    sum.to_string()
        .bytes()
        .map(|digit| char::from(HASH_ALPHABET[usize::from(digit) % HASH_ALPHABET.len()]))
        .collect()
}

/// How to update the history for a template.
#[derive(Clone, Debug, PartialEq)]
enum RevisionAction {
    /// The newest revision matches.
    Keep(Arc<ControllerRevision>),
    /// An older revision matches, and gets this new number.
    Renumber(Arc<ControllerRevision>, i64),
    /// No revision matches, so one is created with this number.
    Create(i64),
}

/// `revisions` must be sorted by number.
fn choose_action(revisions: &[Arc<ControllerRevision>], data: &Value) -> RevisionAction {
    let Some(newest) = revisions.last() else { return RevisionAction::Create(1) };
    let next = newest.revision + 1;
    match revisions.iter().rfind(|revision| data_equal(&revision.data, data)) {
        Some(existing) if existing.metadata.name == newest.metadata.name => {
            RevisionAction::Keep(Arc::clone(existing))
        }
        Some(existing) => RevisionAction::Renumber(Arc::clone(existing), next),
        None => RevisionAction::Create(next),
    }
}

/// The history after it has been brought up to date.
pub struct History {
    /// The revision of the current template.
    pub update: Arc<ControllerRevision>,
    /// All revisions, oldest first.
    pub revisions: Vec<Arc<ControllerRevision>>,
    /// The number of hash collisions, for `status.collisionCount`.
    pub collisions: i64,
}

impl History {
    /// Finds a revision by name.
    pub fn find(&self, name: &str) -> Option<&Arc<ControllerRevision>> {
        self.revisions.iter().find(|revision| revision.metadata.name == name)
    }
}

/// Updates an owner's history. Returns `None` if the owner turns out to be deleted. `hash_label` is
/// the label that carries a revision's hash.
pub async fn sync(
    context: &BaseContext,
    cache: &SharedInformer<ControllerRevision>,
    owner: Owner<'_>,
    selector: &Selector,
    template: &Value,
    collisions: i64,
    hash_label: &str,
) -> Result<Option<History>, Error> {
    let candidates = indexers::owned_and_orphaned(cache, owner.meta);
    let claim = pod_control::claim(owner.meta, candidates, |candidate: &ControllerRevision| {
        selector.matches(&candidate.metadata.labels)
    });
    let mut revisions =
        pod_control::adopt_and_release(context, owner, CONTROLLER_REVISIONS, claim, &[]).await?;
    revisions.sort_by_key(|candidate| {
        (candidate.revision, candidate.metadata.creation_timestamp, candidate.metadata.name.clone())
    });
    let data = revision_data(template);
    let namespace = &owner.meta.namespace;
    let (update, collisions) = match choose_action(&revisions, &data) {
        RevisionAction::Keep(revision) => (revision, collisions),
        RevisionAction::Renumber(revision, revision_number) => {
            let name = &revision.metadata.name;
            let patch = Patch::Merge(json!({
                "metadata": { "uid": revision.metadata.uid },
                "revision": revision_number,
            }));
            let renumbered =
                context.client().patch(CONTROLLER_REVISIONS, namespace, name, None, patch).await?;
            wait_for_cache(|| {
                cache
                    .get(namespace, name)
                    .is_none_or(|candidate| candidate.revision == revision_number)
            })
            .await;
            revisions.retain(|candidate| candidate.metadata.name != *name);
            let renumbered = Arc::new(renumbered);
            revisions.push(Arc::clone(&renumbered));
            (renumbered, collisions)
        }
        RevisionAction::Create(revision_number) => {
            // Do not create a revision for a deleted owner, whose existing revision may just have
            // been orphaned. A duplicate revision would make a recreated owner replace every pod.
            if !owner.is_live(context).await? {
                return Ok(None);
            }
            let (created, collisions) = create_revision(
                context,
                cache,
                owner,
                template,
                &data,
                revision_number,
                collisions,
                hash_label,
            )
            .await?;
            revisions.push(Arc::clone(&created));
            (created, collisions)
        }
    };
    Ok(Some(History { update, revisions, collisions }))
}

async fn create_revision(
    context: &BaseContext,
    cache: &SharedInformer<ControllerRevision>,
    owner: Owner<'_>,
    template: &Value,
    data: &Value,
    revision_number: i64,
    mut collisions: i64,
    hash_label: &str,
) -> Result<(Arc<ControllerRevision>, i64), Error> {
    let meta = owner.meta;
    loop {
        let hash = hash(data, collisions);
        let prefix: String = meta.name.chars().take(PREFIX_MAX).collect();
        let name = format!("{prefix}-{hash}");
        let mut labels = template_labels(template);
        labels.insert(hash_label.to_owned(), hash);
        let body = json!({
            "apiVersion": "apps/v1",
            "kind": "ControllerRevision",
            "metadata": {
                "name": name,
                "labels": labels,
                "annotations": meta.annotations,
                "ownerReferences": [owner.controller()],
            },
            "data": data,
            "revision": revision_number,
        });
        match context
            .client()
            .create::<ControllerRevision>(CONTROLLER_REVISIONS, &meta.namespace, &body)
            .await
        {
            Ok(created) => {
                wait_for_cache(|| cache.get(&meta.namespace, &name).is_some()).await;
                return Ok((Arc::new(created), collisions));
            }
            Err(error) if error.is_already_exists() => {
                let existing: ControllerRevision =
                    context.client().get(CONTROLLER_REVISIONS, &meta.namespace, &name).await?;
                // A matching orphaned revision was left behind, with its pods, by an earlier owner
                // of the same name. Reuse it: a later sync adopts it once it is in the cache.
                let is_orphan = existing.metadata.controller().is_none();
                if (is_orphan || existing.metadata.is_controlled_by(&meta.uid))
                    && data_equal(&existing.data, data)
                {
                    return Ok((Arc::new(existing), collisions));
                }
                collisions += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// The oldest unused revisions in excess of `limit`, the history limit.
fn surplus(
    revisions: &[Arc<ControllerRevision>],
    is_in_use: impl Fn(&ControllerRevision) -> bool,
    limit: i64,
) -> Vec<Arc<ControllerRevision>> {
    let Ok(limit) = usize::try_from(limit) else { return Vec::new() };
    let unused: Vec<_> =
        revisions.iter().filter(|revision| !is_in_use(revision)).cloned().collect();
    let count = unused.len().saturating_sub(limit);
    unused.into_iter().take(count).collect()
}

/// Deletes the unused revisions in excess of `limit`, the history limit.
pub async fn truncate(
    context: &BaseContext,
    history: &History,
    is_in_use: impl Fn(&ControllerRevision) -> bool,
    limit: i64,
) -> Result<(), Error> {
    for revision in surplus(&history.revisions, is_in_use, limit) {
        let meta = &revision.metadata;
        let options = DeleteOptions::with_uid(&meta.uid);
        ignore_not_found(
            context
                .client()
                .delete(CONTROLLER_REVISIONS, &meta.namespace, &meta.name, &options)
                .await,
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revision(name: &str, revision_number: i64, image: &str) -> Arc<ControllerRevision> {
        Arc::new(ControllerRevision {
            metadata: Meta { name: name.into(), ..Meta::default() },
            data: revision_data(&json!({ "spec": { "image": image } })),
            revision: revision_number,
        })
    }

    #[test]
    fn rolled_back_template_gets_highest_revision_number() {
        let revisions = [revision("a", 1, "one"), revision("b", 2, "two")];
        assert_eq!(choose_action(&[], &revisions[0].data), RevisionAction::Create(1));
        assert_eq!(
            choose_action(&revisions, &revisions[1].data),
            RevisionAction::Keep(Arc::clone(&revisions[1]))
        );
        assert_eq!(
            choose_action(&revisions, &revisions[0].data),
            RevisionAction::Renumber(Arc::clone(&revisions[0]), 3)
        );
        assert_eq!(
            choose_action(&revisions, &revision_data(&json!({}))),
            RevisionAction::Create(3)
        );
        let mut foreign = (*revisions[1]).clone();
        foreign.data["spec"]["template"]["metadata"] = json!({ "creationTimestamp": null });
        let mut expected = revisions[1].data.clone();
        expected["spec"]["template"]["metadata"] = json!({});
        let foreign = Arc::new(foreign);
        let mut labelled = expected.clone();
        labelled["spec"]["template"]["metadata"]["labels"] = json!({ "a": "b" });
        assert_eq!(choose_action(&[Arc::clone(&foreign)], &labelled), RevisionAction::Create(3));
        assert_eq!(
            choose_action(&[Arc::clone(&foreign)], &expected),
            RevisionAction::Keep(foreign),
            "no new rollout starts"
        );
        assert_eq!(revisions[0].template(), json!({ "spec": { "image": "one" } }));
    }

    #[test]
    fn oldest_unused_revisions_are_deleted_first() {
        let revisions = [
            revision("a", 1, "1"),
            revision("b", 2, "2"),
            revision("c", 3, "3"),
            revision("d", 4, "4"),
        ];
        let live = |entry: &ControllerRevision| ["a", "d"].contains(&entry.metadata.name.as_str());
        let names = |kept| {
            surplus(&revisions, live, kept)
                .iter()
                .map(|entry| entry.metadata.name.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(1), ["b"]);
        assert_eq!(names(0), ["b", "c"]);
        assert_eq!(names(10), Vec::<String>::new());
    }

    #[tokio::test(start_paused = true)]
    async fn orphaned_revision_missing_from_cache_is_not_a_collision() {
        let template = json!({
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "a", "image": "i"}]},
        });
        let mut set = json!({
            "apiVersion": "apps/v1",
            "kind": "StatefulSet",
            "metadata": {"name": "web", "namespace": "n"},
            "spec": {
                "replicas": 1,
                "selector": {"matchLabels": {"app": "web"}},
                "template": template,
            },
        });
        kontiki_api::registry::find_kind("apps/v1", "StatefulSet")
            .expect("a kind")
            .clean(&mut set)
            .expect("a set");
        let kept = revision_data(&set["spec"]["template"]);
        let name = format!("web-{}", hash(&kept, 0));
        let path: &'static str =
            format!("/apis/apps/v1/namespaces/n/controllerrevisions/{name}").leak();
        let already_exists = json!({
            "kind": "Status",
            "status": "Failure",
            "reason": "AlreadyExists",
            "message": "taken",
            "code": 409,
        });
        let orphan = json!({"metadata": {"name": name}, "data": kept, "revision": 1});
        let responses = [
            ("POST /apis/apps/v1/namespaces/n/controllerrevisions", already_exists),
            (path, orphan),
        ];
        let has_revision_label = |pod: &Value| pod["metadata"]["labels"][REVISION_HASH] == name;
        crate::testing::run_until_object_matches(
            &[crate::stateful_set::start],
            [set],
            responses,
            ("v1/pods", "n/web-0"),
            has_revision_label,
        )
        .await;
    }

    #[test]
    fn a_collision_changes_the_hash() {
        let data = revision_data(&json!({}));
        assert_ne!(hash(&data, 0), hash(&data, 1));
        assert!(hash(&data, 0).bytes().all(|byte| HASH_ALPHABET.contains(&byte)));
    }
}
