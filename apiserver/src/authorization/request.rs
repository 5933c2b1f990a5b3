//! Authorization and impersonation in the request path. A decision is retried if the authorizer's state may be stale.

use kontiki_api::status::Status;

use super::{Attributes, Decision, Failure};
use crate::{
    auth::{
        UserInfo,
        impersonation::{Impersonation, Mode},
    },
    service::{ApiServer, Call},
};

impl ApiServer {
    /// Lets a request go on, or says that its user may not do this.
    pub(crate) async fn authorize_call(&self, call: &Call) -> Result<(), Status> {
        let mut attributes = Attributes::of_request(&call.info);
        if self.access.authorities.have_webhook() {
            attributes = attributes.with_labels(&call.info);
        }
        let decision = self.access.decide(&call.user, &attributes).await;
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
            self.access.authorize(&call.user, &Attributes { verb: "create".into(), ..wanted }).await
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
        let may = |need: &Attributes| self.access.authorities.allow_at_once(&self.access.authorizer, user, need);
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
            let why = match self.access.decide(user, need).await {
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
