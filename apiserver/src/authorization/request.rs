//! Authorization and impersonation in the request path. A decision is retried if the authorizer's
//! state may be stale.

use kontiki_api::status::Status;

use super::Attributes;
use crate::{
    auth::{
        UserInfo, controllers,
        impersonation::{Impersonation, Mode},
    },
    service::{ApiServer, Call},
};

impl ApiServer {
    /// Authorizes an API call and records the decision in its audit entry.
    pub(crate) async fn authorize_call(&self, call: &Call) -> Result<(), Status> {
        let mut attributes = Attributes::of_request(&call.info);
        if self.access.chain.have_webhook() {
            attributes = attributes.with_labels(&call.info);
        }
        let decision = self.access.decide(&call.user, &attributes).await?;
        if let Some(entry) = &call.entry {
            entry.decided(&decision);
        }
        decision
            .or_refusal(&call.user, &attributes)
            .inspect_err(|status| controllers::log_denial(&call.user, status))
    }

    /// Requires `create` on the subresource to connect to a pod. A WebSocket upgrade is a GET, and
    /// read access must not allow running commands.
    pub(crate) async fn may_connect(&self, call: &Call) -> Result<(), Status> {
        let wanted = Attributes::of_request(&call.info);
        if wanted.verb == "create" {
            Ok(())
        } else {
            self.access.authorize(&call.user, &Attributes { verb: "create".into(), ..wanted }).await
        }
    }

    /// Authorizes impersonation and replaces the call's user.
    pub(crate) async fn impersonate(
        &self,
        call: &mut Call,
        other: &Impersonation,
    ) -> Result<(), Status> {
        let way = self
            .authorize_impersonation(&call.user, other, &Attributes::of_request(&call.info))
            .await?;
        if let Some(entry) = &call.entry {
            entry.impersonates(&way.user, way.constraint);
        }
        call.user = way.user.into();
        Ok(())
    }

    /// Finds an impersonation mode that the user is authorized for. If there is none, returns the
    /// error of the most constrained mode.
    pub(crate) async fn authorize_impersonation(
        &self,
        user: &UserInfo,
        other: &Impersonation,
        request: &Attributes,
    ) -> Result<Mode, Status> {
        let mut ways = other.candidate_modes(user, request);
        if let Some(mode) = ways.iter().find(|mode| self.authenticator.is_reserved(&mode.user.name))
        {
            return Err(Status::forbidden("", "users", &mode.user.name, controllers::RESERVED));
        }
        let may = |need: &Attributes| {
            self.access.chain.allow_at_once(&self.access.authorizer, user, need)
        };
        if let Some(open) =
            ways.iter().position(|way| way.flaw.is_none() && way.needs.iter().all(may))
        {
            return Ok(ways.swap_remove(open));
        }
        let mut refused = None;
        for way in ways {
            match self.check_mode(user, &way).await {
                Ok(()) => return Ok(way),
                // A mode that could not be checked may be allowed, so its error takes precedence
                // over a denial.
                Err(status) if status.code != 403 => refused = Some(status),
                Err(status) => drop(refused.get_or_insert(status)),
            }
        }
        Err(refused.unwrap_or_else(|| {
            Status::internal_error("no impersonation mode applies to the request")
        }))
    }

    /// Fails with 403 if the user may not use a mode.
    async fn check_mode(&self, user: &UserInfo, mode: &Mode) -> Result<(), Status> {
        for need in &mode.needs {
            self.access.authorize(user, need).await?;
        }
        mode.flaw.as_ref().map_or(Ok(()), |(attributes, why)| Err(attributes.forbidden(user, why)))
    }
}
