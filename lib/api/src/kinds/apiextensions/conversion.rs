//! Validation of a CRD's `spec.conversion`.

use serde_json::Value;

use super::super::webhook_client;
use crate::{
    check::{At, Errors},
    custom::ca_bundle,
};

/// Validates `spec.conversion`. As in Kubernetes, errors use the field paths of the internal type
/// instead of the v1 paths.
pub(super) fn check(conversion: &Value, errors: &mut Errors) {
    let conversion = At::new(conversion, "spec.conversion");
    let client_config =
        conversion.get("webhook.clientConfig").with_path("spec.conversion.webhookClientConfig");
    let versions = conversion
        .get("webhook.conversionReviewVersions")
        .with_path("spec.conversion.conversionReviewVersions");
    conversion.get("strategy").required_one_of(&["None", "Webhook"], errors);
    if conversion.get("strategy").text() == "Webhook" {
        if client_config.is_absent() {
            client_config.required("required when strategy is set to Webhook", errors);
        } else {
            webhook_client::check(&client_config, errors);
        }
        webhook_client::check_versions(&versions, "", errors);
        return;
    }
    let detail = "should not be set when strategy is not set to Webhook";
    if client_config.is_set() {
        client_config.forbidden(detail, errors);
    }
    if !versions.is_empty() {
        versions.forbidden(detail, errors);
    }
}

/// Validates the conversion webhook's CA bundle. A new CRD may have an invalid bundle, but then
/// does not become established.
pub(super) fn check_ca_bundle(conversion: &Value, errors: &mut Errors) {
    let bundle = At::new(conversion, "spec.conversion").get("webhook.clientConfig.caBundle");
    if let Some(detail) =
        ca_bundle::validation_error(conversion).filter(|_| conversion["strategy"] == "Webhook")
    {
        bundle.with_path("spec.conversion.webhookClientConfig.caBundle").invalid(detail, errors);
    }
}
