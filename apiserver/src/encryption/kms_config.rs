//! The `kms` provider entry of an EncryptionConfiguration, validated by Kubernetes' rules.

use std::time::Duration;

use jiff::SignedDuration;
use kontiki_api::field::FieldError;
use serde::Deserialize;
use serde_json::json;
use url::Url;

use super::kms::PluginConfig;

/// Configuration of a KMS provider.
#[derive(Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Kms {
    api_version: String,
    /// The provider name, included in the prefix of every value it encrypts.
    pub name: String,
    cachesize: Option<i32>,
    endpoint: String,
    timeout: String,
}

impl Default for Kms {
    fn default() -> Self {
        let api_version = "v1".to_owned();
        let timeout = "3s".to_owned();
        Self { api_version, name: String::new(), cachesize: None, endpoint: String::new(), timeout }
    }
}

impl Kms {
    fn timeout(&self) -> Option<Duration> {
        let timeout: SignedDuration = self.timeout.parse().ok()?;
        Duration::try_from(timeout).ok().filter(|timeout| !timeout.is_zero())
    }

    /// The connection settings; `None` if the endpoint or timeout is invalid.
    pub fn plugin_config(&self) -> Option<PluginConfig> {
        let endpoint = Url::parse(&self.endpoint).ok()?;
        let path = percent_encoding::percent_decode_str(endpoint.path()).decode_utf8().ok()?;
        // An abstract socket is written `unix:///@name`; strip the leading slash.
        let path =
            path.strip_prefix('/').filter(|name| name.starts_with('@')).unwrap_or(&path).into();
        Some(PluginConfig { name: self.name.clone(), path, timeout: self.timeout()? })
    }
}

/// Validates a KMS provider. `earlier_names` holds the names of the KMS providers that precede it
/// in the file.
pub fn check_kms(path: &str, kms: &Kms, earlier_names: &[&str]) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let mut invalid = |field: &str, value: &str, detail: String| {
        errors.push(FieldError::invalid(format!("{path}.{field}"), &json!(value), detail));
    };
    let name = kms.name.as_str();
    if name.contains(':') {
        invalid("name", name, format!("invalid KMS provider name {name}, must not contain ':'"));
    }
    if earlier_names.contains(&name) {
        invalid("name", name, format!("duplicate KMS provider name {name}, names must be unique"));
    }
    if kms.timeout().is_none() {
        invalid("timeout", &kms.timeout, "timeout should be a positive value".to_owned());
    }
    match Url::parse(&kms.endpoint) {
        _ if kms.endpoint.is_empty() => {
            invalid("endpoint", "", "endpoint is a mandatory field for a kms".to_owned());
        }
        Ok(url) if url.scheme() == "unix" => {}
        Err(error) if error != url::ParseError::RelativeUrlWithoutBase => {
            invalid(
                "endpoint",
                &kms.endpoint,
                format!("invalid endpoint for kms provider, error: {error}"),
            );
        }
        url => {
            let scheme = url.map(|url| url.scheme().to_owned()).unwrap_or_default();
            invalid(
                "endpoint",
                &kms.endpoint,
                format!("unsupported scheme {scheme:?} for KMS provider, only unix is supported"),
            );
        }
    }
    match kms.api_version.as_str() {
        "v2" => {}
        "v1" => invalid(
            "apiVersion",
            "v1",
            "KMSv1 is deprecated and not supported. Use KMSv2 instead.".to_owned(),
        ),
        // The repeated "apiVersion" matches Kubernetes' message.
        other => {
            invalid(
                "apiVersion",
                other,
                "unsupported apiVersion apiVersion for KMS provider, only v1 and v2 are supported"
                    .to_owned(),
            );
        }
    }
    if name.is_empty() {
        errors.push(FieldError::required(
            format!("{path}.name"),
            "name is a mandatory field for a provider",
        ));
    }
    if let Some(size) = kms.cachesize.filter(|_| kms.api_version == "v2") {
        errors.push(FieldError::invalid(
            format!("{path}.cachesize"),
            &json!(size),
            "cachesize is not supported in v2",
        ));
    }
    errors
}
