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
    reinvocation::{Hooks, Rounds},
};
use crate::{
    audit::{Entry, Level},
    auth::UserInfo,
    call::Call,
    metrics::admission::{Phase, Times},
    request::RequestInfo,
    storage::Condition,
    warnings::Warnings,
};

/// What is being done to an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// It is created.
    Create,
    /// It is changed.
    Update,
    /// Its deletion is asked for.
    Delete,
    /// A connection to it is opened: `exec`, `attach`, `portforward`, `proxy`.
    Connect,
}

impl Operation {
    /// `CREATE`, `UPDATE`, `DELETE` or `CONNECT`, as webhooks and policies name it.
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

/// What is asked for; the same for each attempt to commit it.
#[derive(Debug)]
pub struct Request<'a> {
    /// Who asks.
    pub user: &'a UserInfo,
    /// Resource of the path.
    pub resource: &'static Resource,
    /// Subresource of the path; empty for the object itself.
    pub subresource: &'a str,
    /// What is done.
    pub operation: Operation,
    /// Namespace; empty for cluster-scoped objects.
    pub namespace: &'a str,
    /// Name of the object; empty for one whose name is generated, until it is.
    pub name: &'a str,
    /// What that name will begin with.
    pub generate_name: &'a str,
    /// Nothing is stored.
    pub dry_run: bool,
    /// The client sent a patch.
    pub is_patch: bool,
    /// `DeleteOptions` of a deletion; null for all else.
    pub delete_options: Value,
    /// It is deleted with others: whom the request is shown to hears its name from the object alone.
    pub is_one_of_many: bool,
    /// When the request's time is up.
    pub until: Option<tokio::time::Instant>,
    /// Its address, where a client has asked.
    info: Option<&'a RequestInfo>,
    /// Its entry in the audit log.
    entry: Option<&'a Entry>,
    warnings: Option<&'a Warnings>,
    conditions: Mutex<Vec<Condition>>,
    rounds: Mutex<Rounds>,
}

impl<'a> Request<'a> {
    /// A request for an object itself that is stored if it is admitted.
    #[must_use]
    pub fn new(user: &'a UserInfo, resource: &'static Resource, operation: Operation, namespace: &'a str, name: &'a str) -> Self {
        let (subresource, dry_run, is_patch, delete_options) = ("", false, false, Value::Null);
        let (entry, warnings, conditions, rounds) = (None, None, Mutex::default(), Mutex::default());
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
            is_one_of_many: false,
            until: None,
            info: None,
            entry,
            warnings,
            conditions,
            rounds,
        }
    }

    /// What a call asks for. `name` is the object's, which the path of a creation does not have.
    pub fn of(call: &'a Call, resource: &'static Resource, operation: Operation, name: &'a str) -> Result<Self, Status> {
        let info = &call.info;
        let mut request = Self::new(&call.user, resource, operation, info.namespace_of(resource), name);
        request.subresource = &info.subresource;
        request.dry_run = call.is_dry_run()?;
        request.is_patch = info.verb == "patch";
        request.entry = call.entry.as_deref();
        request.warnings = Some(&call.warnings);
        request.until = call.until;
        request.info = Some(info);
        Ok(request)
    }

    /// `CreateOptions`, `UpdateOptions` or `DeleteOptions` of the request; null where there are none.
    #[must_use]
    pub fn options(&self) -> Value {
        // A patch is an update here, or a creation.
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

    /// The name in the request's path, or that of a new object.
    #[must_use]
    pub fn shown_name(&self) -> &str {
        if self.is_one_of_many { "" } else { self.name }
    }

    /// The name in the request's path, by which rights are asked for: a POST has none.
    #[must_use]
    pub fn path_name(&self) -> &str {
        self.info.map_or(self.name, |info| info.name.as_str())
    }

    /// The namespace as webhooks and policies hear it: a namespace is in itself.
    #[must_use]
    pub fn shown_namespace(&self) -> &str {
        if self.resource.key == NAMESPACES { self.name } else { self.namespace }
    }

    /// Whether the request is about an object of that resource, and not about a subresource.
    #[must_use]
    pub fn is(&self, key: &ResourceKey) -> bool {
        self.is_part(key, "")
    }

    /// Whether the request is about that subresource.
    #[must_use]
    pub fn is_part(&self, key: &ResourceKey, subresource: &str) -> bool {
        self.subresource == subresource && self.resource.key.group == key.group && self.resource.key.plural == key.plural
    }

    /// 403, with a reason that follows the object's name, if the request says one.
    #[must_use]
    pub fn forbidden(&self, why: impl AsRef<str>) -> Status {
        let names = [self.shown_name(), self.generate_name];
        let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or("Unknown");
        Status::forbidden(self.resource.key.group, self.resource.key.plural, name, why.as_ref())
    }

    /// Adds a `Warning:` header to the answer, whatever that is.
    pub fn warn(&self, text: impl Into<String>) {
        if let Some(warnings) = self.warnings {
            warnings.add(text);
        }
    }

    /// Says what must still be so when a new object is written.
    pub fn require(&self, conditions: impl IntoIterator<Item = Condition>) {
        self.conditions.lock().extend(conditions);
    }

    /// What has to be so then.
    #[must_use]
    pub fn take_conditions(&self) -> Vec<Condition> {
        std::mem::take(&mut self.conditions.lock())
    }

    /// Adds an annotation to the audit event.
    pub fn annotate(&self, key: impl Into<String>, value: impl Into<String>) {
        if let Some(entry) = self.entry {
            entry.annotate(key, value);
        }
    }

    /// Adds one that tells what was sent, where the event tells that too.
    pub fn annotate_contents(&self, key: impl Into<String>, value: impl FnOnce() -> String) {
        if let Some(entry) = self.entry.filter(|entry| entry.level() >= Level::Request) {
            entry.annotate(key, value());
        }
    }

    /// What a plugin knows of its webhooks or policies when it is to ask them; it hands that back to [`Request::keep_hooks`].
    pub fn hooks(&self, plugin: &'static str, object: &Value) -> Hooks {
        self.rounds.lock().begin(plugin, object)
    }

    /// The plugin has asked them, and this is the object now.
    pub fn keep_hooks(&self, plugin: &'static str, hooks: Hooks, object: &Value) {
        self.rounds.lock().end(plugin, hooks, object);
    }
}

