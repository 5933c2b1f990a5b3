//! Access decisions: runs the configured authorizers in order, and rechecks a denial once the caches are up to date.

use std::sync::Arc;

use kontiki_api::status::Status;

use super::{
    Attributes, Authorizer, Decision,
    authorizer::Rules,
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
    pub fn new(authorizer: Arc<Authorizer>, authorities: Arc<AuthorizerChain>, storage: Storage) -> Self {
        Self { authorizer, chain: authorities, storage }
    }

    /// Authorizes a request. A denial is rechecked after the caches catch up, because another server may have just written the
    /// relevant role or pod.
    pub async fn authorize(&self, user: &UserInfo, attributes: &Attributes) -> Result<(), Status> {
        self.decide(user, attributes).await.or_refusal(user, attributes)
    }

    /// Evaluates the authorizer chain and returns its decision. Built-in authorizers recheck a denial after catching up.
    pub(crate) async fn decide(&self, user: &UserInfo, attributes: &Attributes) -> Decision {
        if user.is_in(user::GROUP_MASTERS) {
            return Decision::Allowed(String::new());
        }
        let (steps, mut undecided) = (self.chain.now(), Undecided::default());
        for step in steps.iter() {
            let verdict = match step {
                Step::BuiltIn(rules) => self.decide_here(*rules, user, attributes).await,
                Step::Webhook(webhook) => Box::pin(webhook.decide(user, attributes)).await,
            };
            if let Some(decision) = undecided.record(verdict) {
                return decision;
            }
        }
        undecided.finish()
    }

    async fn decide_here(&self, rules: Rules, user: &UserInfo, attributes: &Attributes) -> Decision {
        let decision = self.authorizer.authorize_by(rules, user, attributes);
        if decision.is_allowed() {
            return decision;
        }
        self.wait_for_rules().await;
        self.authorizer.authorize_by(rules, user, attributes)
    }

    /// Waits, with a timeout, until the built-in authorizers reflect all earlier writes.
    pub(crate) async fn wait_for_rules(&self) {
        if let Ok(revision) = self.storage.catch_up().await {
            self.authorizer.settled(revision).await;
        }
    }
}
