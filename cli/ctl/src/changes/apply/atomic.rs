//! `--atomic`: records the writes of an apply and undoes them.
//!
//! A changed object gets the inverse of the apply's own change, so that later changes by controllers stay.
//!
//! Invariant: only objects that did not exist before the apply are deleted, with their UID as a precondition.

use std::{collections::HashMap, time::Duration};

use anyhow::{Context, Result};
use kontiki_api::{
    object::{meta, text},
    resources::{PERSISTENT_VOLUMES, PODS, REPLICA_SETS},
};
use kontiki_proto::api::{self, Outcome};
use serde_json::Value;

use super::{interrupt::Interrupts, progress::display_name, writer::Entry};
use crate::{
    changes::{
        readiness, requests,
        three_way::{self, Patch},
    },
    discovery::ResourceType,
    dry_run::DryRun,
    error,
    object::Object,
    output,
    session::Session,
};

const FIELD_MANAGER: &str = "kubectl-client-side-apply";
/// How long a restore waits for a controller or for deleted objects to go. It has succeeded either way.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of an object before the apply.
enum Before {
    Absent,
    Present(Value),
    /// Another client created the object between the apply's read and its write.
    Unknown,
}

struct Write {
    before: Before,
    /// The object after the apply's last write, or the manifest if the result of that write is uncertain.
    after: Object,
    is_certain: bool,
}

/// The objects that an apply has or may have changed, in the order of their first write.
#[derive(Default)]
pub struct Journal {
    writes: Vec<Write>,
    indexes: HashMap<(String, String), usize>,
}

impl Journal {
    /// Records the result of one manifest.
    pub fn record(&mut self, entry: &Entry) {
        let (before, after, outcome) = match entry {
            Entry::Done(done) if done.is_changed() => (&done.before, &done.after, Some(done.outcome)),
            Entry::Failed { uncertain: Some(uncertain), .. } => (&uncertain.1, &uncertain.0, None),
            Entry::Done(_) | Entry::Failed { .. } => return,
        };
        let before = match (before, outcome) {
            (Some(before), _) => Before::Present(before.value.clone()),
            (None, Some(Outcome::Updated)) => Before::Unknown,
            (None, _) => Before::Absent,
        };
        let write = Write { before, after: after.clone(), is_certain: outcome.is_some() };
        let index = *self.indexes.entry((after.namespace().to_owned(), after.reference())).or_insert(self.writes.len());
        match self.writes.get_mut(index) {
            Some(first) => (first.after, first.is_certain) = (write.after, write.is_certain),
            None => self.writes.push(write),
        }
    }

    /// Undoes the writes and reports each on standard error. A further signal stops it.
    pub async fn restore(self, session: &Session, interrupts: &mut Interrupts) {
        if self.writes.is_empty() {
            return output::note("Nothing was changed.");
        }
        output::note("Restoring the previous state (--atomic):");
        let mut restore = Restore { session, remaining: self.writes.len(), deleted: Vec::new(), kept_claims: Vec::new() };
        tokio::select! {
            () = restore.undo_all(&self.writes) => {}
            () = interrupts.next() => output::note("error: interrupted again"),
        }
        match restore.remaining {
            0 => output::note("All changes were undone."),
            remaining => output::note(format_args!("error: {remaining} of {} changes were not undone", self.writes.len())),
        }
    }
}

struct Restore<'a> {
    session: &'a Session,
    remaining: usize,
    deleted: Vec<Object>,
    /// The namespaces of the claims that were not deleted.
    kept_claims: Vec<String>,
}

impl Restore<'_> {
    /// Changed objects are restored in the order of the apply, which puts configuration before the workloads that read it.
    async fn undo_all(&mut self, writes: &[Write]) {
        let (created, changed): (Vec<_>, Vec<_>) = writes.iter().partition(|write| matches!(write.before, Before::Absent));
        // A new quota or webhook may reject a restore until it is deleted, so what fails gets a second attempt.
        let mut failed = Vec::new();
        for write in changed.into_iter().chain(created.into_iter().rev()) {
            if self.undo(write).await.is_err() {
                failed.push(write);
            }
        }
        for write in failed {
            if let Err(error) = self.undo(write).await {
                error::report(&error.context(format!("cannot restore {}", display_name(&write.after, &self.session.namespace))));
            }
        }
        let wait = async {
            for object in &self.deleted {
                drop(requests::wait_until_gone(self.session, object).await);
            }
        };
        if tokio::time::timeout(CLEANUP_TIMEOUT, wait).await.is_err() {
            output::note("Some of the deleted objects are still terminating.");
        }
    }

    async fn undo(&mut self, write: &Write) -> Result<()> {
        let after = if write.is_certain { Some(write.after.clone()) } else { requests::read(self.session, &write.after).await? };
        let operation = match (&write.before, after) {
            (_, None) => "unchanged".to_owned(),
            (Before::Absent, Some(after)) => self.delete(after).await?,
            (Before::Present(before), Some(after)) => self.revert(before, &after).await?.to_owned(),
            (Before::Unknown, Some(_)) => anyhow::bail!("another client created it during the apply"),
        };
        output::note(format_args!("  {} {operation}", display_name(&write.after, &self.session.namespace)));
        self.remaining -= 1;
        Ok(())
    }

    async fn revert(&self, before: &Value, after: &Object) -> Result<&'static str> {
        let Some(patch) = inverse(before, &after.value) else { return Ok("unchanged") };
        requests::patch(self.session, after, "", &patch, DryRun::None.options(FIELD_MANAGER)).await?;
        if after.resource.is("apps", "StatefulSet") {
            let replaced = tokio::time::timeout(CLEANUP_TIMEOUT, replace_broken_pods(self.session, before, after)).await;
            if let Err(error) = replaced.context("timed out").flatten() {
                output::note(format_args!("Warning: {} may keep a pod of the failed revision: {error:#}", after.reference()));
            }
        }
        Ok("restored")
    }

    async fn delete(&mut self, object: Object) -> Result<String> {
        if object.resource.is("", "Namespace") && self.kept_claims.iter().any(|namespace| namespace == object.name()) {
            anyhow::bail!("it holds a claim that was kept");
        }
        if let Some(volume) = endangered_volume(self.session, &object).await {
            self.kept_claims.push(object.namespace().to_owned());
            anyhow::bail!("deleting it would delete persistentvolume/{volume}, which existed before");
        }
        let orphans = has_adopted(self.session, &object).await;
        let propagation_policy = if orphans { "Orphan" } else { "Background" }.to_owned();
        let options = api::DeleteOptions { uid: object.uid().to_owned(), propagation_policy, ..Default::default() };
        match requests::delete(self.session, &object, options).await {
            Err(error) if !error::is_not_found(&error) => return Err(error),
            Ok(response) if requests::decode(&object, &response).is_ok_and(|left| meta::is_deleting(&left.value)) => {
                self.deleted.push(object);
            }
            _ => {}
        }
        Ok(if orphans { "deleted; its pods stay, because it had adopted existing ones" } else { "deleted" }.to_owned())
    }
}

