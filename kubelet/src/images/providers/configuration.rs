//! Parses a `CredentialProviderConfig`: the providers, the images that they match, and their
//! inputs.
//!
//! <https://kubernetes.io/docs/reference/config-api/kubelet-config.v1/#kubelet-config-k8s-io-v1-CredentialProviderConfig>

use serde::Deserialize;

use crate::configuration::parse_duration;

/// Supported API versions of the request and response, newest first.
const VERSIONS: [&str; 3] = [
    "credentialprovider.kubelet.k8s.io/v1",
    "credentialprovider.kubelet.k8s.io/v1beta1",
    "credentialprovider.kubelet.k8s.io/v1alpha1",
];

/// An invalid provider configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be parsed.
    #[error("cannot parse the CredentialProviderConfig")]
    Format(#[from] kontiki_yaml::Error),
    /// Validation errors.
    #[error("{}", .0.join("; "))]
    Values(Vec<String>),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    providers: Vec<Provider>,
}

/// The configuration of one credential provider.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Provider {
    /// The executable's file name.
    pub name: String,
    /// The API version of its requests and responses.
    pub api_version: String,
    /// Patterns of the images that it provides credentials for.
    pub match_images: Vec<String>,
    /// The cache duration for responses that do not specify one.
    pub default_cache_duration: String,
    #[serde(default)]
    pub args: Vec<String>,
    /// Added to the environment inherited from the kubelet.
    #[serde(default)]
    pub env: Vec<EnvVar>,
    /// If set, the provider receives the pulling pod's ServiceAccount token.
    pub token_attributes: Option<TokenAttributes>,
}

/// An environment variable for a provider.
#[derive(Debug, Deserialize)]
pub struct EnvVar {
    pub name: String,
    pub value: String,
}

/// Selects the ServiceAccount data that is passed to a provider.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TokenAttributes {
    pub service_account_token_audience: String,
    pub cache_type: CacheType,
    /// Whether the provider runs only for pods that have a ServiceAccount.
    pub require_service_account: bool,
    /// ServiceAccount annotations to pass to the provider. The provider is skipped if any is
    /// missing.
    #[serde(default)]
    pub required_service_account_annotation_keys: Vec<String>,
    /// Annotations to pass if present.
    #[serde(default)]
    pub optional_service_account_annotation_keys: Vec<String>,
}

/// The scope of a cached provider response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum CacheType {
    /// Requests with the same token.
    Token,
    /// All pods of the same ServiceAccount.
    ServiceAccount,
}

/// Parses the providers. Reports all validation errors together.
pub(super) fn parse(text: &str) -> Result<Vec<Provider>, Error> {
    let file: File = kontiki_yaml::from_slice_strict(text.as_bytes())?;
    let mut errors: Vec<String> = file.providers.iter().flat_map(validate).collect();
    if file.providers.is_empty() {
        errors.push("providers: at least one is required".to_owned());
    }
    if errors.is_empty() { Ok(file.providers) } else { Err(Error::Values(errors)) }
}

fn validate(provider: &Provider) -> Vec<String> {
    let mut errors = Vec::new();
    let Provider {
        name, api_version, match_images, default_cache_duration, token_attributes, ..
    } = provider;
    if name.is_empty() || name.contains(['/', ' ']) || name == "." || name == ".." {
        errors.push(format!("providers.name {name:?}: must be the file name of an executable"));
    }
    if !VERSIONS.contains(&api_version.as_str()) {
        errors.push(format!(
            "providers.apiVersion {api_version:?}: must be one of {}",
            VERSIONS.join(", ")
        ));
    }
    if match_images.is_empty() {
        errors.push(format!("providers.matchImages: {name} needs at least one pattern"));
    }
    if parse_duration(default_cache_duration).is_none() {
        errors.push(format!(
            "providers.defaultCacheDuration {default_cache_duration:?}: must be a duration such \
             as 12h"
        ));
    }
    let Some(attributes) = token_attributes else { return errors };
    let mut add_error =
        |message: &str| errors.push(format!("providers.tokenAttributes of {name}: {message}"));
    if api_version != VERSIONS[0] {
        add_error(&format!("only supported for {} API version", VERSIONS[0]));
    }
    if attributes.service_account_token_audience.is_empty() {
        add_error("serviceAccountTokenAudience is required");
    }
    let required = &attributes.required_service_account_annotation_keys;
    let optional = &attributes.optional_service_account_annotation_keys;
    if !attributes.require_service_account && !required.is_empty() {
        add_error(
            "requireServiceAccount cannot be false when requiredServiceAccountAnnotationKeys is \
             set",
        );
    }
    if required.iter().any(|key| optional.contains(key)) {
        add_error("annotation keys cannot be both required and optional");
    }
    errors
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn validation_errors(change: impl FnOnce(&mut Value)) -> Vec<String> {
        let attributes = json!({
            "serviceAccountTokenAudience": "registry",
            "cacheType": "Token",
            "requireServiceAccount": true,
            "requiredServiceAccountAnnotationKeys": ["a"],
            "optionalServiceAccountAnnotationKeys": ["b"],
        });
        let mut provider = json!({
            "name": "helper",
            "apiVersion": VERSIONS[0],
            "matchImages": ["*.example.com"],
            "defaultCacheDuration": "12h",
            "tokenAttributes": attributes,
        });
        change(&mut provider);
        let file = json!({
            "apiVersion": "kubelet.config.k8s.io/v1",
            "kind": "CredentialProviderConfig",
            "providers": [provider],
        });
        match parse(&file.to_string()) {
            Ok(_) => Vec::new(),
            Err(Error::Values(errors)) => errors,
            Err(error) => vec![error.to_string()],
        }
    }

    #[test]
    fn token_attributes_are_validated() {
        assert_eq!(validation_errors(|_| {}), Vec::<String>::new());
        for (field, value, expected) in [
            ("serviceAccountTokenAudience", json!(""), "serviceAccountTokenAudience is required"),
            (
                "requireServiceAccount",
                json!(false),
                "requireServiceAccount cannot be false when requiredServiceAccountAnnotationKeys \
                 is set",
            ),
            (
                "optionalServiceAccountAnnotationKeys",
                json!(["a"]),
                "annotation keys cannot be both required and optional",
            ),
        ] {
            let errors = validation_errors(|provider| provider["tokenAttributes"][field] = value);
            assert_eq!(errors, [format!("providers.tokenAttributes of helper: {expected}")]);
        }
        let older = validation_errors(|provider| provider["apiVersion"] = json!(VERSIONS[1]));
        assert!(
            older[0]
                .ends_with("only supported for credentialprovider.kubelet.k8s.io/v1 API version"),
            "{older:?}"
        );
        let unknown =
            validation_errors(|provider| provider["tokenAttributes"]["cacheType"] = json!("Pod"));
        assert_eq!(unknown, ["cannot parse the CredentialProviderConfig"]);
    }
}
