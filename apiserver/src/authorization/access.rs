//! Access decisions: runs the configured authorizers in order, and rechecks a denial once the
//! caches are up to date.

use std::sync::Arc;

use kontiki_api::status::Status;

use super::{
    Attributes, Authorizer, Decision,
    authorizer::BuiltInAuthorizers,
    chain::{AuthorizerChain, Step, Undecided},
};
use crate::{
    auth::{UserInfo, user},
    storage::Storage,
};

/// The authorizer chain and the state that it needs. Cheap to clone.
#[derive(Clone)]
pub struct Access {
    /// RBAC and the Node authorizer.
    pub authorizer: Arc<Authorizer>,
    /// The configured authorizers, including webhooks, in order.
    pub chain: Arc<AuthorizerChain>,
    storage: Storage,
}

impl Access {
    /// `storage` supplies the revision that the rules must have reached before a denial is final.
    #[must_use]
    pub fn new(authorizer: Arc<Authorizer>, chain: Arc<AuthorizerChain>, storage: Storage) -> Self {
        Self { authorizer, chain, storage }
    }

    /// Authorizes a request. A denial is rechecked after the caches catch up, because another
    /// server may have just written the relevant role or pod.
    pub async fn authorize(&self, user: &UserInfo, attributes: &Attributes) -> Result<(), Status> {
        self.decide(user, attributes).await?.into_result(user, attributes)
    }

    /// Evaluates the authorizer chain and returns its decision. Built-in authorizers recheck a
    /// denial after catching up.
    ///
    /// # Errors
    /// 503 if no authorizer allows the request and the built-in ones cannot catch up, so that a
    /// grant may be missing.
    pub(crate) async fn decide(
        &self,
        user: &UserInfo,
        attributes: &Attributes,
    ) -> Result<Decision, Status> {
        if user.is_in(user::GROUP_MASTERS) {
            return Ok(Decision::Allow(String::new()));
        }
        let steps = self.chain.steps();
        let mut undecided = Undecided::default();
        let mut is_stale = false;
        let mut decision = None;
        for step in steps.iter() {
            let step_decision = match step {
                Step::BuiltIn(enabled) => self.decide_built_in(*enabled, user, attributes).await,
                Step::Webhook(webhook) => Some(Box::pin(webhook.decide(user, attributes)).await),
            };
            is_stale |= step_decision.is_none();
            decision = step_decision.and_then(|step_decision| undecided.record(step_decision));
            if decision.is_some() {
                break;
            }
        }
        let decision = decision.unwrap_or_else(|| undecided.finish());
        if is_stale && !decision.is_allowed() { Err(stale_rules_error()) } else { Ok(decision) }
    }

    /// Returns `None` for a denial that cannot be confirmed.
    async fn decide_built_in(
        &self,
        enabled: BuiltInAuthorizers,
        user: &UserInfo,
        attributes: &Attributes,
    ) -> Option<Decision> {
        let decision = self.authorizer.authorize_with(enabled, user, attributes);
        if decision.is_allowed() {
            return Some(decision);
        }
        let is_current = self.wait_for_rules().await.is_ok();
        Some(self.authorizer.authorize_with(enabled, user, attributes))
            .filter(|decision| is_current || decision.is_allowed())
    }

    /// Waits until the built-in authorizers reflect all earlier writes.
    ///
    /// # Errors
    /// 503 without a quorum, or if the authorizers do not catch up in time.
    pub(crate) async fn wait_for_rules(&self) -> Result<(), Status> {
        match self.storage.catch_up().await {
            Ok(revision) if self.authorizer.wait_for_revision(revision).await => Ok(()),
            _ => Err(stale_rules_error()),
        }
    }
}

fn stale_rules_error() -> Status {
    let message = "cannot authorize the request yet: this server has no store leader, or is still \
                   catching up";
    Status::service_unavailable(message).with_retry_after(1)
}

#[cfg(test)]
mod tests;
