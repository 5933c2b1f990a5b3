//! The fields of a CertificateSigningRequest on which the controllers decide.
//!
//! The cache holds the whole object, because an approval or a status update writes it back.

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use super::request::{CLIENT_SIGNER, KUBELET_CLIENT_SIGNER, KUBELET_SERVING_SIGNER, LEGACY_SIGNER};
use crate::model::{Meta, open_enum, or_default};

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Csr {
    #[serde(deserialize_with = "or_default")]
    pub metadata: Meta,
    #[serde(deserialize_with = "or_default")]
    pub spec: CsrSpec,
    #[serde(deserialize_with = "or_default")]
    pub status: CsrStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CsrSpec {
    /// The PKCS#10 request, as base64-encoded PEM.
    #[serde(deserialize_with = "or_default")]
    pub request: String,
    #[serde(deserialize_with = "or_default")]
    pub signer_name: String,
    #[serde(deserialize_with = "or_default")]
    pub expiration_seconds: Option<i64>,
    #[serde(deserialize_with = "or_default")]
    usages: Vec<String>,
    /// The requester.
    #[serde(deserialize_with = "or_default")]
    pub username: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct CsrStatus {
    #[serde(deserialize_with = "or_default")]
    pub conditions: Vec<CsrCondition>,
    /// Base64-encoded PEM; empty until the certificate is issued.
    #[serde(deserialize_with = "or_default")]
    pub certificate: String,
}

/// Each field is decoded on its own, so that a malformed one cannot hide a denial.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CsrCondition {
    #[serde(deserialize_with = "or_default")]
    pub r#type: CsrConditionType,
    #[serde(deserialize_with = "or_default")]
    pub last_update_time: Option<Timestamp>,
}

open_enum! {
    CsrConditionType { Approved, Denied, Failed }
}

impl Csr {
    pub fn decode(object: &Value) -> Self {
        Self::deserialize(object).unwrap_or_default()
    }

    pub fn usages(&self) -> Vec<&str> {
        self.spec.usages.iter().map(String::as_str).collect()
    }

    fn has_condition(&self, type_: &CsrConditionType) -> bool {
        self.status.conditions.iter().any(|condition| condition.r#type == *type_)
    }

    pub fn is_approved_or_denied(&self) -> bool {
        self.has_condition(&CsrConditionType::Approved)
            || self.has_condition(&CsrConditionType::Denied)
    }

    /// Whether the CSR is approved and awaits a certificate from a built-in signer.
    pub fn needs_signing(&self) -> bool {
        let built_in_signers =
            [CLIENT_SIGNER, KUBELET_CLIENT_SIGNER, KUBELET_SERVING_SIGNER, LEGACY_SIGNER];
        self.has_condition(&CsrConditionType::Approved)
            && !self.has_condition(&CsrConditionType::Denied)
            && !self.has_condition(&CsrConditionType::Failed)
            && self.status.certificate.is_empty()
            && built_in_signers.contains(&self.spec.signer_name.as_str())
    }
}
