//! One attempt of an update: mutating admission, preparation by the kind's strategy, validation,
//! and validating admission.

use jiff::Timestamp;
use kontiki_api::{
    field::FieldError,
    managed,
    object::{self, Pointer, meta},
    registry::Resource,
    resources::NAMESPACES,
    status::Status,
};
use serde_json::{Value, json};

use super::{
    hooks::{Hooks, on_remove},
    managed_fields,
    write::{FieldManagement, Stage, WriteTarget, dedup_owner_references, reject_if_invalid},
};
use crate::{
    admission::Request,
    metrics::cel,
    service::ApiServer,
    storage::{KeyClaims, keys},
};

/// The inputs of an update that stay the same across commit attempts.
pub(super) struct UpdateAttempt<'a> {
    pub server: &'a ApiServer,
    pub resource: &'static Resource,
    pub target: WriteTarget,
    pub field_management: FieldManagement<'a>,
    pub request: &'a Request<'a>,
}

/// An admitted and validated update, ready to commit.
pub(super) struct AdmittedUpdate {
    pub object: Value,
    /// Additional keys that the update claims or releases.
    pub key_claims: KeyClaims,
    /// Whether the update deletes the object: it is terminating and has no finalizers or grace
    /// period left.
    pub should_delete: bool,
}

impl UpdateAttempt<'_> {
    /// Runs mutating admission, the strategy's preparation, validation and validating admission on
    /// an update from `old` to `new`.
    pub async fn admit_and_validate(
        &self,
        mut new: Value,
        old: &Value,
        hooks: &Hooks<'_>,
    ) -> Result<AdmittedUpdate, Status> {
        self.check_preconditions(&new, old)?;
        if matches!(meta::resource_version(&new), "" | "0") {
            meta::copy(&mut new, old, "resourceVersion");
        }
        object::before_update(&mut new, old);
        // Update `managedFields` first, so that fields set by admission have no manager.
        let mut errors = match self.field_management {
            FieldManagement::Update { manager } => managed_fields::record_update(
                self.resource,
                self.target,
                old,
                &mut new,
                manager,
                Timestamp::now(),
            ),
            FieldManagement::Apply => Vec::new(),
        };
        let admission = &self.server.admission;
        admission.mutate(self.request, &mut new, old).await?;
        dedup_owner_references(&mut new, Stage::AfterAdmission)
            .into_iter()
            .for_each(|warning| self.request.warn(warning));
        hooks.set_defaults(&mut new, Some(old))?;
        let managed_fields = meta::remove(&mut new, "managedFields");
        errors.extend(self.prepare(&mut new, old));
        match managed_fields {
            Some(managed_fields) => meta::set(&mut new, "managedFields", managed_fields),
            None => drop(meta::remove(&mut new, "managedFields")),
        }
        errors.extend(self.resource.strategy.validate_version(&new, Some(old)));
        reject_if_invalid(self.resource, &new, &errors)?;
        let strategy = self.resource.stored().strategy;
        // Built-in kinds warn about the spec, so skip their warnings if the generation is
        // unchanged. Custom resources warn about metadata, so always check them.
        let has_changed =
            !strategy.has_generation() || meta::generation(&new) != meta::generation(old);
        if self.target == WriteTarget::Main && (has_changed || strategy.custom().is_some()) {
            strategy
                .warnings(&new, Some(old))
                .into_iter()
                .for_each(|warning| self.request.warn(warning));
        }
        managed::restore_timestamps(old, &mut new);
        let should_delete = meta::is_deleting(&new) && is_ready_for_removal(self.resource, &new);
        let key_claims = if should_delete {
            on_remove(self.resource, old)
        } else {
            hooks.begin_update(&mut new, old).await?
        };
        admission.validate(self.request, &new, old).await?;
        Ok(AdmittedUpdate { object: new, key_claims, should_delete })
    }

    fn check_preconditions(&self, new: &Value, old: &Value) -> Result<(), Status> {
        let key = &self.resource.key;
        let name = meta::name(old);
        let sent = meta::resource_version(new);
        let current = meta::resource_version(old);
        if !sent.is_empty() && sent != "0" && sent != current {
            return Err(Status::modified(key.group, key.plural, name));
        }
        if matches!(sent, "" | "0") && self.resource.stored().requires_resource_version() {
            let error = FieldError::invalid(
                "metadata.resourceVersion",
                &json!(0),
                "must be specified for an update",
            );
            // Kubernetes puts the resource name instead of the kind in this error.
            return Err(Status::invalid(key.group, key.plural, name, &[error]));
        }
        // In a patch, the UID is an immutable field rather than a precondition.
        if !self.request.is_patch && !meta::uid(new).is_empty() && meta::uid(new) != meta::uid(old)
        {
            return Err(uid_conflict(self.resource, new, meta::uid(old)));
        }
        Ok(())
    }

    /// Resets the fields that this endpoint may not change, and returns the validation errors.
    fn prepare(&self, new: &mut Value, old: &Value) -> Vec<FieldError> {
        let strategy = self.resource.stored().strategy;
        match self.target {
            WriteTarget::Main => {
                strategy.prepare_for_update(new, old);
                strategy.complete_update("", new, old, Timestamp::now());
                if strategy.has_generation() {
                    object::update_generation(new, old, strategy.generation_metadata_field());
                }
                let mut errors = object::validate_object_meta_update(new, old, strategy);
                errors.extend(object::validate_generate_name(new, strategy));
                errors
                    .extend(cel::evaluate(strategy, |strategy| strategy.validate_change(new, old)));
                errors
            }
            WriteTarget::Status => {
                strategy.prepare_for_status_update(new, old);
                strategy.complete_status(new, old, Timestamp::now());
                let mut errors = object::validate_object_meta_update(new, old, strategy);
                errors.extend(cel::evaluate(strategy, |strategy| {
                    strategy.validate_status_update(new, old)
                }));
                errors
            }
            WriteTarget::Finalize => {
                // Keep metadata changes: users also remove `metadata.finalizers` through this
                // subresource.
                new["status"] = old["status"].clone();
                let mut errors = object::validate_object_meta_update(new, old, strategy);
                errors.extend(strategy.validate_subresource_update(self.target.name(), new, old));
                errors
            }
            WriteTarget::Subresource(name) => {
                let sent = meta::text(new, "uid").to_owned();
                strategy.prepare_for_subresource_update(name, new, old);
                // A subresource update cannot start or alter a deletion.
                ["deletionTimestamp", "deletionGracePeriodSeconds"]
                    .into_iter()
                    .for_each(|field| meta::copy(new, old, field));
                strategy.complete_update(name, new, old, Timestamp::now());
                if strategy.has_generation() {
                    object::update_generation(new, old, strategy.generation_metadata_field());
                }
                // Validate the submitted UID: the client may have meant a deleted object with the
                // same name.
                meta::set(new, "uid", sent);
                let mut errors = object::validate_object_meta_update(new, old, strategy);
                errors.extend(strategy.validate_subresource_update(name, new, old));
                errors
            }
        }
    }
}

