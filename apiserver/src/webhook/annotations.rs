//! Audit annotations for webhook calls: whether the webhook mutated the object and with which patch, or that it failed open.

use serde_json::json;

use crate::admission::Request;

/// A webhook's place among all: which time they are asked, and which of them it is.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// 0, or 1 where it is asked again.
    pub round: usize,
    /// From 0, in the order of all webhooks that may change objects, or of those that check this one.
    pub index: usize,
    /// Whether it may change the object.
    pub mutating: bool,
}

impl Place {
    fn key(self, prefix: &str) -> String {
        let phase = if self.mutating { "mutation" } else { "validating" };
        format!("{prefix}{phase}.webhook.admission.k8s.io/round_{}_index_{}", self.round, self.index)
    }

    /// The webhook failed, which its policy ignores.
    pub fn failed_open(self, request: &Request<'_>, webhook: &str) {
        request.annotate(self.key("failed-open."), webhook);
    }

    /// A mutating webhook was asked, and changed the object or not.
    pub fn mutated(self, request: &Request<'_>, configuration: &str, webhook: &str, mutated: bool) {
        let value = json!({ "configuration": configuration, "webhook": webhook, "mutated": mutated });
        request.annotate(self.key(""), value.to_string());
    }

    /// How it changed the object: a JSON patch.
    pub fn patched(self, request: &Request<'_>, configuration: &str, webhook: &str, patch: &[u8]) {
        let key = format!("patch.webhook.admission.k8s.io/round_{}_index_{}", self.round, self.index);
        request.annotate_contents(key, || {
            let patch: serde_json::Value = serde_json::from_slice(patch).unwrap_or_default();
            json!({ "configuration": configuration, "webhook": webhook, "patch": patch, "patchType": "JSONPatch" }).to_string()
        });
    }
}
