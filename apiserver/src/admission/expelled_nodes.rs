//! `ExpelledNodes`: prevents the kubelet of a deleted, joined node from registering again.
//!
//! Its certificate is revoked, but a request may have been authenticated before the revocation
//! reached this server.

use async_trait::async_trait;
use kontiki_api::{resources::NODES, status::Status};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request};
use crate::auth::user;

pub struct ExpelledNodes;

#[async_trait]
impl Plugin for ExpelledNodes {
    fn name(&self) -> &'static str {
        "ExpelledNodes"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Create && request.is(&NODES)
    }

    async fn validate(
        &self,
        context: &Context,
        request: &Request<'_>,
        _: &Value,
        _: &Value,
    ) -> Result<(), Status> {
        let Some(node) = user::node_name(request.user) else { return Ok(()) };
        context.storage.catch_up().await?;
        if context.storage.is_expelled(node) {
            return Err(request.forbidden(
                "the Node was deleted; join again with a new token from `kontiki token create`",
            ));
        }
        request.add_preconditions([context.storage.not_expelled_condition(node)?]);
        Ok(())
    }
}
