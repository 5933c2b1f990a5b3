//! Undoes the writes of a journal. Every undo request has a precondition, and is replanned if the
//! precondition fails.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    time::Duration,
};

use anyhow::{Context, Error, Result, bail, ensure};
use kontiki_api::{
    object::{meta, text},
    resources::{PERSISTENT_VOLUME_CLAIMS, PODS},
};
use kontiki_client::grpc;
use kontiki_proto::api::{self, PatchType};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{
    Journal, PreviousState, RecordedWrite,
    cascade::{self, Cascade},
    inventory::{CLAIM_KIND, Inventory, Scope},
    ownership, revert,
};
use crate::{
    changes::{
        apply::{configuration, progress::display_name, writer::patch_locally},
        readiness, requests,
        three_way::{self, Patch},
    },
    discovery::ResourceType,
    dry_run::DryRun,
    error,
    object::Object,
    output,
    session::Session,
    targets::Target,
};

/// How long the undo waits for a controller, for deletions to complete, or for an unavailable API
/// server.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const CONFIGURATION_KINDS: [&str; 3] = ["ConfigMap", "Secret", "ServiceAccount"];

pub struct Undo<'a> {
    session: &'a Session,
    journal: &'a Journal,
    inventories: HashMap<Scope, Inventory>,
    /// See [`Cascade`].
    undone: HashSet<String>,
    new_volumes: HashSet<String>,
    terminating: Vec<Object>,
    /// UIDs of the PVCs that were observed in use by a scheduled pod.
    used_claims: HashSet<String>,
    /// The writes that have not been undone: the reason for each, keyed by journal index.
    remaining: BTreeMap<usize, String>,
    /// Descriptions of the objects that controllers created for the apply and that were not
    /// deleted.
    leftovers: BTreeSet<String>,
    last_response_at: Instant,
}

/// Undo order: changed objects first, in apply order, then created objects in reverse, consumers
/// before their dependencies.
fn phase(write: &RecordedWrite) -> usize {
    match (&write.before, write.after.resource.kind.as_str()) {
        (PreviousState::Present(_) | PreviousState::Unknown, _) => 0,
        (_, kind) if CONFIGURATION_KINDS.contains(&kind) || kind == CLAIM_KIND => 2,
        (_, "PersistentVolume" | "CustomResourceDefinition") => 3,
        (_, "Namespace") => 4,
        _ => 1,
    }
}

/// Whether a request may succeed when it is planned and sent again.
fn is_transient(error: &Error) -> bool {
    match error::status(error) {
        Some(status) => matches!(status.code, 409 | 429 | 500..),
        None => error.chain().any(<dyn std::error::Error>::is::<grpc::Error>),
    }
}

impl<'a> Undo<'a> {
    pub fn new(session: &'a Session, journal: &'a Journal) -> Self {
        let is_new_volume = |write: &&RecordedWrite| {
            matches!(write.before, PreviousState::Absent)
                && write.after.resource.is("", "PersistentVolume")
        };
        Self {
            session,
            journal,
            inventories: HashMap::new(),
            undone: HashSet::new(),
            new_volumes: journal
                .writes
                .iter()
                .filter(is_new_volume)
                .map(|write| write.after.name().to_owned())
                .collect(),
            terminating: Vec::new(),
            used_claims: HashSet::new(),
            remaining: (0..journal.writes.len())
                .map(|index| (index, "interrupted".to_owned()))
                .collect(),
            leftovers: BTreeSet::new(),
            last_response_at: Instant::now(),
        }
    }

    pub async fn run(&mut self) {
        let writes = &self.journal.writes;
        let mut order: Vec<usize> = (0..writes.len()).collect();
        order.sort_by_key(|index| {
            (
                phase(&writes[*index]),
                if phase(&writes[*index]) == 0 { *index } else { writes.len() - index },
            )
        });
        // A new quota or webhook may reject a restore until it is deleted, so failed undos get a
        // second attempt.
        for is_last_pass in [false, true] {
            order.retain(|index| self.remaining.contains_key(index));
            for indexes in
                order.chunk_by(|left, right| phase(&writes[*left]) == phase(&writes[*right]))
            {
                self.inventories.clear();
                for index in indexes {
                    self.undo(*index, is_last_pass).await;
                }
            }
        }
        let wait = async {
            for object in &self.terminating {
                drop(wait_until_deleted(self.session, object).await);
            }
        };
        if timeout(WAIT_TIMEOUT, wait).await.is_err() {
            output::stderr_line("Some of the deleted objects are still terminating.");
        }
        drop(timeout(WAIT_TIMEOUT, self.find_retained_claims()).await);
    }

