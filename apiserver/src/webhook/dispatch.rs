//! Calls admission webhooks: mutating webhooks in sequence, validating webhooks concurrently.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow};
use async_trait::async_trait;
use futures::future::join_all;
use kontiki_api::{
    managed,
    object::meta,
    patch::{self, JsonPatchError},
    registry::Resource,
    resources::{MUTATING_WEBHOOK_CONFIGURATIONS, ResourceKey, VALIDATING_WEBHOOK_CONFIGURATIONS},
    status::Status,
};
use serde_json::Value;

use super::{
    Prefilter,
    annotations::Invocation,
    authorizer::CelAuthorizer,
    conditions,
    matching::{self, Matcher, namespace_of},
    review,
};
use crate::{
    admission::{Context, Operation, Plugin, Request, lookup},
    metrics::admission::{Phase, observe_webhook},
    outbound::{self, Credentials, Target},
};

/// Default `timeoutSeconds` of a webhook.
const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

/// The admission plugin that calls mutating webhooks.
pub struct MutatingAdmissionWebhook(State);

impl MutatingAdmissionWebhook {
    /// `credentials` authenticate the server to the webhooks.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self(State { prefilter: Prefilter::default(), credentials })
    }
}

/// The admission plugin that calls validating webhooks.
pub struct ValidatingAdmissionWebhook(State);

impl ValidatingAdmissionWebhook {
    /// `credentials` authenticate the server to the webhooks.
    #[must_use]
    pub fn new(credentials: Credentials) -> Self {
        Self(State { prefilter: Prefilter::default(), credentials })
    }
}

/// A webhook whose rules match the request, with the configuration that contains it.
struct Webhook {
    configuration: Arc<Value>,
    /// Index within `configuration`.
    index: usize,
    /// Index among the webhooks of all configurations.
    position: usize,
    /// The resource, in the API version that the webhook's rules matched.
    matched: &'static Resource,
}

impl Webhook {
    fn hook(&self) -> &Value {
        &self.configuration["webhooks"][self.index]
    }

    fn name(&self) -> &str {
        self.hook()["name"].as_str().unwrap_or_default()
    }

    fn configuration(&self) -> &str {
        meta::name(&self.configuration)
    }

    fn ignores_failures(&self) -> bool {
        self.hook()["failurePolicy"] == "Ignore"
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(
            self.hook()["timeoutSeconds"].as_u64().unwrap_or(DEFAULT_TIMEOUT_SECONDS),
        )
    }
}

fn hooks(configuration: &Value) -> impl Iterator<Item = &Value> {
    configuration["webhooks"].as_array().into_iter().flatten()
}

/// Converts a request's object to the API version of `to`. During admission, custom resources are
/// in the request's version and built-in resources in their storage version.
pub async fn convert_to_version(
    context: &Context,
    requested: &Resource,
    to: &'static Resource,
    object: &Value,
) -> Result<Value, Status> {
    if object.is_null() || object["kind"] != requested.key.kind {
        return Ok(object.clone());
    }
    match to.strategy.custom() {
        Some(_) if requested.key == to.key => Ok(object.clone()),
        Some(_) => context.storage.to_served(to, object.clone()).await,
        None => Ok(to.to_served(object.clone())),
    }
}

/// The inverse of `convert_to_version`: converts a mutated object back and applies defaults.
pub async fn convert_from_version(
    context: &Context,
    requested: &'static Resource,
    converted: &Resource,
    object: Value,
) -> Result<Value, Status> {
    if object["kind"] != requested.key.kind {
        return Ok(object);
    }
    let mut object = match requested.strategy.custom() {
        Some(_) if requested.key == converted.key => object,
        Some(_) => context.storage.to_served(requested, object).await?,
        None => converted.to_stored(object),
    };
    let stored = requested.stored();
    stored.clean(&mut object)?;
    stored.strategy.set_defaults(&mut object);
    Ok(object)
}

/// State of a webhook plugin that persists across requests.
struct State {
    prefilter: Prefilter,
    credentials: Credentials,
}

/// A request and the webhooks whose rules match it.
struct Dispatch<'a> {
    context: &'a Context,
    request: &'a Request<'a>,
    credentials: &'a Credentials,
    matcher: Matcher<'a>,
    /// Ordered by configuration name.
    webhooks: Vec<Webhook>,
    cel_authorizer: Arc<CelAuthorizer>,
}

