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
        let mut attributes = Attributes::from_request(&call.info);
        if self.access.chain.has_webhook() {
            attributes = attributes.with_label_selector(&call.info);
        }
        let decision = self.access.decide(&call.user, &attributes).await?;
        if let Some(entry) = &call.audit_entry {
            entry.record_decision(&decision);
        }
        decision
            .into_result(&call.user, &attributes)
            .inspect_err(|status| controllers::log_denial(&call.user, status))
    }

    /// Requires `create` on the subresource to connect to a pod. A WebSocket upgrade is a GET, and
    /// read access must not allow running commands.
    pub(crate) async fn authorize_connect(&self, call: &Call) -> Result<(), Status> {
        let attributes = Attributes::from_request(&call.info);
        if attributes.verb == "create" {
            Ok(())
        } else {
            self.access
                .authorize(&call.user, &Attributes { verb: "create".into(), ..attributes })
                .await
        }
    }

    /// Authorizes impersonation and replaces the call's user.
    pub(crate) async fn impersonate(
        &self,
        call: &mut Call,
        impersonation: &Impersonation,
    ) -> Result<(), Status> {
        let mode = self
            .authorize_impersonation(
                &call.user,
                impersonation,
                &Attributes::from_request(&call.info),
            )
            .await?;
        if let Some(entry) = &call.audit_entry {
            entry.record_impersonation(&mode.user, mode.constraint);
        }
        call.user = mode.user.into();
        Ok(())
    }

    /// Finds an impersonation mode that the user is authorized for. If there is none, returns the
    /// error of the most constrained mode.
    pub(crate) async fn authorize_impersonation(
        &self,
        user: &UserInfo,
        impersonation: &Impersonation,
        request: &Attributes,
    ) -> Result<Mode, Status> {
        let mut modes = impersonation.candidate_modes(user, request);
        if let Some(mode) =
            modes.iter().find(|mode| self.authenticator.is_reserved(&mode.user.name))
        {
            return Err(Status::forbidden("", "users", &mode.user.name, controllers::RESERVED));
        }
        let is_allowed = |permission: &Attributes| {
            self.access.chain.first_step_allows(&self.access.authorizer, user, permission)
        };
        if let Some(index) = modes.iter().position(|candidate| {
            candidate.forbidden.is_none() && candidate.permissions.iter().all(is_allowed)
        }) {
            return Ok(modes.swap_remove(index));
        }
        let mut error = None;
        for candidate in modes {
            match self.check_mode(user, &candidate).await {
                Ok(()) => return Ok(candidate),
                // A mode that could not be checked may be allowed, so its error takes precedence
                // over a denial.
                Err(status) if status.code != 403 => error = Some(status),
                Err(status) => drop(error.get_or_insert(status)),
            }
        }
        Err(error.unwrap_or_else(|| {
            Status::internal_error("no impersonation mode applies to the request")
        }))
    }

    /// Fails with 403 if the user may not use a mode.
    async fn check_mode(&self, user: &UserInfo, mode: &Mode) -> Result<(), Status> {
        for permission in &mode.permissions {
            self.access.authorize(user, permission).await?;
        }
        mode.forbidden
            .as_ref()
            .map_or(Ok(()), |(attributes, message)| Err(attributes.forbidden(user, message)))
    }
}