    /// Prints the changes that were not undone, and a summary.
    pub fn finish(&self) {
        for (index, reason) in &self.remaining {
            output::stderr_line(format_args!(
                "  {} not undone: {reason}",
                self.name(&self.journal.writes[*index].after)
            ));
        }
        self.leftovers.iter().for_each(|line| output::stderr_line(format_args!("  {line}")));
        let total = self.journal.writes.len() + self.leftovers.len();
        match self.remaining.len() + self.leftovers.len() {
            0 => output::stderr_line("All changes were undone."),
            remaining => output::stderr_line(format_args!(
                "error: {remaining} of {total} changes were not undone"
            )),
        }
    }

    fn name(&self, object: &Object) -> String {
        display_name(object, &self.session.namespace)
    }

    async fn undo(&mut self, index: usize, is_last_pass: bool) {
        let write = &self.journal.writes[index];
        let mut attempts = 0;
        let result = loop {
            let error = match Box::pin(self.try_undo(write)).await {
                Err(error) if is_transient(&error) => error,
                result => {
                    self.last_response_at = Instant::now();
                    break result;
                }
            };
            // A webhook that the apply has registered fails with 500 until a later step deletes it.
            let is_webhook =
                !is_last_pass && error::status(&error).is_some_and(|status| status.code == 500);
            if is_webhook || self.last_response_at.elapsed() > WAIT_TIMEOUT {
                break Err(error);
            }
            self.inventories.clear();
            requests::back_off(&mut attempts).await;
        };
        match result {
            Ok(operation) => {
                output::stderr_line(format_args!("  {} {operation}", self.name(&write.after)));
                self.remaining.remove(&index);
            }
            Err(error) => drop(self.remaining.insert(index, format!("{error:#}"))),
        }
    }

    async fn try_undo(&mut self, write: &RecordedWrite) -> Result<String> {
        match (&write.before, requests::read(self.session, &write.after).await?) {
            (PreviousState::Absent, None) => {
                Ok(if write.is_confirmed { "deleted" } else { "unchanged" }.to_owned())
            }
            (PreviousState::Absent, Some(live)) => self.delete(write, live).await,
            (PreviousState::Present(before), Some(live)) => self.revert(before, write, &live).await,
            (PreviousState::Present(_), None) => bail!("another client has deleted it"),
            (PreviousState::Unknown, _) => bail!("another client wrote it during the apply"),
        }
    }

