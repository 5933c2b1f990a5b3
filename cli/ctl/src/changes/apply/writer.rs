//! Writes one stage of manifests: reads the live objects, sends the new ones through ApplyMany and
//! patches the others.
//!
//! An existing object gets kubectl's three-way patch, because server-side apply merges differently:
//! it keeps a field that the manifest has dropped if another manager, such as `kubectl apply` or
//! `scale`, wrote it last.

use anyhow::{Context, Error, Result, bail, ensure};
use futures::{StreamExt, stream};
use kontiki_api::{decode::FieldValidation, object::meta, patch as patches};
use kontiki_proto::api::{self, Outcome};
use serde_json::Value;

use super::{
    atomic::ownership,
    configuration::{self, LAST_APPLIED},
    migration,
};
use crate::{
    changes::{
        flags::Validation,
        kinds::KindResolver,
        requests::{self, CONCURRENCY},
        three_way::{self, Patch},
    },
    dry_run::DryRun,
    error,
    manifest::{Manifest, Source},
    object::Object,
    output,
    session::Session,
};

/// kubectl's field managers. The server and kubectl recognize both when an object switches between
/// client- and server-side apply.
const SERVER_SIDE_MANAGER: &str = "kubectl";
const CLIENT_SIDE_MANAGER: &str = "kubectl-client-side-apply";
/// Size from which a last-applied annotation is sent with Create instead of ApplyMany. Server-side
/// apply silently drops an annotation over the 256 KiB limit, whereas Create returns an error.
const STREAMED_ANNOTATION_BYTES_MAX: usize = 120 << 10;
/// Maximum number of retries of a conditional write after a conflict.
const RETRIES_MAX: u32 = 20;

/// The flags that select how manifests are merged into objects.
#[derive(clap::Args, Debug)]
#[command(about = None, long_about = None)]
pub struct MergeFlags {
    /// Merge on the server, and fail for a field that another manager owns
    #[arg(long)]
    server_side: bool,
    /// With --server-side, take over the fields that other managers own
    #[arg(long)]
    force_conflicts: bool,
    /// Name of the manager that owns the written fields [default: that of kubectl]
    #[arg(long, value_name = "NAME")]
    field_manager: Option<String>,
}

/// The settings of a [`Writer`] that depend on the command.
pub struct Options {
    /// `--dry-run`.
    pub dry_run: DryRun,
    /// `--validate`.
    pub validation: Validation,
    /// Whether to write the last-applied annotation. `diff` disables this, because the annotation
    /// would repeat every change.
    pub writes_last_applied: bool,
    /// Whether the caller needs the full objects in [`Applied::before`] and [`Applied::after`],
    /// rather than only the name.
    pub needs_objects: bool,
    /// Whether [`Applied::before`] must be exactly the version that the write replaced.
    pub is_conditional: bool,
}

/// The result of applying one manifest.
pub enum ApplyResult {
    /// The object has the manifest's content.
    Applied(Applied),
    /// The manifest was not applied, or it is unknown whether it was.
    Failed {
        /// The cause, with the manifest's location.
        error: Error,
        /// Set if the write may have taken effect.
        uncertain: Option<Box<UncertainWrite>>,
    },
}

/// A write that failed without a definite rejection.
pub struct UncertainWrite {
    /// The object that was to be written.
    pub desired: Object,
    /// `None` if the object did not exist.
    pub before: Option<Object>,
}

/// A successful apply of one object.
pub struct Applied {
    /// The operation as kubectl prints it, such as `configured`.
    pub operation: &'static str,
    /// Whether the server created the object, updated it or left it unchanged.
    pub outcome: Outcome,
    /// `None` if the object did not exist.
    pub before: Option<Object>,
    /// The stored object.
    pub after: Object,
}

impl Applied {
    /// Whether the server stored a new version.
    pub fn is_changed(&self) -> bool {
        self.outcome != Outcome::Unchanged
    }
}

/// A manifest and the live object that it is applied to.
struct Task<'a> {
    source: &'a Source,
    object: Object,
    live: Option<Object>,
    /// Whether the object is sent on the ApplyMany stream.
    is_streamed: bool,
}

/// Applies stages, one after the other.
pub struct Writer<'a> {
    session: &'a Session,
    merge_flags: &'a MergeFlags,
    options: Options,
    kinds: KindResolver,
}

impl<'a> Writer<'a> {
    /// Validates the combination of flags.
    pub fn new(
        session: &'a Session,
        merge_flags: &'a MergeFlags,
        options: Options,
    ) -> Result<Self> {
        ensure!(
            merge_flags.server_side || !merge_flags.force_conflicts,
            "--force-conflicts only works with --server-side"
        );
        let is_local = options.dry_run == DryRun::Client;
        ensure!(
            !merge_flags.server_side || !is_local,
            "--dry-run=client doesn't work with --server-side (did you mean --dry-run=server \
             instead?)"
        );
        Ok(Self { session, merge_flags, options, kinds: KindResolver::default() })
    }