/// An unsuccessful webhook call.
enum Failure {
    /// The call failed or the response was invalid. Subject to `failurePolicy`.
    CallFailed(anyhow::Error),
    /// The webhook denied the request, or the request must be rejected regardless of
    /// `failurePolicy`.
    Rejected(Box<Status>),
}

impl<'a> Dispatch<'a> {
    /// Selects webhooks from the configurations of resource `key`. Returns `None` if no rules
    /// match.
    fn new(
        context: &'a Context,
        request: &'a Request<'a>,
        key: &ResourceKey,
        state: &'a State,
    ) -> Option<Self> {
        let configurations = lookup::list_decoded(&context.storage, key);
        let State { prefilter, credentials } = state;
        if !prefilter.may_match(
            &configurations,
            |configuration| hooks(configuration).map(|hook| &hook["rules"]).collect(),
            request,
        ) {
            return None;
        }
        let matcher = Matcher::new(context, request);
        let all_hooks = configurations.iter().flat_map(|configuration| {
            hooks(configuration).enumerate().map(move |(index, hook)| (configuration, index, hook))
        });
        let webhooks =
            all_hooks.enumerate().filter_map(|(position, (configuration, index, hook))| {
                let matched = matcher.resource(&hook["rules"], hook)?;
                Some(Webhook { configuration: Arc::clone(configuration), index, position, matched })
            });
        let webhooks: Vec<_> = webhooks.collect();
        (!webhooks.is_empty()).then(|| Self {
            context,
            request,
            credentials,
            matcher,
            webhooks,
            cel_authorizer: CelAuthorizer::new(context),
        })
    }

    /// Whether the webhook's selectors and match conditions match the request.
    async fn matches(
        &self,
        webhook: &Webhook,
        object: &Value,
        old: &Value,
    ) -> Result<bool, Status> {
        let hook = webhook.hook();
        let matched = webhook.matched;
        if !self.matcher.is_selected_by(hook, object, old) {
            return Ok(false);
        }
        if hook["matchConditions"].as_array().is_none_or(Vec::is_empty) {
            return Ok(true);
        }
        let object =
            convert_to_version(self.context, self.request.resource, matched, object).await?;
        let old = convert_to_version(self.context, self.request.resource, matched, old).await?;
        let namespace = namespace_of(self.context, self.request);
        let variables = conditions::variables(
            &self.cel_authorizer,
            self.request,
            matched,
            &object,
            &old,
            namespace.as_ref(),
        );
        let evaluate = || conditions::all_match(&hook["matchConditions"], &variables);
        match self.cel_authorizer.evaluate(self.context, evaluate).await {
            Ok(is_match) => Ok(is_match),
            Err(_) if webhook.ignores_failures() => Ok(false),
            Err(error) => Err(self.request.forbidden(format!("{error:#}"))),
        }
    }

    async fn call(
        &self,
        webhook: &Webhook,
        object: &Value,
        old: &Value,
        mutating: bool,
    ) -> Result<review::AdmissionResponse, Failure> {
        let name = webhook.name();
        let side_effects = webhook.hook()["sideEffects"].as_str().unwrap_or_default();
        if self.request.dry_run && !matches!(side_effects, "None" | "NoneOnDryRun") {
            let message = format!("admission webhook {name:?} does not support dry run");
            return Err(Failure::Rejected(Box::new(Status::bad_request(message))));
        }
        let target = Target::from_client_config(&webhook.hook()["clientConfig"])
            .context("could not get REST client")
            .map_err(Failure::CallFailed)?;
        let uid = uuid::Uuid::new_v4().to_string();
        let version = review::ReviewVersion::negotiate(webhook.hook());
        let admission_review =
            review::build_request(version, &uid, self.request, webhook.matched, object, old);
        let remaining = self
            .request
            .deadline
            .map(|until| until.saturating_duration_since(tokio::time::Instant::now()));
        let timeout = remaining.unwrap_or(Duration::MAX).min(webhook.timeout());
        let storage = &self.context.storage;
        let started_at = Instant::now();
        let credential = self.credentials.for_target(&target);
        let path = target.path_with_timeout(timeout);
        let response = outbound::post_json(
            storage,
            &target,
            credential.as_ref(),
            &path,
            &admission_review,
            timeout,
        )
        .await;
        let phase = if mutating { Phase::Admit } else { Phase::Validate };
        let is_rejected =
            !response.as_ref().is_ok_and(|response| response["response"]["allowed"] == true);
        observe_webhook(name, phase, self.request.operation, is_rejected, started_at);
        let response = response.context("failed to call webhook").map_err(Failure::CallFailed)?;
        let response = review::parse_response(version, &uid, &response, mutating)
            .context("received invalid webhook response")
            .map_err(Failure::CallFailed)?;
        for (key, value) in &response.annotations {
            self.request.annotate(format!("{name}/{key}"), value.clone());
        }
        response.warnings.iter().for_each(|text| self.request.warn(text.clone()));
        if response.allowed {
            Ok(response)
        } else {
            Err(Failure::Rejected(Box::new(review::denial_status(name, &response.result))))
        }
    }

