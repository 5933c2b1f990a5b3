//! The `authorizer` variable of CEL expressions.
//!
//! Expressions are evaluated synchronously, but a check may require calling an authorization
//! webhook. Such a check aborts the evaluation; the webhook is called, its decision is cached, and
//! the expressions are evaluated again. Expressions have no side effects, so the next evaluation
//! reaches the same check and continues with the cached decision.

use std::sync::Arc;

use kontiki_api::{
    names,
    selector::{FieldSelector, LabelSelector},
    status::Status,
};
use kontiki_cel::{EvalError, HostValue, Value as CelValue};
use parking_lot::Mutex;

use crate::{
    admission::{Context, Request},
    auth::UserInfo,
    authorization::{Attributes, Authorizer, Decision, Failure, chain::AuthorizerChain},
};

/// Authorization checks for the expressions of one request, with cached webhook decisions.
#[derive(Default)]
pub struct CelAuthorizer {
    authorizer: Arc<Authorizer>,
    /// The full authorizer chain, if it includes a webhook.
    chain: Option<Arc<AuthorizerChain>>,
    decisions: Mutex<Decisions>,
}

#[derive(Default)]
struct Decisions {
    cached: Vec<(AccessRequest, Decision)>,
    /// The pending check that aborted the evaluation.
    pending: Option<AccessRequest>,
}

/// An authorization check: the user and the request attributes.
type AccessRequest = (UserInfo, Attributes);

impl CelAuthorizer {
    /// Creates an authorizer with no cached decisions.
    #[must_use]
    pub fn new(context: &Context) -> Arc<Self> {
        let chain = context.access.chain.has_webhook().then(|| Arc::clone(&context.access.chain));
        Arc::new(Self {
            authorizer: Arc::clone(&context.access.authorizer),
            chain,
            decisions: Mutex::default(),
        })
    }

    /// Runs `evaluate_once` repeatedly until all its authorization checks are resolved.
    pub async fn evaluate<T>(&self, context: &Context, evaluate_once: impl Fn() -> T) -> T {
        loop {
            let result = evaluate_once();
            let Some((user, attributes)) = self.decisions.lock().pending.take() else {
                return result;
            };
            let failed = |status: Status| {
                Decision::Error(Failure { error: status.message, ..Failure::default() })
            };
            let decision = context.access.decide(&user, &attributes).await.unwrap_or_else(failed);
            self.decisions.lock().cached.push(((user, attributes), decision));
        }
    }

    fn decide(&self, request: AccessRequest) -> Result<Decision, EvalError> {
        let (user, attributes) = &request;
        if self
            .chain
            .as_ref()
            .is_none_or(|chain| chain.first_step_allows(&self.authorizer, user, attributes))
        {
            return Ok(self.authorizer.authorize(user, attributes));
        }
        let mut decisions = self.decisions.lock();
        if let Some((_, cached)) = decisions.cached.iter().find(|(cached, _)| *cached == request) {
            return Ok(cached.clone());
        }
        // Record only the first unresolved check, because its decision may short-circuit later
        // checks.
        decisions.pending.get_or_insert(request);
        Err(EvalError::new("the authorization webhook has not responded yet"))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Authorizer,
    Path,
    Group,
    Resource,
}

/// The CEL value of `authorizer` and of the check builders that its functions return.
#[derive(Clone)]
pub struct Check {
    cel_authorizer: Arc<CelAuthorizer>,
    user: UserInfo,
    step: Step,
    path: String,
    group: String,
    resource: String,
    subresource: String,
    namespace: String,
    name: String,
    fields: FieldSelector,
    labels: LabelSelector,
}

impl std::fmt::Debug for Check {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(self.type_name())
    }
}

impl Check {
    /// Creates the `authorizer` variable for `user`.
    #[must_use]
    pub fn new(cel_authorizer: &Arc<CelAuthorizer>, user: &UserInfo) -> Self {
        let empty = String::new;
        Self {
            cel_authorizer: Arc::clone(cel_authorizer),
            user: user.clone(),
            step: Step::Authorizer,
            path: empty(),
            group: empty(),
            resource: empty(),
            subresource: empty(),
            namespace: empty(),
            name: empty(),
            fields: FieldSelector::default(),
            labels: LabelSelector::default(),
        }
    }

    /// Creates the `authorizer.requestResource` variable: a check preconfigured with the request's
    /// resource.
    #[must_use]
    pub fn for_request(self, request: &Request<'_>) -> Self {
        Self {
            group: request.resource.key.group.to_owned(),
            resource: request.resource.key.plural.to_owned(),
            subresource: request.subresource.to_owned(),
            namespace: request.review_namespace().to_owned(),
            name: request.review_name().to_owned(),
            step: Step::Resource,
            ..self
        }
    }