    /// Applies manifests that do not depend on each other, and returns one result for each, in
    /// order.
    pub async fn apply(&mut self, manifests: &[&Manifest]) -> Vec<ApplyResult> {
        let mut results = self.apply_once(manifests).await;
        for (result, manifest) in results.iter_mut().zip(manifests) {
            let may_retry =
                self.options.is_conditional && meta::resource_version(&manifest.value).is_empty();
            let mut attempts = 0;
            while may_retry
                && attempts < RETRIES_MAX
                && matches!(result, ApplyResult::Failed { error, .. } if is_version_conflict(error))
            {
                requests::back_off(&mut attempts).await;
                *result = self.apply_once(&[manifest]).await.remove(0);
            }
        }
        results
    }

    /// The field manager of changes to existing objects.
    pub fn manager(&self) -> String {
        self.write_options(if self.merge_flags.server_side {
            SERVER_SIDE_MANAGER
        } else {
            CLIENT_SIDE_MANAGER
        })
        .field_manager
    }

    /// If writes are conditional, adds the resourceVersion of `live` to a manifest or patch that
    /// has none.
    fn add_precondition(&self, body: &mut Value, live: Option<&Object>) {
        if let Some(live) =
            live.filter(|_| self.options.is_conditional && meta::resource_version(body).is_empty())
        {
            body["metadata"]["resourceVersion"] = live.resource_version().into();
        }
    }

    async fn apply_once(&mut self, manifests: &[&Manifest]) -> Vec<ApplyResult> {
        let tasks = self.prepare(manifests).await;
        let streamed: Vec<&Object> = tasks
            .iter()
            .flatten()
            .filter(|task| task.is_streamed)
            .map(|task| &task.object)
            .collect();
        let options = self.write_options(SERVER_SIDE_MANAGER);
        let force = self.merge_flags.force_conflicts;
        let mut responses =
            requests::apply_many(self.session, &streamed, &options, force).await.into_iter();
        let this = &*self;
        let writes = tasks.into_iter().map(|task| {
            let response = task
                .as_ref()
                .is_ok_and(|task| task.is_streamed)
                .then(|| responses.next())
                .flatten();
            async move {
                match task {
                    Ok(task) => this.finish(task, response).await,
                    Err(error) => ApplyResult::Failed { error, uncertain: None },
                }
            }
        });
        let results: Vec<ApplyResult> = stream::iter(writes).buffered(CONCURRENCY).collect().await;
        for result in results.iter().filter(|_| !options.dry_run) {
            if let ApplyResult::Applied(applied) = result {
                self.kinds.record_stored(&applied.after.value);
            }
        }
        results
    }

    fn write_options(&self, default_manager: &str) -> api::WriteOptions {
        let manager = self.merge_flags.field_manager.as_deref().unwrap_or(default_manager);
        api::WriteOptions {
            field_validation: self.options.validation.directive().to_owned(),
            ..self.options.dry_run.options(manager)
        }
    }

