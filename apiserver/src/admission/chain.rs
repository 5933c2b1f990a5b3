//! The admission [`Chain`], the [`Plugin`] trait, and the [`Request`] that plugins receive.

use std::time::Instant;

use async_trait::async_trait;
use kontiki_api::{
    registry::{self, Resource},
    resources::{NAMESPACES, ResourceKey},
    status::Status,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    Context,
    reinvocation::{ReinvocationContext, ReinvocationState},
};
use crate::{
    audit::{Entry, Level},
    auth::{UserInfo, controllers},
    call::Call,
    metrics::admission::{Latencies, Phase},
    request::RequestInfo,
    storage::Condition,
    warnings::Warnings,
};

/// The plugins that reject a request because its user lacks a permission.
const AUTHORIZING_PLUGINS: [&str; 5] = [
    "CertificateApproval",
    "CertificateSigning",
    "OwnerReferencesPermissionEnforcement",
    "ResourceClaimStatus",
    "RoleGrants",
];

/// The operation under admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create,
    Update,
    Delete,
    /// Opens a connection: `exec`, `attach`, `portforward` or `proxy`.
    Connect,
}

impl Operation {
    /// `CREATE`, `UPDATE`, `DELETE` or `CONNECT`, as sent to webhooks and policies.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// Admission attributes of a request, shared by all attempts to commit it.
#[derive(Debug)]
pub struct Request<'a> {
    pub user: &'a UserInfo,
    pub resource: &'static Resource,
    /// Empty for the main resource.
    pub subresource: &'a str,
    pub operation: Operation,
    /// Namespace; empty for cluster-scoped objects.
    pub namespace: &'a str,
    /// Name of the object; with `generateName`, empty until the name has been generated.
    pub name: &'a str,
    /// The object's `metadata.generateName` prefix.
    pub generate_name: &'a str,
    pub dry_run: bool,
    /// The client sent a patch.
    pub is_patch: bool,
    /// `DeleteOptions` of a deletion; null for other operations.
    pub delete_options: Value,
    /// Part of a `deletecollection`: webhooks and policies receive an empty request name.
    pub is_delete_collection: bool,
    /// Request deadline.
    pub deadline: Option<tokio::time::Instant>,
    is_reduced: bool,
    /// The parsed URL; `None` for internal requests.
    info: Option<&'a RequestInfo>,
    /// Audit log entry.
    audit_entry: Option<&'a Entry>,
    warnings: Option<&'a Warnings>,
    conditions: Mutex<Vec<Condition>>,
    reinvocation: Mutex<ReinvocationContext>,
}

impl<'a> Request<'a> {
    /// Creates a request for the main resource, with dry run off.
    #[must_use]
    pub fn new(
        user: &'a UserInfo,
        resource: &'static Resource,
        operation: Operation,
        namespace: &'a str,
        name: &'a str,
    ) -> Self {
        let subresource = "";
        let dry_run = false;
        let is_patch = false;
        let delete_options = Value::Null;
        let audit_entry = None;
        let warnings = None;
        let conditions = Mutex::default();
        let reinvocation = Mutex::default();
        Self {
            user,
            resource,
            subresource,
            operation,
            namespace,
            name,
            generate_name: "",
            dry_run,
            is_patch,
            delete_options,
            is_delete_collection: false,
            deadline: None,
            is_reduced: false,
            info: None,
            audit_entry,
            warnings,
            conditions,
            reinvocation,
        }
    }

    /// Builds the admission request for an API call. `name` is passed separately because a create
    /// has no name in its path.
    pub fn from_call(
        call: &'a Call,
        resource: &'static Resource,
        operation: Operation,
        name: &'a str,
    ) -> Result<Self, Status> {
        let info = &call.info;
        let mut request =
            Self::new(&call.user, resource, operation, info.namespace_of(resource), name);
        request.subresource = &info.subresource;
        request.dry_run = call.is_dry_run()?;
        request.is_patch = info.verb == "patch";
        request.audit_entry = call.audit_entry.as_deref();
        request.warnings = Some(&call.warnings);
        request.deadline = call.deadline;
        request.info = Some(info);
        Ok(request)
    }

    /// `CreateOptions`, `UpdateOptions` or `DeleteOptions` of the request; null if there are none.
    #[must_use]
    pub fn options(&self) -> Value {
        // A patch is admitted as an update or a create.
        let (kind, info) = match (self.operation, self.info) {
            (Operation::Create, Some(info)) => ("CreateOptions", info),
            (Operation::Update, Some(info)) => ("UpdateOptions", info),
            _ => return self.delete_options.clone(),
        };
        let mut options = json!({ "kind": kind, "apiVersion": "meta.k8s.io/v1" });
        for field in ["fieldManager", "fieldValidation"] {
            if !info.parameter(field).is_empty() {
                options[field] = json!(info.parameter(field));
            }
        }
        if self.dry_run {
            options["dryRun"] = json!(["All"]);
        }
        options
    }