    /// Applies the webhook's `failurePolicy` to a failure.
    fn apply_failure_policy(
        &self,
        webhook: &Webhook,
        invocation: Invocation,
        failure: Failure,
    ) -> Result<(), Status> {
        match failure {
            Failure::Rejected(status) => Err(*status),
            Failure::CallFailed(error) => {
                let error = format!("failed calling webhook {:?}: {error:#}", webhook.name());
                let configuration = webhook.configuration();
                if webhook.ignores_failures() {
                    tracing::warn!(
                        configuration,
                        error,
                        "webhook call failed; ignoring it because failurePolicy is Ignore"
                    );
                    invocation.record_failed_open(self.request, webhook.name());
                    return self.check_deadline();
                }
                Err(Status::internal_error(error))
            }
        }
    }

    /// Fails once the request deadline has passed. Otherwise a client could bypass a fail-open
    /// webhook with a short timeout.
    fn check_deadline(&self) -> Result<(), Status> {
        if self.request.deadline.is_some_and(|until| until <= tokio::time::Instant::now()) {
            return Err(Status::timeout("request did not complete within requested timeout", 0));
        }
        Ok(())
    }

    /// Calls one mutating webhook. Returns whether it changed the object, or `None` if it does not
    /// match.
    async fn mutate(
        &self,
        webhook: &Webhook,
        invocation: Invocation,
        object: &mut Value,
        old: &Value,
    ) -> Result<Option<bool>, Status> {
        if !self.matches(webhook, object, old).await? {
            return Ok(None);
        }
        let changed = self.call_and_patch(webhook, invocation, object, old).await;
        let mutated = changed.as_ref().is_ok_and(|changed| *changed);
        invocation.record_mutation(self.request, webhook.configuration(), webhook.name(), mutated);
        changed.map(Some)
    }

    async fn call_and_patch(
        &self,
        webhook: &Webhook,
        invocation: Invocation,
        object: &mut Value,
        old: &Value,
    ) -> Result<bool, Status> {
        let requested = self.request.resource;
        let matched = webhook.matched;
        let original = convert_to_version(self.context, requested, matched, object).await?;
        let old = convert_to_version(self.context, requested, matched, old).await?;
        let response = match self.call(webhook, &original, &old, true).await {
            Ok(response) => response,
            Err(failure) => {
                return self.apply_failure_policy(webhook, invocation, failure).map(|()| false);
            }
        };
        if response.patch.is_empty() || response.patch == b"[]" {
            return Ok(false);
        }
        if object.is_null() {
            let name = webhook.name();
            let message = format!(
                "admission webhook {name:?} attempted to modify the object, which is not \
                 supported for this operation"
            );
            return Err(Status::internal_error(message));
        }
        let mut patched = match patch::json_patch(&original, &response.patch) {
            Ok(patched) => patched,
            Err(JsonPatchError::Malformed(detail)) => {
                let failure = Failure::CallFailed(anyhow!(
                    "received undecodable patch in webhook response: {detail}"
                ));
                return self.apply_failure_policy(webhook, invocation, failure).map(|()| false);
            }
            Err(
                JsonPatchError::LimitExceeded(detail) | JsonPatchError::OperationFailed(detail),
            ) => {
                return Err(Status::internal_error(detail));
            }
        };
        preserve_type_meta(&mut patched, &original)?;
        let mut patched = convert_from_version(self.context, requested, matched, patched).await?;
        if let Err(error) = managed::restore_if_invalid(&mut patched, object) {
            self.request.warn(format!(
                ".metadata.managedFields was in an invalid state after admission; this could be \
                 caused by an outdated mutating admission controller; please fix your requests: \
                 {error}"
            ));
        }
        invocation.record_patch(
            self.request,
            webhook.configuration(),
            webhook.name(),
            &response.patch,
        );
        let changed = patched != *object;
        *object = patched;
        Ok(changed)
    }
}