    async fn prepare<'m>(&mut self, manifests: &[&'m Manifest]) -> Vec<Result<Task<'m>>> {
        let mut objects = Vec::with_capacity(manifests.len());
        for manifest in manifests {
            objects.push(
                self.kinds
                    .resolve(self.session, manifest)
                    .await
                    .and_then(|object| require_name(object, &manifest.source)),
            );
        }
        let needs_live = !self.merge_flags.server_side || self.options.needs_objects;
        let valid: Vec<&Object> = objects.iter().flatten().filter(|_| needs_live).collect();
        let mut live_objects = requests::read_many(self.session, &valid).await.into_iter();
        let task = |(object, manifest): (Result<Object>, &&'m Manifest)| {
            let object = object?;
            let source = &manifest.source;
            let live = live_objects
                .next()
                .transpose()
                .with_context(|| format!("error when retrieving the object of {source}"))?;
            Ok(self.build_task(source, object, live.flatten()))
        };
        objects.into_iter().zip(manifests).map(task).collect()
    }

    fn build_task<'m>(
        &self,
        source: &'m Source,
        mut object: Object,
        live: Option<Object>,
    ) -> Task<'m> {
        if self.merge_flags.server_side {
            self.add_precondition(&mut object.value, live.as_ref());
            return Task { source, object, live, is_streamed: true };
        }
        if self.options.writes_last_applied || live.is_some() {
            object.value = configuration::annotate(&object.value);
        }
        let value = &mut object.value;
        if !self.options.writes_last_applied
            && let Some(annotations) =
                value.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut)
        {
            annotations.remove(LAST_APPLIED);
        }
        // Use Create instead of ApplyMany if nulls were pruned, because server-side apply would
        // rewrite the last-applied annotation, or if the manifest has server-generated metadata,
        // which server-side apply rejects.
        let is_streamed = live.is_none()
            && !configuration::prune_nulls(value)
            && ["uid", "resourceVersion", "managedFields"]
                .iter()
                .all(|field| meta::get(value, field).is_none())
            && meta::annotation(value, LAST_APPLIED)
                .is_none_or(|recorded| recorded.len() < STREAMED_ANNOTATION_BYTES_MAX)
            && self.options.dry_run != DryRun::Client;
        Task { source, object, live, is_streamed }
    }

    async fn finish(
        &self,
        task: Task<'_>,
        streamed: Option<Result<api::WriteResponse>>,
    ) -> ApplyResult {
        let (verb, result) = match (streamed, &task.live) {
            (Some(response), _) if self.merge_flags.server_side => {
                ("applying", self.finish_server_side_apply(&task.object, response).await)
            }
            (_, Some(live)) => ("patching", self.patch(&task.object, live).await),
            (streamed, None) => ("creating", self.create(&task.object, streamed).await),
        };
        match result {
            Ok(WriteResult { operation, outcome, after }) => ApplyResult::Applied(Applied {
                operation,
                outcome,
                before: task.live,
                after: after.unwrap_or(task.object),
            }),
            Err(error) => {
                let is_uncertain = error::status(&error).is_none_or(|status| status.code >= 500);
                let uncertain = is_uncertain
                    .then(|| Box::new(UncertainWrite { desired: task.object, before: task.live }));
                ApplyResult::Failed {
                    error: error.context(format!("error when {verb} {}", task.source)),
                    uncertain,
                }
            }
        }
    }

    /// Builds the result of a write. The response is decoded only if the caller needs it, because
    /// decoding dominates the client's cost for small objects.
    fn decode_response(
        &self,
        operation: &'static str,
        object: &Object,
        response: &api::WriteResponse,
    ) -> Result<WriteResult> {
        let after =
            self.options.needs_objects.then(|| requests::decode(object, response)).transpose()?;
        Ok(WriteResult { operation, outcome: response.outcome(), after })
    }

    async fn create(
        &self,
        object: &Object,
        streamed: Option<Result<api::WriteResponse>>,
    ) -> Result<WriteResult> {
        // Fall back to Create: server-side apply is stricter, for example about duplicate
        // environment variables, and needs the `patch` verb.
        let may_create = |error: &Error| {
            error::status(error)
                .is_some_and(|status| matches!(status.code, 400 | 403 | 405 | 409 | 415 | 500))
        };
        let response = match streamed {
            _ if self.options.dry_run == DryRun::Client => {
                return Ok(WriteResult {
                    operation: "created",
                    outcome: Outcome::Created,
                    after: None,
                });
            }
            Some(response) if !response.as_ref().is_err_and(may_create) => response?,
            _ => {
                requests::create(self.session, object, self.write_options(CLIENT_SIDE_MANAGER))
                    .await?
            }
        };
        self.decode_response(
            if response.outcome() == Outcome::Created { "created" } else { "configured" },
            object,
            &response,
        )
    }

    async fn patch(&self, object: &Object, live: &Object) -> Result<WriteResult> {
        let name = format!("{}/{}", live.resource.resource, live.name());
        if self.options.writes_last_applied && meta::annotation(&live.value, LAST_APPLIED).is_none()
        {
            output::stderr_line(format_args!(
                "Warning: resource {name} is missing the {LAST_APPLIED} annotation which is \
                 required by kontiki apply. The missing annotation will be patched automatically."
            ));
        }
        if meta::is_deleting(&live.value) {
            output::stderr_line(format_args!(
                "Warning: Detected changes to resource {name} which is currently being deleted."
            ));
        }
        let mut patch = configuration::patch(&object.value, &live.value)?;
        if patch.is_empty() {
            return Ok(WriteResult {
                operation: "unchanged",
                outcome: Outcome::Unchanged,
                after: self.options.needs_objects.then(|| live.clone()),
            });
        }
        if self.options.dry_run == DryRun::Client {
            return Ok(WriteResult {
                operation: "configured",
                outcome: Outcome::Updated,
                after: Some(patch_locally(live, &patch)?),
            });
        }
        self.add_precondition(&mut patch.body, Some(live));
        let response = requests::patch(
            self.session,
            object,
            "",
            &patch,
            self.write_options(CLIENT_SIDE_MANAGER),
        )
        .await?;
        self.decode_response("configured", object, &response)
    }

    /// Completes a server-side apply by taking ownership of fields from an earlier client-side
    /// apply, so that fields dropped from the manifest are removed.
    async fn finish_server_side_apply(
        &self,
        object: &Object,
        response: Result<api::WriteResponse>,
    ) -> Result<WriteResult> {
        let response = response?;
        let mut after = requests::decode(object, &response)?;
        let mut outcome = response.outcome();
        let options = self.write_options(SERVER_SIDE_MANAGER);
        if migration::patch(&after.value, &options.field_manager).is_some() {
            if options.dry_run {
                return Ok(WriteResult {
                    operation: "serverside-applied",
                    outcome: Outcome::Updated,
                    after: Some(self.preview_migration(&after, options).await?),
                });
            }
            match Box::pin(self.migrate(object, &after, &options)).await {
                Ok(migrated) => {
                    after = migrated;
                    outcome = Outcome::Updated;
                }
                Err(error) => output::stderr_line(format_args!(
                    "Warning: {} keeps the fields of an earlier client-side apply until the next \
                     apply: {error:#}",
                    object.reference()
                )),
            }
        }
        Ok(WriteResult { operation: "serverside-applied", outcome, after: Some(after) })
    }

    /// Migrates field ownership from client-side to server-side apply. Retries on conflict, because
    /// controllers react to the first apply by updating the object's status.
    async fn migrate(
        &self,
        object: &Object,
        applied: &Object,
        options: &api::WriteOptions,
    ) -> Result<Object> {
        let mut live = applied.clone();
        let mut attempts = 0;
        loop {
            match self.migrate_once(object.clone(), &mut live, options).await {
                Err(error) if is_version_conflict(&error) && attempts < RETRIES_MAX => {
                    requests::back_off(&mut attempts).await;
                }
                result => return result,
            }
            let current = requests::read(self.session, object).await?.context("it was deleted")?;
            ensure!(
                !ownership::has_client_gained_fields(&live.value, &current.value),
                "another client has changed it"
            );
            live = current;
        }
    }

    async fn migrate_once(
        &self,
        mut object: Object,
        live: &mut Object,
        options: &api::WriteOptions,
    ) -> Result<Object> {
        if let Some(patch) = migration::patch(&live.value, &options.field_manager) {
            *live = requests::decode(
                &object,
                &requests::patch(self.session, &object, "", &patch, options.clone()).await?,
            )?;
        }
        meta::remove(&mut object.value, "resourceVersion");
        self.add_precondition(&mut object.value, Some(live));
        let response = requests::apply_many(
            self.session,
            &[&object],
            options,
            self.merge_flags.force_conflicts,
        )
        .await
        .pop();
        requests::decode(&object, &response.context("the server sent no response")??)
    }

    /// Simulates the ownership migration in a dry run. The real migration needs the first apply to
    /// be stored, so this removes the dropped fields locally and sends a dry-run patch to get the
    /// server's defaults.
    async fn preview_migration(
        &self,
        applied: &Object,
        options: api::WriteOptions,
    ) -> Result<Object> {
        let mut live = requests::read(self.session, applied).await?.context("it was deleted")?;
        let mut migrated = migration::without_dropped_fields(&applied.value);
        for field in ["managedFields", "resourceVersion", "generation"] {
            meta::remove(&mut live.value, field);
            meta::remove(&mut migrated, field);
        }
        let patch = three_way::patch(&live.value, &migrated, &live.value);
        requests::decode(
            applied,
            &requests::patch(self.session, applied, "", &patch, options).await?,
        )
    }
}

