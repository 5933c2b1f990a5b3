//! `DenyServiceExternalIPs`: rejects new `externalIPs`, with which a Service could intercept
//! traffic to other addresses.

use async_trait::async_trait;
use kontiki_api::{resources::SERVICES, status::Status};
use serde_json::Value;

use crate::admission::{Context, Operation, Plugin, Request};

pub struct DenyServiceExternalIPs;

#[async_trait]
impl Plugin for DenyServiceExternalIPs {
    fn name(&self) -> &'static str {
        "DenyServiceExternalIPs"
    }

    fn is_optional(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update) && request.is(&SERVICES)
    }

    async fn validate(
        &self,
        _: &Context,
        request: &Request<'_>,
        object: &Value,
        old: &Value,
    ) -> Result<(), Status> {
        let addresses = |service: &Value| {
            service["spec"]["externalIPs"].as_array().cloned().unwrap_or_default()
        };
        let old_addresses = addresses(old);
        if addresses(object).iter().all(|address| old_addresses.contains(address)) {
            return Ok(());
        }
        Err(request.forbidden("Use of external IPs is denied by admission control"))
    }
}