    /// Whether the objects lack most of their spec. No webhook or policy matched such a request
    /// when it began, and one that is added while it runs must not receive them.
    #[must_use]
    pub fn is_reduced(&self) -> bool {
        self.is_reduced
    }

    /// The name sent to webhooks and policies; empty for a `deletecollection`.
    #[must_use]
    pub fn review_name(&self) -> &str {
        if self.is_delete_collection { "" } else { self.name }
    }

    /// The name in the request path, as used for authorization. Empty for a POST to a collection.
    #[must_use]
    pub fn path_name(&self) -> &str {
        self.info.map_or(self.name, |info| info.name.as_str())
    }

    /// The namespace sent to webhooks and policies. For a Namespace, this is its own name.
    #[must_use]
    pub fn review_namespace(&self) -> &str {
        if self.resource.key == NAMESPACES { self.name } else { self.namespace }
    }

    /// Whether the request targets the resource `key` itself, not a subresource.
    #[must_use]
    pub fn is(&self, key: &ResourceKey) -> bool {
        self.is_subresource(key, "")
    }

    /// Whether the request targets this subresource of `key`.
    #[must_use]
    pub fn is_subresource(&self, key: &ResourceKey, subresource: &str) -> bool {
        self.subresource == subresource
            && self.resource.key.group == key.group
            && self.resource.key.plural == key.plural
    }

    /// Builds a 403 Forbidden status with the object's name, if known, followed by `message`.
    #[must_use]
    pub fn forbidden(&self, message: impl AsRef<str>) -> Status {
        let names = [self.review_name(), self.generate_name];
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or("Unknown");
        Status::forbidden(self.resource.key.group, self.resource.key.plural, name, message.as_ref())
    }

    /// Adds a `Warning` header to the response, whether the request succeeds or fails.
    pub fn warn(&self, text: impl Into<String>) {
        if let Some(warnings) = self.warnings {
            warnings.add(text);
        }
    }

    /// Adds preconditions to the transaction that creates the object.
    pub fn add_preconditions(&self, conditions: impl IntoIterator<Item = Condition>) {
        self.conditions.lock().extend(conditions);
    }

    /// Removes and returns the accumulated preconditions.
    #[must_use]
    pub fn take_preconditions(&self) -> Vec<Condition> {
        std::mem::take(&mut self.conditions.lock())
    }

    /// Adds an annotation to the audit event.
    pub fn annotate(&self, key: impl Into<String>, value: impl Into<String>) {
        if let Some(audit_entry) = self.audit_entry {
            audit_entry.annotate(key, value);
        }
    }

    /// Adds an audit annotation that contains request content, only at audit level `Request` or
    /// higher.
    pub fn annotate_contents(&self, key: impl Into<String>, value: impl FnOnce() -> String) {
        if let Some(audit_entry) =
            self.audit_entry.filter(|audit_entry| audit_entry.level() >= Level::Request)
        {
            audit_entry.annotate(key, value());
        }
    }

    /// Takes a plugin's reinvocation state before it calls its webhooks or policies. Return it with
    /// [`Request::store_reinvocation_state`].
    pub fn take_reinvocation_state(
        &self,
        plugin: &'static str,
        object: &Value,
    ) -> ReinvocationState {
        self.reinvocation.lock().take_state(plugin, object)
    }

    /// Stores a plugin's reinvocation state and the object that its webhooks or policies produced.
    pub fn store_reinvocation_state(
        &self,
        plugin: &'static str,
        state: ReinvocationState,
        object: &Value,
    ) {
        self.reinvocation.lock().store_state(plugin, state, object);
    }
}

/// An admission plugin. `object` is null for DELETE, and `old` is null for CREATE and CONNECT. For
/// a subresource with its own kind (Scale, Binding, Eviction, PodExecOptions), the objects are of
/// that kind.
#[async_trait]
pub trait Plugin: Send + Sync {
    /// The plugin's name in Kubernetes.
    fn name(&self) -> &'static str;

    /// Whether the plugin is disabled by default.
    fn is_optional(&self) -> bool {
        false
    }

    /// Whether the plugin implements behavior that is built into kube-apiserver, so that flags
    /// cannot enable or disable it.
    fn is_mandatory(&self) -> bool {
        false
    }