/// The result of a successful write.
struct WriteResult {
    /// As kubectl prints it, such as `configured`.
    operation: &'static str,
    outcome: Outcome,
    /// The stored object, if it was decoded.
    after: Option<Object>,
}

/// Whether the error is a resourceVersion conflict. A field manager conflict is also a 409, but has
/// `details.causes`.
fn is_version_conflict(error: &Error) -> bool {
    error::status(error).is_some_and(|status| {
        status.code == 409
            && status.details.as_ref().is_none_or(|details| details.causes.is_empty())
    })
}

fn require_name(object: Object, source: &Source) -> Result<Object> {
    match (object.name(), meta::text(&object.value, "generateName")) {
        ("", "") => bail!("error validating {source}: metadata.name is not set"),
        ("", prefix) => {
            bail!("error validating {source}: from {prefix}: cannot use generate name with apply")
        }
        _ => Ok(object),
    }
}

/// Applies a patch without the server, and therefore without defaults.
pub fn patch_locally(live: &Object, patch: &Patch) -> Result<Object> {
    let body = patch.body.to_string().into_bytes();
    let patched = match three_way::schema_of(&live.value) {
        Some(type_) => patches::apply(
            patches::PatchType::Strategic,
            &live.value,
            &body,
            type_,
            FieldValidation::Ignore,
        )
        .map(|patched| patched.object),
        None => patches::apply_untyped(patches::PatchType::Merge, &live.value, &body),
    };
    Ok(Object::new(&live.resource, patched.map_err(|status| Error::msg(status.message))?))
}