/// The patch that turns `after` back into `before`; `None` if they have the same content.
fn inverse(before: &Value, after: &Value) -> Option<Patch> {
    let [before, after] = [before, after].map(|object| {
        let mut object = object.clone();
        for field in ["resourceVersion", "generation", "managedFields"] {
            meta::remove(&mut object, field);
        }
        object
    });
    let mut patch = (before != after).then(|| three_way::patch(&after, &before, &after))?;
    // The UID is immutable, which makes it a precondition.
    patch.body["metadata"]["uid"] = meta::uid(&before).into();
    Some(patch)
}

fn is_older(object: &Value, than: &Object) -> bool {
    meta::text(object, "creationTimestamp") < meta::text(&than.value, "creationTimestamp")
}

/// Whether a new workload owns older pods or ReplicaSets, which the garbage collector would delete with it.
async fn has_adopted(session: &Session, workload: &Object) -> bool {
    if !readiness::is_workload(&workload.resource) || workload.resource.kind == "Pod" {
        return false;
    }
    let dependents = ResourceType::builtin(if workload.resource.kind == "Deployment" { &REPLICA_SETS } else { &PODS });
    let selected = requests::selected(session, workload, &dependents).await.unwrap_or_default();
    selected.iter().any(|dependent| requests::is_owned_by(dependent, workload) && is_older(&dependent.value, workload))
}

/// The name of an older volume that a new claim is bound to, if the volume is deleted when it is released.
async fn endangered_volume(session: &Session, claim: &Object) -> Option<String> {
    if !claim.resource.is("", "PersistentVolumeClaim") {
        return None;
    }
    let live = requests::read(session, claim).await.ok()??;
    let name = Some(text(&live.value, "/spec/volumeName")).filter(|name| !name.is_empty())?;
    let volume = session.get(&ResourceType::builtin(&PERSISTENT_VOLUMES), "", name).await.ok()?.value;
    (volume["spec"]["persistentVolumeReclaimPolicy"] != "Retain" && is_older(&volume, claim)).then(|| name.to_owned())
}

/// The StatefulSet controller does not replace a pod that is not ready, even after its template was reverted.
///
/// <https://kubernetes.io/docs/concepts/workloads/controllers/statefulset/#forced-rollback>
async fn replace_broken_pods(session: &Session, before: &Value, after: &Object) -> Result<()> {
    if before["spec"]["template"] == after.value["spec"]["template"] {
        return Ok(());
    }
    let observed = |live: Option<Value>| Ok(Some(live.context("it was deleted")?).filter(readiness::is_observed));
    let restored = requests::watch_until(session, after, observed).await?;
    let known = [text(before, "/status/currentRevision"), text(&restored, "/status/updateRevision")];
    for pod in requests::selected(session, after, &ResourceType::builtin(&PODS)).await? {
        let is_new = meta::label(&pod.value, "controller-revision-hash").is_some_and(|revision| !known.contains(&revision));
        if is_new && requests::is_owned_by(&pod, after) && readiness::true_condition(&pod.value, "Ready").is_none() {
            requests::delete(session, &pod, api::DeleteOptions { uid: pod.uid().to_owned(), ..Default::default() }).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_inverse_touches_only_what_the_apply_changed() {
        let object = |version: &str, data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"uid": "u", "resourceVersion": version}, "data": data});
        let before = object("1", json!({"changed": "a", "removed": "a", "same": "a"}));
        let after = object("2", json!({"changed": "b", "added": "b", "same": "a"}));
        let expected = json!({"metadata": {"uid": "u"}, "data": {"changed": "a", "removed": "a", "added": null}});
        assert_eq!(inverse(&before, &after).unwrap().body, expected);
        assert_eq!(inverse(&before, &object("2", before["data"].clone())), None);
    }
}