    /// Whether the plugin applies to the request.
    fn handles(&self, request: &Request<'_>) -> bool;

    /// For a write of `pods/status` that the plugin handles: whether it may read more of the spec
    /// than `nodeName`.
    fn needs_pod_spec(&self, _: &Context, _: &Request<'_>) -> bool {
        true
    }

    /// Mutates or rejects the object.
    async fn mutate(
        &self,
        _: &Context,
        _: &Request<'_>,
        _object: &mut Value,
        _old: &Value,
    ) -> Result<(), Status> {
        Ok(())
    }

    /// Validates the object that would be stored.
    async fn validate(
        &self,
        _: &Context,
        _: &Request<'_>,
        _object: &Value,
        _old: &Value,
    ) -> Result<(), Status> {
        Ok(())
    }
}

/// An admission phase and the object it operates on.
enum Invocation<'a> {
    Mutate(&'a mut Value),
    Validate(&'a Value),
}

impl Invocation<'_> {
    fn phase(&self) -> Phase {
        match self {
            Self::Mutate(_) => Phase::Admit,
            Self::Validate(_) => Phase::Validate,
        }
    }
}

/// Waits for the cache to catch up if it lacks the request's namespace. Webhooks and policies
/// select on namespace labels, and another server may have just created the namespace.
async fn wait_for_namespace(context: &Context, request: &Request<'_>) -> Result<(), Status> {
    let is_cached =
        |namespaces| context.storage.get_cached(namespaces, "", request.namespace).is_ok();
    if request.namespace.is_empty() || registry::find_by_key(&NAMESPACES).is_none_or(is_cached) {
        return Ok(());
    }
    context.storage.catch_up().await.map(drop)
}

/// An ordered list of admission plugins, with latency metrics.
pub struct Chain {
    context: Context,
    plugins: Vec<(Box<dyn Plugin>, Latencies)>,
    latencies: Latencies,
}

impl Chain {
    /// A chain that calls `plugins` in order and passes `context` to each.
    #[must_use]
    pub fn new(context: Context, plugins: Vec<Box<dyn Plugin>>) -> Self {
        let with_latencies = |plugin: Box<dyn Plugin>| {
            let latencies = Latencies::new(Some(plugin.name()));
            (plugin, latencies)
        };
        Self {
            context,
            plugins: plugins.into_iter().map(with_latencies).collect(),
            latencies: Latencies::new(None),
        }
    }

    /// The context that plugins receive.
    #[must_use]
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Removes the plugins in `disabled`, and optional plugins that are not in `enabled`.
    #[must_use]
    pub fn select_plugins(mut self, enabled: &[String], disabled: &[String]) -> Self {
        let is_listed =
            |names: &[String], plugin: &dyn Plugin| names.iter().any(|name| name == plugin.name());
        self.plugins.retain(|(plugin, _)| {
            let plugin = plugin.as_ref();
            !is_listed(disabled, plugin) && (!plugin.is_optional() || is_listed(enabled, plugin))
        });
        self
    }

    /// Marks a write of `pods/status` as [reduced](Request::is_reduced), unless a plugin needs the
    /// spec. Returns whether it did.
    pub fn try_reduce(&self, request: &mut Request<'_>) -> bool {
        request.is_reduced = !self.plugins.iter().any(|(plugin, _)| {
            plugin.handles(request) && plugin.needs_pod_spec(&self.context, request)
        });
        request.is_reduced
    }

    /// Runs the mutating phase, with a second round if a webhook or policy changed the object.
    pub async fn mutate(
        &self,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        *request.reinvocation.lock() = ReinvocationContext::default();
        wait_for_namespace(&self.context, request).await?;
        self.run(request, Invocation::Mutate(object), old).await
    }

    /// The validating phase.
    pub async fn validate(
        &self,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        self.run(request, Invocation::Validate(object), old).await
    }

    /// Runs one phase and records its total latency.
    async fn run(
        &self,
        request: &Request<'_>,
        mut invocation: Invocation<'_>,
        old: &Value,
    ) -> Result<(), Status> {
        let started_at = Instant::now();
        let phase = invocation.phase();
        let mut result = self.run_plugins(request, &mut invocation, old).await;
        if result.is_ok()
            && matches!(invocation, Invocation::Mutate(_))
            && request.reinvocation.lock().start_second_round()
        {
            result = self.run_plugins(request, &mut invocation, old).await;
        }
        self.latencies.observe(phase, request.operation, result.is_err(), started_at);
        result
    }

    /// Calls each applicable plugin until one rejects the request, and records per-plugin latency.
    async fn run_plugins(
        &self,
        request: &Request<'_>,
        invocation: &mut Invocation<'_>,
        old: &Value,
    ) -> Result<(), Status> {
        for (plugin, latencies) in self.plugins.iter().filter(|(plugin, _)| plugin.handles(request))
        {
            let started_at = Instant::now();
            let result = match invocation {
                Invocation::Mutate(object) => {
                    plugin.mutate(&self.context, request, object, old).await
                }
                Invocation::Validate(object) => {
                    plugin.validate(&self.context, request, object, old).await
                }
            };
            latencies.observe(invocation.phase(), request.operation, result.is_err(), started_at);
            if let Err(status) = &result
                && AUTHORIZING_PLUGINS.contains(&plugin.name())
            {
                controllers::log_denial(request.user, status);
            }
            result?;
        }
        Ok(())
    }

    /// Runs both phases, for requests without object validation between them: deletions,
    /// connections and reviews.
    pub async fn admit(
        &self,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        self.mutate(request, object, old).await?;
        self.validate(request, object, old).await
    }
}