/// The 409 for an update whose UID does not match. `actual_uid` is empty if the object does not
/// exist.
pub(super) fn uid_conflict(resource: &Resource, sent: &Value, actual_uid: &str) -> Status {
    let name = meta::name(sent);
    let expected_uid = meta::uid(sent);
    let stored = keys::object(resource, meta::namespace(sent), name);
    // Kubernetes' message includes the `/registry` prefix only for custom resources.
    let prefix = if resource.strategy.custom().is_some() { "" } else { "/registry" };
    let stored = stored.strip_prefix(prefix).unwrap_or(&stored);
    let message = format!(
        "StorageError: invalid object, Code: 4, Key: {stored}, ResourceVersion: 0, \
         AdditionalErrorMsg: Precondition failed: UID in precondition: {expected_uid}, UID in \
         object meta: {actual_uid}"
    );
    Status::conflict(resource.key.group, resource.key.plural, name, &message)
}

/// Whether a terminating object has no grace period or finalizers left.
fn is_ready_for_removal(resource: &Resource, object: &Value) -> bool {
    let grace =
        meta::get(object, "deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0);
    let is_empty = |list: Option<&Value>| list.and_then(Value::as_array).is_none_or(Vec::is_empty);
    grace == 0
        && is_empty(meta::get(object, "finalizers"))
        && (resource.key != NAMESPACES || is_empty(object.at("/spec/finalizers")))
}
