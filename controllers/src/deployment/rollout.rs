//! Performs a rollout: creates, reuses, scales and prunes ReplicaSets, and writes the Deployment's
//! status.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::resources::{DEPLOYMENTS, REPLICA_SETS};
use kontiki_client::{DeleteOptions, Error, Patch, events::EventType};
use serde_json::{Value, json};

use super::{
    DESIRED_REPLICAS, MAX_REPLICAS, REVISION, REVISION_HISTORY, replica_counts, revision, rollback,
    rolling::{self, Bounds},
    status, template,
};
use crate::{
    conditional_write::write_status,
    deployment::Context,
    indexers,
    model::{StrategyType, Workload},
    pod_control::Owner,
    run::{ignore_not_found, wait_for_cache},
};

/// Maximum length of the revision history annotation, in bytes.
const HISTORY_BYTES_MAX: usize = 2000;

/// A Deployment and its ReplicaSets during one sync.
pub struct Rollout<'a> {
    pub context: &'a Context,
    pub deployment: &'a Workload,
    /// The ReplicaSet that matches the current template.
    pub new: Option<Arc<Workload>>,
    /// The other ReplicaSets, oldest first.
    pub old: Vec<Arc<Workload>>,
}

fn desired_replicas(set: &Workload) -> Option<i64> {
    set.metadata.annotations.get(DESIRED_REPLICAS).and_then(|text| text.parse().ok())
}

/// Patches a ReplicaSet unless it has changed, and waits until the informer cache has the result.
pub async fn patch_replica_set(
    context: &Context,
    set: &Workload,
    mut patch: Value,
) -> Result<Arc<Workload>, Error> {
    let meta = &set.metadata;
    patch["metadata"]["resourceVersion"] = json!(meta.resource_version);
    let patched = context
        .client()
        .patch(REPLICA_SETS, &meta.namespace, &meta.name, None, Patch::Merge(patch))
        .await?;
    let is_updated = |cached: &Workload| cached.metadata.resource_version != meta.resource_version;
    wait_for_cache(|| {
        context
            .replica_sets
            .get(&meta.namespace, &meta.name)
            .is_none_or(|cached| is_updated(&cached))
    })
    .await;
    Ok(Arc::new(patched))
}

