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
    annotations::Place,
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
const DEADLINE_SECONDS: u64 = 10;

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

    fn deadline(&self) -> Duration {
        Duration::from_secs(self.hook()["timeoutSeconds"].as_u64().unwrap_or(DEADLINE_SECONDS))
    }
}

fn hooks(configuration: &Value) -> impl Iterator<Item = &Value> {
    configuration["webhooks"].as_array().into_iter().flatten()
}

/// Converts a request's object to the API version of `to`. During admission, custom resources are
/// in the request's version and built-in resources in their storage version.
pub async fn in_version(
    context: &Context,
    own: &Resource,
    to: &'static Resource,
    object: &Value,
) -> Result<Value, Status> {
    if object.is_null() || object["kind"] != own.key.kind {
        return Ok(object.clone());
    }
    match to.strategy.custom() {
        Some(_) if own.key == to.key => Ok(object.clone()),
        Some(_) => context.storage.to_served(to, object.clone()).await,
        None => Ok(to.to_served(object.clone())),
    }
}

/// The inverse of `in_version`: converts a mutated object back and applies defaults.
pub async fn from_version(
    context: &Context,
    own: &'static Resource,
    shown: &Resource,
    object: Value,
) -> Result<Value, Status> {
    if object["kind"] != own.key.kind {
        return Ok(object);
    }
    let mut object = match own.strategy.custom() {
        Some(_) if own.key == shown.key => object,
        Some(_) => context.storage.to_served(own, object).await?,
        None => shown.to_stored(object),
    };
    let stored = own.stored();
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
    rights: Arc<CelAuthorizer>,
}

