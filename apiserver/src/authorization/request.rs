//! Authorization and impersonation in the request path. A decision is retried if the authorizer's state may be stale.

use kontiki_api::status::Status;

use super::{
    Attributes, Decision, Failure,
    authorities::{Step, Undecided},
    authorizer::Rules,
};
use crate::{
    auth::{
        UserInfo,
        impersonation::{Impersonation, Mode},
        user,
    },
    service::{ApiServer, Call},
};

impl ApiServer {
    /// Lets a user do something, or says that it may not. A refusal is checked again once everything that was written
    /// before it is known here: the role or the pod that it is about may have come a moment ago, by another server.
    pub async fn authorize(&self, user: &UserInfo, attributes: &Attributes) -> Result<(), Status> {
        self.decide(user, attributes).await.or_refusal(user, attributes)
    }

    /// Whether a user may do something, by everything that was written before.
    pub(crate) async fn decide(&self, user: &UserInfo, attributes: &Attributes) -> Decision {
        if user.is_in(user::GROUP_MASTERS) {
            return Decision::Allowed(String::new());
        }
        let (steps, mut undecided) = (self.authorities.now(), Undecided::default());
        for step in steps.iter() {
            let said = match step {
                Step::Here(rules) => self.decide_here(*rules, user, attributes).await,
                Step::Webhook(webhook) => Box::pin(webhook.decide(user, attributes)).await,
            };
            if let Some(decision) = undecided.heard(said) {
                return decision;
            }
        }
        undecided.in_the_end()
    }

    async fn decide_here(&self, rules: Rules, user: &UserInfo, attributes: &Attributes) -> Decision {
        let decision = self.authorizer.authorize_by(rules, user, attributes);
        if decision.is_allowed() {
            return decision;
        }
        self.learn_rules().await;
        self.authorizer.authorize_by(rules, user, attributes)
    }

    /// Waits until the rules are known that were written before.
    pub(crate) async fn learn_rules(&self) {
        if let Ok(revision) = self.storage.catch_up().await {
            self.authorizer.settled(revision).await;
        }
    }

    /// Lets a request go on, or says that its user may not do this.
    pub(crate) async fn authorize_call(&self, call: &Call) -> Result<(), Status> {
        let mut attributes = Attributes::of_request(&call.info);
        if self.authorities.have_webhook() {
            attributes = attributes.with_labels(&call.info);
        }
        let decision = self.decide(&call.user, &attributes).await;
        if let Some(entry) = &call.entry {
            entry.decided(&decision);
        }
        decision.or_refusal(&call.user, &attributes)
    }

    /// Lets a user into a pod, which takes the right to create the subresource: a WebSocket begins with a GET, and who may read
    /// a pod may not run anything in it for that.
    pub(crate) async fn may_connect(&self, call: &Call) -> Result<(), Status> {
        let wanted = Attributes::of_request(&call.info);
        if wanted.verb == "create" {
            Ok(())
        } else {
            self.authorize(&call.user, &Attributes { verb: "create".into(), ..wanted }).await
        }
    }

    /// Makes a request speak for somebody else.
    pub(crate) async fn impersonate(&self, call: &mut Call, other: &Impersonation) -> Result<(), Status> {
        let way = self.open_way(&call.user, other, &Attributes::of_request(&call.info)).await?;
        if let Some(entry) = &call.entry {
            entry.impersonates(&way.user, way.constraint);
        }
        call.user = way.user.into();
        Ok(())
    }

    /// The way by which a user may become another for a request. What the narrowest one lacks is told, where none is open.
    pub(crate) async fn open_way(&self, user: &UserInfo, other: &Impersonation, request: &Attributes) -> Result<Mode, Status> {
        let mut ways = other.ways(user, request);
        let may = |need: &Attributes| self.authorities.allow_at_once(&self.authorizer, user, need);
        if let Some(open) = ways.iter().position(|way| way.flaw.is_none() && way.needs.iter().all(may)) {
            return Ok(ways.swap_remove(open));
        }
        let mut refused = None;
        for way in ways {
            match self.obstacle(user, &way).await {
                None => return Ok(way),
                Some(status) => drop(refused.get_or_insert(status)),
            }
        }
        Err(refused.unwrap_or_else(|| Status::internal_error("no impersonation mode applies to the request")))
    }

    /// What a user lacks for a way. Here who could not be asked has not allowed it.
    async fn obstacle(&self, user: &UserInfo, way: &Mode) -> Option<Status> {
        for need in &way.needs {
            let why = match self.decide(user, need).await {
                Decision::Allowed(_) => continue,
                Decision::Denied(reason) | Decision::Refused(reason) => reason,
                Decision::Unknown(Failure { error, reason, .. }) if reason.is_empty() => error,
                Decision::Unknown(Failure { error, reason, .. }) => format!("{error}: {reason}"),
            };
            return Some(need.forbidden(user, &why));
        }
        way.flaw.as_ref().map(|(attributes, why)| attributes.forbidden(user, why))
    }
}