/// Restores `apiVersion` and `kind` if a patch removed them, and rejects a patch that changed them.
pub fn preserve_type_meta(patched: &mut Value, original: &Value) -> Result<(), Status> {
    const TYPE_META_FIELDS: [&str; 2] = ["apiVersion", "kind"];
    for field in TYPE_META_FIELDS {
        let is_lost = patched.is_object() && (patched[field].is_null() || patched[field] == "");
        if let Some(value) = original.get(field).filter(|_| is_lost) {
            patched[field] = value.clone();
        }
    }
    let patched = &*patched;
    if TYPE_META_FIELDS.into_iter().all(|field| patched[field] == original[field]) {
        return Ok(());
    }
    let text = |object: &Value, field: &str| object[field].as_str().unwrap_or_default().to_owned();
    let from = text(patched, "apiVersion");
    let to = text(original, "apiVersion");
    let from = from.rsplit('/').next().unwrap_or_default();
    // The upstream message names the internal type, which has a group but no version.
    let to =
        to.split_once('/').map_or("core", |(group, _)| group.split('.').next().unwrap_or_default());
    let from = format!("({from}.{})", text(patched, "kind"));
    let to = format!("({to}.{})", text(original, "kind"));
    Err(Status::failure(500, "", format!("converting {from} to {to}: unknown conversion")))
}

fn handles(request: &Request<'_>) -> bool {
    !matching::is_exempt(request)
        && (request.resource.is_stored() || request.operation == Operation::Create)
}

#[async_trait]
impl Plugin for MutatingAdmissionWebhook {
    fn name(&self) -> &'static str {
        "MutatingAdmissionWebhook"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        handles(request)
    }

    fn needs_pod_spec(&self, context: &Context, request: &Request<'_>) -> bool {
        Dispatch::new(context, request, &MUTATING_WEBHOOK_CONFIGURATIONS, &self.0).is_some()
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        let Some(dispatch) =
            Dispatch::new(context, request, &MUTATING_WEBHOOK_CONFIGURATIONS, &self.0)
        else {
            return Ok(());
        };
        let mut hooks = request.take_reinvocation_state(self.name(), object);
        for webhook in &dispatch.webhooks {
            let name = format!("{}/{}", webhook.configuration(), webhook.name());
            if !hooks.should_invoke(&name) {
                continue;
            }
            let invocation =
                Invocation { round: hooks.round, index: webhook.position, mutating: true };
            let Some(changed) = Box::pin(dispatch.mutate(webhook, invocation, object, old)).await?
            else {
                continue;
            };
            if changed {
                hooks.record_change();
            }
            if webhook.hook()["reinvocationPolicy"] == "IfNeeded" {
                hooks.add_reinvocable(name);
            }
        }
        request.store_reinvocation_state(self.name(), hooks, object);
        Ok(())
    }
}

#[async_trait]
impl Plugin for ValidatingAdmissionWebhook {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionWebhook"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        handles(request)
    }

    fn needs_pod_spec(&self, context: &Context, request: &Request<'_>) -> bool {
        Dispatch::new(context, request, &VALIDATING_WEBHOOK_CONFIGURATIONS, &self.0).is_some()
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let Some(dispatch) =
            Dispatch::new(context, request, &VALIDATING_WEBHOOK_CONFIGURATIONS, &self.0)
        else {
            return Ok(());
        };
        // Evaluate all match conditions first, so that no webhook is called if an evaluation error
        // rejects the request.
        let mut calls = Vec::new();
        for webhook in &dispatch.webhooks {
            calls.extend(dispatch.matches(webhook, object, old).await?.then_some(webhook));
        }
        let call_one = async |(index, webhook): (usize, &Webhook)| {
            let object =
                convert_to_version(context, request.resource, webhook.matched, object).await?;
            let old = convert_to_version(context, request.resource, webhook.matched, old).await?;
            match dispatch.call(webhook, &object, &old, false).await {
                Ok(_) => Ok(()),
                Err(failure) => dispatch.apply_failure_policy(
                    webhook,
                    Invocation { round: 0, index, mutating: false },
                    failure,
                ),
            }
        };
        join_all(calls.into_iter().enumerate().map(call_one)).await.into_iter().collect()
    }
}