    async fn load_cascade(&mut self, object: &Object) -> Result<Cascade<'_>> {
        let scope = Scope::for_object(object);
        if !self.inventories.contains_key(&scope) {
            let inventory = Inventory::read(self.session, &scope).await?;
            let is_scheduled = |pod: &&Object| pod.value["spec"]["nodeName"].is_string();
            let is_used = |claim: &&Object| {
                inventory
                    .objects_of_kind("Pod")
                    .filter(is_scheduled)
                    .any(|pod| cascade::refers_to(&pod.value["spec"]["volumes"], claim))
            };
            self.used_claims.extend(
                inventory
                    .objects_of_kind(CLAIM_KIND)
                    .filter(is_used)
                    .map(|claim| claim.uid().to_owned()),
            );
            self.inventories.insert(scope.clone(), inventory);
        }
        let inventory = &self.inventories[&scope];
        let baseline = &self.journal.baseline;
        Ok(Cascade { inventory, baseline, undone: &self.undone, new_volumes: &self.new_volumes })
    }

    async fn revert(
        &mut self,
        before: &Value,
        write: &RecordedWrite,
        live: &Object,
    ) -> Result<String> {
        let mut after = write.after.clone();
        if !write.is_confirmed {
            // The write's outcome is unknown, so compute its result locally. Only fields that still
            // hold the written values are reverted.
            after = patch_locally(
                &Object::new(&live.resource, before.clone()),
                &configuration::patch(&after.value, before)?,
            )?;
            meta::copy(&mut after.value, &live.value, "managedFields");
        }
        let mut reverted =
            revert::revert(before, &after.value, &live.value, &self.journal.manager)?;
        if revert::deletes_scaled_claims(&reverted.object)
            && let Err(reason) = self.load_cascade(live).await?.check_scale(live, &reverted.object)
        {
            for field in ["replicas", "ordinals", "persistentVolumeClaimRetentionPolicy"] {
                reverted.keep_live_value(&live.value, "spec", field, &format!("{reason:#}"));
            }
        }
        let current = ownership::without_server_fields(&live.value);
        let mut restored = live.clone();
        if reverted.object != current {
            restored =
                self.patch(live, three_way::patch(&current, &reverted.object, &current)).await?;
        }
        if reverted.object != current || reverted.not_reverted.is_empty() && write.is_confirmed {
            self.restore_ownership(ownership::rebase(before, &after.value, &live.value), &restored)
                .await?;
        }
        if live.resource.is("apps", "StatefulSet")
            && reverted.object["spec"]["template"] == before["spec"]["template"]
        {
            let replaced =
                timeout(WAIT_TIMEOUT, replace_broken_pods(self.session, before, &after)).await;
            if let Err(error) = replaced.context("timed out").flatten() {
                reverted.not_reverted.push(format!("any pod of the failed revision ({error:#})"));
            }
        }
        ensure!(
            reverted.not_reverted.is_empty(),
            "restored except for {}",
            reverted.not_reverted.join("; ")
        );
        self.undone.insert(live.uid().to_owned());
        Ok(if ownership::without_server_fields(before)
            == ownership::without_server_fields(&after.value)
        {
            "unchanged"
        } else {
            "restored"
        }
        .to_owned())
    }

    async fn patch(&self, live: &Object, mut patch: Patch) -> Result<Object> {
        patch.body["metadata"]["resourceVersion"] = live.resource_version().into();
        requests::decode(
            live,
            &requests::patch(
                self.session,
                live,
                "",
                &patch,
                DryRun::None.options(&self.journal.manager),
            )
            .await?,
        )
    }

    /// Restores `managedFields`. The reverting patch took ownership of fields from their original
    /// managers, which would cause conflicts in those managers' next server-side apply.
    async fn restore_ownership(&self, entries: Vec<Value>, restored: &Object) -> Result<()> {
        let base = json!({"metadata": {"managedFields": entries}});
        let mut live = restored.clone();
        let mut attempts = 0;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let mut entries = ownership::rebase(&base, &restored.value, &live.value);
            if entries == ownership::entries(&live.value) {
                return Ok(());
            }
            // Clearing `managedFields` requires a single empty entry; the server ignores an empty
            // list.
            entries.resize(entries.len().max(1), json!({}));
            let patch = Patch {
                type_: PatchType::MergePatch,
                body: json!({"metadata": {"uid": restored.uid(), "managedFields": entries}}),
            };
            match self.patch(&live, patch).await {
                Err(error) if is_transient(&error) && Instant::now() < deadline => {
                    requests::back_off(&mut attempts).await;
                }
                result => {
                    return result
                        .map(drop)
                        .context("restored except for the ownership of its fields");
                }
            }
            live = requests::read(self.session, restored).await.ok().flatten().unwrap_or(live);
        }
    }

    async fn delete(&mut self, write: &RecordedWrite, live: Object) -> Result<String> {
        if write.is_confirmed {
            ensure!(live.uid() == write.after.uid(), "another client has replaced it");
            ensure!(
                !ownership::is_changed_by_client(&write.after.value, &live.value),
                "another client has changed it since"
            );
        } else {
            let is_created_by_apply = ownership::contains(&live.value, &write.after.value)
                && ownership::client_entries(&live.value).count() <= 1;
            ensure!(
                is_created_by_apply,
                "the response to its creation was lost, and it may be another client's"
            );
        }
        if phase(write) == 2 {
            self.check_unused(&live).await?;
        }
        let deletion = self.load_cascade(&live).await?.plan(&live)?;
        if phase(write) == 2 {
            self.check_no_other_user(&live).await?;
        }
        // First check with a dry run that the dependents can be deleted. Otherwise orphaned pods
        // would keep running without a controller.
        for dependent in deletion.generated.iter().filter(|dependent| {
            deletion.orphans_dependents && readiness::is_workload(&dependent.resource)
        }) {
            self.send_delete(dependent, api::DeleteOptions { dry_run: true, ..Default::default() })
                .await?;
        }
        let mut pending = self.delete_and_find_orphans(&live, live.resource_version()).await?;
        while let Some(dependent) = pending.pop() {
            match self.delete_and_find_orphans(&dependent, "").await {
                Ok(orphans) => pending.extend(orphans),
                Err(error) => drop(
                    self.leftovers.insert(format!("{} stays: {error:#}", self.name(&dependent))),
                ),
            }
        }
        Ok(deletion.foreign_dependent.map_or_else(
            || "deleted".to_owned(),
            |dependent| format!("deleted; what it had adopted stays, such as {dependent}"),
        ))
    }

    /// Fails if a workload that was not undone still refers to the object.
    async fn check_unused(&self, object: &Object) -> Result<()> {
        let remaining = self.remaining.keys().map(|index| &self.journal.writes[*index].after);
        for workload in remaining.filter(|other| other.namespace() == object.namespace()) {
            if cascade::mentions(&workload.value["spec"], object.name())
                && let Some(live) = requests::read(self.session, workload).await?
            {
                ensure!(
                    !cascade::mentions(&live.value["spec"], object.name()),
                    "{} refers to it",
                    workload.reference()
                );
            }
        }
        Ok(())
    }

    /// Fails if another client's object refers to `object`, or if `object` is a provisioned PVC
    /// that no observed pod has used, which suggests that another client used it.
    async fn check_no_other_user(&mut self, object: &Object) -> Result<()> {
        let Cascade { inventory, undone, .. } = self.load_cascade(object).await?;
        let is_foreign = |other: &&Object| {
            !undone.contains(other.uid())
                && ownership::client_entries(&other.value).next().is_some()
        };
        if let Some(user) = inventory
            .objects
            .iter()
            .filter(is_foreign)
            .find(|other| cascade::refers_to(&other.value["spec"], object))
        {
            bail!("{} refers to it", user.reference());
        }
        let is_provisioned =
            text(&object.value, "/spec/volumeName") == format!("pvc-{}", object.uid());
        ensure!(
            !is_provisioned || self.used_claims.contains(object.uid()),
            "another client may have written to its volume"
        );
        Ok(())
    }

    /// Deletes one object, and returns the orphans that are to be deleted next.
    async fn delete_and_find_orphans(
        &mut self,
        object: &Object,
        resource_version: &str,
    ) -> Result<Vec<Object>> {
        let deletion = self.load_cascade(object).await?.plan(object)?;
        let propagation_policy =
            if deletion.orphans_dependents { "Orphan" } else { "Background" }.to_owned();
        let options = api::DeleteOptions {
            resource_version: resource_version.to_owned(),
            propagation_policy,
            ..Default::default()
        };
        self.send_delete(object, options).await?;
        self.undone.insert(object.uid().to_owned());
        self.terminating.push(object.clone());
        if !deletion.orphans_dependents {
            self.undone
                .extend(deletion.generated.iter().map(|dependent| dependent.uid().to_owned()));
        }
        if !deletion.orphans_dependents
            || deletion.generated.is_empty() && !object.value["spec"]["template"].is_object()
        {
            return Ok(Vec::new());
        }
        // The controller may create more dependents until it observes the deletion.
        timeout(WAIT_TIMEOUT, wait_until_deleted(self.session, object))
            .await
            .context("it is still terminating, and its dependents stay")??;
        self.inventories.clear();
        let was_owned = |other: &Object| {
            deletion.generated.iter().any(|dependent| {
                dependent.uid() == other.uid() && requests::is_owned_by(dependent, object)
            })
        };
        let cascade = self.load_cascade(object).await?;
        let orphans = cascade
            .inventory
            .objects
            .iter()
            .filter(|other| was_owned(other) || cascade::is_dependent(other, object));
        let mut orphans: Vec<Object> =
            orphans.filter(|orphan| cascade.is_disposable(orphan, object)).cloned().collect();
        // The caller pops from the end, and a claim must be deleted after its pod.
        orphans.sort_by_key(|orphan| orphan.resource.kind != CLAIM_KIND);
        Ok(orphans)
    }

    async fn send_delete(&self, object: &Object, options: api::DeleteOptions) -> Result<()> {
        match requests::delete(
            self.session,
            object,
            api::DeleteOptions { uid: object.uid().to_owned(), ..options },
        )
        .await
        {
            Err(error) if !error::is_not_found(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Reports the claims that a StatefulSet created during the apply and that outlive the undo.
    async fn find_retained_claims(&mut self) {
        let sets = self.journal.writes.iter().map(|write| &write.after);
        for set in sets.filter(|set| set.value["spec"]["volumeClaimTemplates"].is_array()) {
            let all_claims =
                Target::all(&ResourceType::builtin(&PERSISTENT_VOLUME_CLAIMS), set.namespace());
            let Ok(claims) = self.session.list(&all_claims).await else {
                self.leftovers.insert(format!(
                    "any new claims of {} stay: they cannot be listed",
                    self.name(set)
                ));
                continue;
            };
            for claim in claims
                .items
                .iter()
                .filter(|claim| cascade::claim_ordinal(&set.value, claim).is_some())
            {
                if !self.journal.baseline.may_include(claim)
                    && !self.undone.contains(claim.uid())
                    && !meta::is_deleting(&claim.value)
                {
                    self.leftovers.insert(format!(
                        "{} is new, and is left to the retention policy of {}",
                        self.name(claim),
                        set.reference()
                    ));
                }
            }
        }
    }
}

/// Waits until the object is deleted. Polls, because the user may not have permission to watch.
async fn wait_until_deleted(session: &Session, object: &Object) -> Result<()> {
    let mut attempts = 0;
    loop {
        match requests::read(session, object).await {
            Ok(live) if live.as_ref().is_none_or(|live| live.uid() != object.uid()) => {
                return Ok(());
            }
            Err(error) if !is_transient(&error) => return Err(error),
            _ => requests::back_off(&mut attempts).await,
        }
    }
}

/// Deletes the unready pods of a failed StatefulSet revision. The controller does not replace an
/// unready pod, even after the template is reverted.
///
/// <https://kubernetes.io/docs/concepts/workloads/controllers/statefulset/#forced-rollback>
async fn replace_broken_pods(session: &Session, before: &Value, after: &Object) -> Result<()> {
    if before["spec"]["template"] == after.value["spec"]["template"] {
        return Ok(());
    }
    let observed = |live: Option<Value>| {
        Ok(Some(live.context("it was deleted")?).filter(readiness::is_observed))
    };
    let restored = requests::watch_until(session, after, observed).await?;
    let known_revisions = [
        text(before, "/status/currentRevision"),
        text(before, "/status/updateRevision"),
        text(&restored, "/status/updateRevision"),
    ];
    for pod in requests::list_selected(session, after, &ResourceType::builtin(&PODS)).await? {
        let is_new = meta::label(&pod.value, "controller-revision-hash")
            .is_some_and(|revision| !known_revisions.contains(&revision));
        if is_new
            && requests::is_owned_by(&pod, after)
            && readiness::true_condition(&pod.value, "Ready").is_none()
        {
            let deleted = requests::delete(
                session,
                &pod,
                api::DeleteOptions { uid: pod.uid().to_owned(), ..Default::default() },
            )
            .await;
            // With parallel pod management, the controller may already have replaced the pod.
            if !deleted.as_ref().is_err_and(|error| {
                error::status(error).is_some_and(|status| matches!(status.code, 404 | 409))
            }) {
                deleted?;
            }
        }
    }
    Ok(())
}