/// One admission plugin. `object` is null for DELETE, `old` for CREATE and CONNECT; a subresource that has a kind of
/// its own (Scale, Binding, Eviction, PodExecOptions) shows that kind.
#[async_trait]
pub trait Plugin: Send + Sync {
    /// Name under which Kubernetes knows it.
    fn name(&self) -> &'static str;

    /// Whether it is left out unless somebody names it.
    fn is_optional(&self) -> bool {
        false
    }

    /// Whether it does what is no plugin's work in Kubernetes, so that no flag may name it.
    fn is_mandatory(&self) -> bool {
        false
    }

    /// Whether it has a say in a request.
    fn handles(&self, request: &Request<'_>) -> bool;

    /// Changes the object, or refuses it.
    async fn mutate(&self, _: &Context, _: &Request<'_>, _object: &mut Value, _old: &Value) -> Result<(), Status> {
        Ok(())
    }

    /// Refuses the object that would be stored.
    async fn validate(&self, _: &Context, _: &Request<'_>, _object: &Value, _old: &Value) -> Result<(), Status> {
        Ok(())
    }
}

/// What plugins are asked to do with an object.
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

/// Waits for the cache to have the namespace of a request: webhooks and policies are chosen by its labels, and another server may have
/// made it a moment ago.
async fn wait_for_namespace(context: &Context, request: &Request<'_>) -> Result<(), Status> {
    let is_known = |namespaces| context.storage.get_cached(namespaces, "", request.namespace).is_ok();
    if request.namespace.is_empty() || registry::of(&NAMESPACES).is_none_or(is_known) {
        return Ok(());
    }
    context.storage.catch_up().await.map(drop)
}

/// Plugins in their order, and how long each takes.
pub struct Chain {
    context: Context,
    plugins: Vec<(Box<dyn Plugin>, Times)>,
    times: Times,
}

impl Chain {
    /// A chain that calls `plugins` in order and passes `context` to each.
    #[must_use]
    pub fn new(context: Context, plugins: Vec<Box<dyn Plugin>>) -> Self {
        let timed = |plugin: Box<dyn Plugin>| {
            let times = Times::new(Some(plugin.name()));
            (plugin, times)
        };
        Self { context, plugins: plugins.into_iter().map(timed).collect(), times: Times::new(None) }
    }

    /// The context that plugins receive.
    #[must_use]
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Leaves out those that are named, and the optional ones that are not wanted.
    #[must_use]
    pub fn choose(mut self, wanted: &[String], unwanted: &[String]) -> Self {
        let has = |names: &[String], plugin: &dyn Plugin| names.iter().any(|name| name == plugin.name());
        self.plugins.retain(|(plugin, _)| {
            let plugin = plugin.as_ref();
            !has(unwanted, plugin) && (!plugin.is_optional() || has(wanted, plugin))
        });
        self
    }

    /// The mutating phase. A second round follows where a webhook or a policy has changed the object.
    pub async fn mutate(&self, request: &Request<'_>, object: &mut Value, old: &Value) -> Result<(), Status> {
        *request.rounds.lock() = Rounds::default();
        wait_for_namespace(&self.context, request).await?;
        self.run(request, Invocation::Mutate(object), old).await
    }

    /// The validating phase.
    pub async fn validate(&self, request: &Request<'_>, object: &Value, old: &Value) -> Result<(), Status> {
        self.run(request, Invocation::Validate(object), old).await
    }

    /// Asks the plugins, and takes note of how long that took all together.
    async fn run(&self, request: &Request<'_>, mut invocation: Invocation<'_>, old: &Value) -> Result<(), Status> {
        let (begun, phase) = (Instant::now(), invocation.phase());
        let mut answer = self.run_plugins(request, &mut invocation, old).await;
        if answer.is_ok() && matches!(invocation, Invocation::Mutate(_)) && request.rounds.lock().go_on() {
            answer = self.run_plugins(request, &mut invocation, old).await;
        }
        self.times.observe(phase, request.operation, answer.is_err(), begun);
        answer
    }

    /// Asks each plugin that has a say until one refuses, and takes note of how long each took.
    async fn run_plugins(&self, request: &Request<'_>, invocation: &mut Invocation<'_>, old: &Value) -> Result<(), Status> {
        for (plugin, times) in self.plugins.iter().filter(|(plugin, _)| plugin.handles(request)) {
            let began = Instant::now();
            let answer = match invocation {
                Invocation::Mutate(object) => plugin.mutate(&self.context, request, object, old).await,
                Invocation::Validate(object) => plugin.validate(&self.context, request, object, old).await,
            };
            times.observe(invocation.phase(), request.operation, answer.is_err(), began);
            answer?;
        }
        Ok(())
    }

    /// Both phases, for what has no validation of its own between them: deletions, connections, reviews.
    pub async fn admit(&self, request: &Request<'_>, object: &mut Value, old: &Value) -> Result<(), Status> {
        self.mutate(request, object, old).await?;
        self.validate(request, object, old).await
    }
}
