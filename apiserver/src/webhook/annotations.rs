//! Audit annotations for webhook calls: whether the webhook mutated the object and with which
//! patch, or that it failed open.

use serde_json::json;

use crate::admission::Request;

/// Identifies a webhook invocation in audit annotation keys.
#[derive(Clone, Copy, Debug)]
pub struct Invocation {
    /// The admission round: 0 for the first call, 1 for a reinvocation.
    pub round: usize,
    /// Zero-based position among all mutating webhooks, or among the validating webhooks that match
    /// the request.
    pub index: usize,
    pub mutating: bool,
}

impl Invocation {
    fn key(self, prefix: &str) -> String {
        let phase = if self.mutating { "mutation" } else { "validating" };
        format!(
            "{prefix}{phase}.webhook.admission.k8s.io/round_{}_index_{}",
            self.round, self.index
        )
    }

    /// Records that the webhook failed with `failurePolicy: Ignore`.
    pub fn record_failed_open(self, request: &Request<'_>, webhook: &str) {
        request.annotate(self.key("failed-open."), webhook);
    }

    /// Records that a mutating webhook was called, and whether it changed the object.
    pub fn record_mutation(
        self,
        request: &Request<'_>,
        configuration: &str,
        webhook: &str,
        mutated: bool,
    ) {
        let value =
            json!({ "configuration": configuration, "webhook": webhook, "mutated": mutated });
        request.annotate(self.key(""), value.to_string());
    }

    /// Records the JSON patch that the webhook returned.
    pub fn record_patch(
        self,
        request: &Request<'_>,
        configuration: &str,
        webhook: &str,
        patch: &[u8],
    ) {
        let key =
            format!("patch.webhook.admission.k8s.io/round_{}_index_{}", self.round, self.index);
        request.annotate_contents(key, || {
            let patch: serde_json::Value = serde_json::from_slice(patch).unwrap_or_default();
            json!({
                "configuration": configuration,
                "webhook": webhook,
                "patch": patch,
                "patchType": "JSONPatch",
            })
            .to_string()
        });
    }
}