impl Rollout<'_> {
    fn bounds(&self) -> Bounds {
        Bounds::from_spec(&self.deployment.spec)
    }

    fn owner(&self) -> Owner<'_> {
        Owner { key: DEPLOYMENTS, meta: &self.deployment.metadata }
    }

    /// Performs the next step of the rollout.
    pub async fn advance(&mut self) -> Result<(), Error> {
        let bounds = self.bounds();
        if let Some(new) = self.new.clone() {
            // Sync the revision even while the Deployment is paused or waiting for old pods to
            // terminate.
            self.sync_new_replica_set(&new, self.next_revision()).await?;
        }
        if self.deployment.spec.paused || self.is_scaling_event(bounds) {
            return self.scale_proportionally(bounds).await;
        }
        if self.deployment.spec.strategy.r#type == StrategyType::Recreate {
            return self.recreate().await;
        }
        self.ensure_new_replica_set(bounds).await?;
        let Some(new) = self.new.clone() else { return Ok(()) };
        let old: Vec<_> = self.old.iter().map(|set| replica_counts(set)).collect();
        let new_replicas = rolling::new_replicas(bounds, replica_counts(&new), &old);
        if new_replicas != new.spec.replicas {
            return self.scale(&new, new_replicas, bounds).await;
        }
        for (set, replicas) in
            self.old.clone().iter().zip(rolling::old_replicas(bounds, replica_counts(&new), &old))
        {
            if replicas != set.spec.replicas {
                self.scale(set, replicas, bounds).await?;
            }
        }
        Ok(())
    }

    /// Whether `spec.replicas` has changed since an active ReplicaSet was last scaled.
    fn is_scaling_event(&self, bounds: Bounds) -> bool {
        let mut active = self.old.iter().chain(&self.new).filter(|set| set.spec.replicas > 0);
        active.any(|set| desired_replicas(set).is_some_and(|desired| desired != bounds.replicas))
    }

    async fn scale_proportionally(&mut self, bounds: Bounds) -> Result<(), Error> {
        let sets: Vec<_> = self.old.iter().chain(&self.new).cloned().collect();
        let active = sets.iter().filter(|set| set.spec.replicas > 0).count();
        if active > 1 && self.deployment.spec.strategy.r#type == StrategyType::Recreate {
            return Ok(());
        }
        let newest = self.new.is_some().then(|| sets.len() - 1);
        let counts: Vec<_> = sets.iter().map(|set| replica_counts(set)).collect();
        for (set, replicas) in
            sets.iter().zip(rolling::proportional_replicas(bounds, &counts, newest))
        {
            if replicas != set.spec.replicas
                || (set.spec.replicas > 0 && desired_replicas(set) != Some(bounds.replicas))
            {
                self.scale(set, replicas, bounds).await?;
            }
        }
        Ok(())
    }

    /// The Recreate strategy: all old pods terminate before any new one is created.
    async fn recreate(&mut self) -> Result<(), Error> {
        let bounds = self.bounds();
        let mut scaled_down = false;
        for set in self.old.clone().iter().filter(|set| set.spec.replicas > 0) {
            self.scale(set, 0, bounds).await?;
            scaled_down = true;
        }
        let has_running_pods = |set: &Arc<Workload>| {
            indexers::owned(&self.context.pods, &set.metadata).iter().any(|pod| !pod.is_terminal())
        };
        // A ReplicaSet's status may count pods that are not in the pod cache yet.
        if scaled_down
            || self.old.iter().any(|set| set.status.replicas > 0 || has_running_pods(set))
        {
            return Ok(());
        }
        self.ensure_new_replica_set(bounds).await?;
        match self.new.clone() {
            Some(new) if new.spec.replicas != bounds.replicas => {
                self.scale(&new, bounds.replicas, bounds).await
            }
            _ => Ok(()),
        }
    }

    /// The highest revision of the old ReplicaSets, plus one.
    fn next_revision(&self) -> i64 {
        self.old.iter().map(|set| revision(set)).max().unwrap_or(0) + 1
    }

    /// Creates the ReplicaSet for the current template if it does not exist.
    async fn ensure_new_replica_set(&mut self, bounds: Bounds) -> Result<(), Error> {
        if self.new.is_none() {
            self.create_replica_set(self.next_revision(), bounds).await
        } else {
            Ok(())
        }
    }

    /// Syncs an existing ReplicaSet's revision, annotations and `minReadySeconds` with the
    /// Deployment.
    async fn sync_new_replica_set(&mut self, new: &Arc<Workload>, next: i64) -> Result<(), Error> {
        let existing = &new.metadata.annotations;
        let mut annotations = template::inherited_annotations(&self.deployment.metadata);
        let current_revision = revision(new);
        if current_revision < next {
            annotations.insert(REVISION.to_owned(), next.to_string());
            if current_revision > 0 {
                let history = new.metadata.annotation(REVISION_HISTORY);
                let mut history = if history.is_empty() {
                    current_revision.to_string()
                } else {
                    format!("{history},{current_revision}")
                };
                while history.len() > HISTORY_BYTES_MAX {
                    let Some((_, rest)) = history.split_once(',') else { break };
                    history = rest.to_owned();
                }
                annotations.insert(REVISION_HISTORY.to_owned(), history);
            }
        }
        annotations.retain(|name, value| existing.get(name) != Some(value));
        let seconds = self.deployment.spec.min_ready_seconds;
        if !annotations.is_empty() || new.spec.min_ready_seconds != seconds {
            let patch = json!({
                "metadata": { "annotations": annotations },
                "spec": { "minReadySeconds": seconds },
            });
            self.new = Some(patch_replica_set(self.context, new, patch).await?);
        }
        self.set_deployment_revision(next.max(current_revision)).await
    }

    async fn create_replica_set(&mut self, next: i64, bounds: Bounds) -> Result<(), Error> {
        let meta = &self.deployment.metadata;
        let old: Vec<_> = self.old.iter().map(|set| replica_counts(set)).collect();
        let replicas = rolling::new_replicas(bounds, rolling::ReplicaCounts::default(), &old);
        let collisions = self.deployment.status.collision_count;
        let hash = template::hash(&self.deployment.spec.template, collisions);
        let body = template::replica_set(
            self.deployment,
            &hash,
            replicas,
            next,
            bounds,
            self.owner().controller(),
        );
        let name = template::name(&meta.name, &hash);
        match self.context.client().create::<Workload>(REPLICA_SETS, &meta.namespace, &body).await {
            Ok(created) => {
                self.new = Some(Arc::new(created));
                if replicas > 0 {
                    self.record_event(format!("Scaled up replica set {name} from 0 to {replicas}"));
                }
                wait_for_cache(|| self.context.replica_sets.get(&meta.namespace, &name).is_some())
                    .await;
                self.set_deployment_revision(next).await
            }
            Err(error) if error.is_already_exists() => {
                let existing_set: Workload =
                    self.context.client().get(REPLICA_SETS, &meta.namespace, &name).await?;
                let is_owned = existing_set.metadata.is_controlled_by(&meta.uid);
                if !(is_owned
                    && template::equal_ignoring_hash(
                        &existing_set.spec.template,
                        &self.deployment.spec.template,
                    ))
                {
                    // Hash collision: increment `collisionCount`, so that the retry uses a
                    // different hash.
                    let desired = json!({ "collisionCount": collisions + 1 });
                    write_status(
                        self.context,
                        DEPLOYMENTS,
                        meta,
                        &json!(self.deployment.status),
                        &desired,
                    )
                    .await?;
                }
                // Retry in either case; without a collision, the cache is merely stale.
                Err(error)
            }
            Err(error) => {
                if !error.is_namespace_terminating() {
                    let message = format!("Failed to create new replica set {name:?}: {error}");
                    self.owner().record_event(
                        self.context,
                        EventType::Warning,
                        status::CREATE_ERROR,
                        message.as_str(),
                    );
                    if let Some(desired) = status::create_error_patch(
                        self.deployment,
                        &name,
                        message,
                        Timestamp::now(),
                    ) {
                        write_status(
                            self.context,
                            DEPLOYMENTS,
                            meta,
                            &json!(self.deployment.status),
                            &desired,
                        )
                        .await?;
                    }
                }
                Err(error)
            }
        }
    }

    async fn set_deployment_revision(&self, current_revision: i64) -> Result<(), Error> {
        let meta = &self.deployment.metadata;
        if meta.annotation(REVISION) == current_revision.to_string() {
            return Ok(());
        }
        // Use the status subresource: changing an annotation on the main resource increments the
        // generation.
        let patch = Patch::Merge(
            json!({ "metadata": { "annotations": { REVISION: current_revision.to_string() } } }),
        );
        self.context
            .client()
            .patch::<()>(DEPLOYMENTS, &meta.namespace, &meta.name, Some("status"), patch)
            .await
    }

    async fn scale(
        &mut self,
        set: &Arc<Workload>,
        replicas: i64,
        bounds: Bounds,
    ) -> Result<(), Error> {
        let before = set.spec.replicas;
        let annotations = json!({
            DESIRED_REPLICAS: bounds.replicas.to_string(),
            MAX_REPLICAS: (bounds.replicas + bounds.surge).to_string(),
        });
        let patch =
            json!({ "metadata": { "annotations": annotations }, "spec": { "replicas": replicas } });
        patch_replica_set(self.context, set, patch).await?;
        if replicas != before {
            let direction = if replicas > before { "up" } else { "down" };
            self.record_event(format!(
                "Scaled {direction} replica set {} from {before} to {replicas}",
                set.metadata.name
            ));
        }
        Ok(())
    }

    fn record_event(&self, message: String) {
        self.owner().record_event(self.context, EventType::Normal, "ScalingReplicaSet", message);
    }

    /// Writes the status if it has changed. Returns the delay until the progress deadline.
    pub async fn sync_status(&self) -> Result<Option<Duration>, Error> {
        let sets: Vec<_> = self.old.iter().chain(&self.new).map(AsRef::as_ref).collect();
        let (status, requeue_after) = status::build(
            self.deployment,
            self.new.as_deref(),
            &sets,
            self.bounds(),
            Timestamp::now(),
        );
        write_status(
            self.context,
            DEPLOYMENTS,
            &self.deployment.metadata,
            &json!(self.deployment.status),
            &status,
        )
        .await?;
        Ok(requeue_after)
    }

    /// Records on each ReplicaSet whether it is a rollback target, if the Deployment has automatic
    /// rollback.
    pub async fn record_health(&mut self) -> Result<(), Error> {
        let rollback::ParsedSettings { settings, errors } =
            rollback::Settings::parse(&self.deployment.metadata);
        if self.deployment.status.observed_generation != self.deployment.metadata.generation {
            errors.into_iter().for_each(|error| {
                self.owner().record_event(
                    self.context,
                    EventType::Warning,
                    "InvalidAnnotation",
                    error,
                );
            });
        }
        let Some(settings) = settings else { return Ok(()) };
        for set in self.old.iter_mut().chain(&mut self.new) {
            let pods = indexers::owned(&self.context.pods, &set.metadata);
            if let Some((annotation, value)) = rollback::next_health_annotation(
                set,
                self.deployment.spec.replicas,
                &pods,
                settings,
                Timestamp::now(),
            ) {
                *set = patch_replica_set(
                    self.context,
                    set,
                    json!({ "metadata": { "annotations": { annotation: value.to_string() } } }),
                )
                .await?;
            }
        }
        Ok(())
    }

    /// Rolls back a failed revision, if the Deployment has automatic rollback. Returns when to
    /// check again.
    pub async fn roll_back_if_failed(&self) -> Result<Option<Duration>, Error> {
        let Some(new) = &self.new else { return Ok(None) };
        rollback::reconcile(self.context, self.deployment, new, &self.old).await
    }

    /// Deletes the oldest empty ReplicaSets beyond `revisionHistoryLimit`.
    pub async fn prune_history(&self) -> Result<(), Error> {
        let Some(limit) = self.deployment.spec.revision_history_limit else { return Ok(()) };
        let complete = self
            .new
            .as_ref()
            .is_some_and(|new| replica_counts(new).available >= self.deployment.spec.replicas);
        if !complete && !self.deployment.spec.paused {
            return Ok(());
        }
        let empty = |set: &&Arc<Workload>| {
            set.spec.replicas == 0 && set.status.replicas == 0 && !set.metadata.is_terminating()
        };
        let mut old: Vec<_> = self.old.iter().filter(empty).collect();
        let retained =
            rollback::retained_replica_sets(self.deployment, self.new.as_deref(), &self.old);
        old.retain(|set| !retained.iter().any(|exempt| exempt.metadata.uid == set.metadata.uid));
        old.sort_by_key(|set| revision(set));
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
        for set in old.into_iter().take(surplus) {
            let meta = &set.metadata;
            let options = DeleteOptions::with_uid(&meta.uid);
            ignore_not_found(
                self.context
                    .client()
                    .delete(REPLICA_SETS, &meta.namespace, &meta.name, &options)
                    .await,
            )?;
        }
        Ok(())
    }
}