/// An unsuccessful webhook call.
enum Failure {
    /// The call failed or the response was invalid. Subject to `failurePolicy`.
    Calling(anyhow::Error),
    /// The webhook denied the request, or the request must be rejected regardless of
    /// `failurePolicy`.
    Refused(Box<Status>),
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
        let configurations = lookup::all_decoded(&context.storage, key);
        let State { prefilter, credentials } = state;
        if !prefilter.may_match(
            &configurations,
            |configuration| hooks(configuration).map(|hook| &hook["rules"]).collect(),
            request,
        ) {
            return None;
        }
        let matcher = Matcher::new(context, request);
        let all = configurations.iter().flat_map(|configuration| {
            hooks(configuration).enumerate().map(move |(index, hook)| (configuration, index, hook))
        });
        let webhooks = all.enumerate().filter_map(|(position, (configuration, index, hook))| {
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
            rights: CelAuthorizer::of(context),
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
        let object = in_version(self.context, self.request.resource, matched, object).await?;
        let old = in_version(self.context, self.request.resource, matched, old).await?;
        let namespace = namespace_of(self.context, self.request);
        let variables = conditions::variables(
            &self.rights,
            self.request,
            matched,
            &object,
            &old,
            namespace.as_ref(),
        );
        let hold = || conditions::all_hold(&hook["matchConditions"], &variables);
        match self.rights.evaluate(self.context, hold).await {
            Ok(holds) => Ok(holds),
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
    ) -> Result<review::Answer, Failure> {
        let name = webhook.name();
        let effects = webhook.hook()["sideEffects"].as_str().unwrap_or_default();
        if self.request.dry_run && !matches!(effects, "None" | "NoneOnDryRun") {
            let message = format!("admission webhook {name:?} does not support dry run");
            return Err(Failure::Refused(Box::new(Status::bad_request(message))));
        }
        let target = Target::of_client_config(&webhook.hook()["clientConfig"])
            .context("could not get REST client")
            .map_err(Failure::Calling)?;
        let uid = uuid::Uuid::new_v4().to_string();
        let form = review::Form::of(webhook.hook());
        let sent_request = review::question(form, &uid, self.request, webhook.matched, object, old);
        let left = self
            .request
            .until
            .map(|until| until.saturating_duration_since(tokio::time::Instant::now()));
        let deadline = left.unwrap_or(Duration::MAX).min(webhook.deadline());
        let storage = &self.context.storage;
        let began = Instant::now();
        let credential = self.credentials.of(&target);
        let path = target.path_with_timeout(deadline);
        let answer = outbound::post_json(
            storage,
            &target,
            credential.as_ref(),
            &path,
            &sent_request,
            deadline,
        )
        .await;
        let phase = if mutating { Phase::Admit } else { Phase::Validate };
        let refused = !answer.as_ref().is_ok_and(|answer| answer["response"]["allowed"] == true);
        observe_webhook(name, phase, self.request.operation, refused, began);
        let answer = answer.context("failed to call webhook").map_err(Failure::Calling)?;
        let answer = review::answer(form, &uid, &answer, mutating)
            .context("received invalid webhook response")
            .map_err(Failure::Calling)?;
        for (key, value) in &answer.annotations {
            self.request.annotate(format!("{name}/{key}"), value.clone());
        }
        answer.warnings.iter().for_each(|text| self.request.warn(text.clone()));
        if answer.allowed {
            Ok(answer)
        } else {
            Err(Failure::Refused(Box::new(review::refusal(name, &answer.result))))
        }
    }

    /// Applies the webhook's `failurePolicy` to a failure.
    fn apply_failure_policy(
        &self,
        webhook: &Webhook,
        place: Place,
        failure: Failure,
    ) -> Result<(), Status> {
        match failure {
            Failure::Refused(status) => Err(*status),
            Failure::Calling(error) => {
                let error = format!("failed calling webhook {:?}: {error:#}", webhook.name());
                let configuration = webhook.configuration();
                if webhook.ignores_failures() {
                    tracing::warn!(
                        configuration,
                        error,
                        "webhook call failed; ignoring it because failurePolicy is Ignore"
                    );
                    place.failed_open(self.request, webhook.name());
                    return self.still_in_time();
                }
                Err(Status::internal_error(error))
            }
        }
    }

    /// Fails once the request deadline has passed. Otherwise a client could bypass a fail-open
    /// webhook with a short timeout.
    fn still_in_time(&self) -> Result<(), Status> {
        if self.request.until.is_some_and(|until| until <= tokio::time::Instant::now()) {
            return Err(Status::timeout("request did not complete within requested timeout", 0));
        }
        Ok(())
    }

    /// Calls one mutating webhook. Returns whether it changed the object, or `None` if it does not
    /// match.
    async fn mutate(
        &self,
        webhook: &Webhook,
        place: Place,
        object: &mut Value,
        old: &Value,
    ) -> Result<Option<bool>, Status> {
        if !self.matches(webhook, object, old).await? {
            return Ok(None);
        }
        let changed = self.change(webhook, place, object, old).await;
        let mutated = changed.as_ref().is_ok_and(|changed| *changed);
        place.mutated(self.request, webhook.configuration(), webhook.name(), mutated);
        changed.map(Some)
    }

    async fn change(
        &self,
        webhook: &Webhook,
        place: Place,
        object: &mut Value,
        old: &Value,
    ) -> Result<bool, Status> {
        let own = self.request.resource;
        let matched = webhook.matched;
        let seen = in_version(self.context, own, matched, object).await?;
        let old = in_version(self.context, own, matched, old).await?;
        let answer = match self.call(webhook, &seen, &old, true).await {
            Ok(answer) => answer,
            Err(failure) => {
                return self.apply_failure_policy(webhook, place, failure).map(|()| false);
            }
        };
        if answer.patch.is_empty() || answer.patch == b"[]" {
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
        let mut patched = match patch::json_patch(&seen, &answer.patch) {
            Ok(patched) => patched,
            Err(JsonPatchError::Unreadable(why)) => {
                let failure = Failure::Calling(anyhow!(
                    "received undecodable patch in webhook response: {why}"
                ));
                return self.apply_failure_policy(webhook, place, failure).map(|()| false);
            }
            Err(JsonPatchError::TooMuch(why) | JsonPatchError::Unfit(why)) => {
                return Err(Status::internal_error(why));
            }
        };
        keep_kind(&mut patched, &seen)?;
        let mut patched = from_version(self.context, own, matched, patched).await?;
        if let Err(error) = managed::keep_readable(&mut patched, object) {
            self.request.warn(format!(
                ".metadata.managedFields was in an invalid state after admission; this could be \
                 caused by an outdated mutating admission controller; please fix your requests: \
                 {error}"
            ));
        }
        place.patched(self.request, webhook.configuration(), webhook.name(), &answer.patch);
        let changed = patched != *object;
        *object = patched;
        Ok(changed)
    }
}

/// Restores `apiVersion` and `kind` if a patch removed them, and rejects a patch that changed them.
pub fn keep_kind(patched: &mut Value, seen: &Value) -> Result<(), Status> {
    const TYPE: [&str; 2] = ["apiVersion", "kind"];
    for field in TYPE {
        let is_lost = patched.is_object() && (patched[field].is_null() || patched[field] == "");
        if let Some(own) = seen.get(field).filter(|_| is_lost) {
            patched[field] = own.clone();
        }
    }
    let patched = &*patched;
    if TYPE.into_iter().all(|field| patched[field] == seen[field]) {
        return Ok(());
    }
    let part = |object: &Value, field: &str| object[field].as_str().unwrap_or_default().to_owned();
    let made = part(patched, "apiVersion");
    let wanted = part(seen, "apiVersion");
    let made = made.rsplit('/').next().unwrap_or_default();
    // The upstream message names the internal type, which has a group but no version.
    let wanted = wanted
        .split_once('/')
        .map_or("core", |(group, _)| group.split('.').next().unwrap_or_default());
    let made = format!("({made}.{})", part(patched, "kind"));
    let wanted = format!("({wanted}.{})", part(seen, "kind"));
    Err(Status::failure(500, "", format!("converting {made} to {wanted}: unknown conversion")))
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
        let mut hooks = request.hooks(self.name(), object);
        for webhook in &dispatch.webhooks {
            let name = format!("{}/{}", webhook.configuration(), webhook.name());
            if !hooks.should_invoke(&name) {
                continue;
            }
            let place = Place { round: hooks.round, index: webhook.position, mutating: true };
            let Some(changed) = Box::pin(dispatch.mutate(webhook, place, object, old)).await?
            else {
                continue;
            };
            if changed {
                hooks.changed();
            }
            if webhook.hook()["reinvocationPolicy"] == "IfNeeded" {
                hooks.wait(name);
            }
        }
        request.keep_hooks(self.name(), hooks, object);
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
        let ask = async |(index, webhook): (usize, &Webhook)| {
            let object = in_version(context, request.resource, webhook.matched, object).await?;
            let old = in_version(context, request.resource, webhook.matched, old).await?;
            match dispatch.call(webhook, &object, &old, false).await {
                Ok(_) => Ok(()),
                Err(failure) => dispatch.apply_failure_policy(
                    webhook,
                    Place { round: 0, index, mutating: false },
                    failure,
                ),
            }
        };
        join_all(calls.into_iter().enumerate().map(ask)).await.into_iter().collect()
    }
}