    fn decide(&self, verb: &str) -> Result<CelValue, EvalError> {
        let attributes = if self.step == Step::Path {
            Attributes::non_resource(verb, &self.path)
        } else {
            Attributes {
                verb: verb.to_owned(),
                group: self.group.clone(),
                version: "*".to_owned(),
                resource: self.resource.clone(),
                subresource: self.subresource.clone(),
                namespace: self.namespace.clone(),
                name: self.name.clone(),
                field_selector: self.fields.clone(),
                label_selector: self.labels.clone(),
                ..Attributes::default()
            }
        };
        Ok(CelValue::HostValue(Arc::new(DecisionValue(
            self.cel_authorizer.decide((self.user.clone(), attributes))?,
        ))))
    }
}

impl HostValue for Check {
    fn type_name(&self) -> &'static str {
        match self.step {
            Step::Authorizer => "kubernetes.authorization.Authorizer",
            Step::Path => "kubernetes.authorization.PathCheck",
            Step::Group => "kubernetes.authorization.GroupCheck",
            Step::Resource => "kubernetes.authorization.ResourceCheck",
        }
    }

    fn call(&self, function: &str, arguments: &[CelValue]) -> Result<CelValue, EvalError> {
        let strings: Vec<&str> = arguments.iter().filter_map(CelValue::as_str).collect();
        if strings.len() != arguments.len() {
            return Err(EvalError::no_such_overload());
        }
        let mut next = self.clone();
        let error = match (self.step, function, strings.as_slice()) {
            (Step::Authorizer, "path", [""]) => "path must not be empty",
            (Step::Group, "resource", [""]) => "resource must not be empty",
            (Step::Authorizer, "serviceAccount", [_, name])
                if !names::dns_subdomain(name).is_empty() =>
            {
                "Invalid service account name"
            }
            (Step::Authorizer, "serviceAccount", [namespace, _])
                if !names::dns_label(namespace).is_empty() =>
            {
                "Invalid service account namespace"
            }
            _ => "",
        };
        if !error.is_empty() {
            return Err(EvalError::new(error));
        }
        match (self.step, function, strings.as_slice()) {
            (Step::Authorizer, "path", [path]) => {
                next.step = Step::Path;
                (*path).clone_into(&mut next.path);
            }
            (Step::Authorizer, "group", [group]) => {
                next.step = Step::Group;
                (*group).clone_into(&mut next.group);
            }
            (Step::Authorizer, "serviceAccount", [namespace, name]) => {
                next.user = UserInfo::service_account(namespace, name, "");
            }
            (Step::Group, "resource", [resource]) => {
                next.step = Step::Resource;
                (*resource).clone_into(&mut next.resource);
            }
            (Step::Resource, "subresource", [value]) => (*value).clone_into(&mut next.subresource),
            (Step::Resource, "namespace", [value]) => (*value).clone_into(&mut next.namespace),
            (Step::Resource, "name", [value]) => (*value).clone_into(&mut next.name),
            // An invalid selector is treated as absent.
            (Step::Resource, "fieldSelector", [value]) => {
                next.fields = FieldSelector::parse(value).unwrap_or_default();
            }
            (Step::Resource, "labelSelector", [value]) => {
                next.labels = LabelSelector::parse(value).unwrap_or_default();
            }
            (Step::Path | Step::Resource, "check", [verb]) => return self.decide(verb),
            _ => return Err(EvalError::no_such_overload()),
        }
        Ok(CelValue::HostValue(Arc::new(next)))
    }
}

#[derive(Debug)]
struct DecisionValue(Decision);

impl HostValue for DecisionValue {
    fn type_name(&self) -> &'static str {
        "kubernetes.authorization.Decision"
    }

    fn call(&self, function: &str, arguments: &[CelValue]) -> Result<CelValue, EvalError> {
        match (function, arguments) {
            ("allowed", []) => Ok(CelValue::Bool(self.0.is_allowed())),
            ("reason", []) => Ok(CelValue::string(match &self.0 {
                Decision::Allow(reason) | Decision::NoOpinion(reason) | Decision::Deny(reason) => {
                    reason
                }
                Decision::Error(failure) => &failure.reason,
            })),
            ("errored", []) => Ok(CelValue::Bool(matches!(self.0, Decision::Error(_)))),
            ("error", []) => Ok(CelValue::string(match &self.0 {
                Decision::Error(failure) => &failure.error,
                _ => "",
            })),
            _ => Err(EvalError::no_such_overload()),
        }
    }
}
