//! Parses and validates an EncryptionConfiguration (`apiserver.config.k8s.io/v1`) by Kubernetes'
//! rules.
//!
//! In: bytes. Out: the providers for each resource, or all validation errors at once. No error
//! message contains a secret. <https://kubernetes.io/docs/tasks/administer-cluster/encrypt-data/>

use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::{decode::decode_base64, field::FieldError};
use serde::Deserialize;
use serde_json::json;

use super::{
    chain::{Chain, Provider},
    cipher::Algorithm,
    error::TransformError,
    kms,
    kms_config::{Kms, check_kms},
    resources::{GroupResource, check_names, check_overlaps},
};

/// An invalid EncryptionConfiguration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("encryption configuration: the file is empty")]
    Empty,
    /// The file cannot be parsed.
    #[error("encryption configuration: {0}")]
    Syntax(#[from] kontiki_yaml::Error),
    /// Unexpected `kind` or `apiVersion`.
    #[error(
        "encryption configuration: expected kind EncryptionConfiguration of \
         apiserver.config.k8s.io/v1, found {kind} of {version}"
    )]
    Kind { kind: String, version: String },
    /// Field validation failed.
    #[error("encryption configuration: {}", join_errors(.0))]
    Invalid(Vec<FieldError>),
    /// An earlier wildcard rule makes a later rule unreachable.
    #[error("encryption configuration: resource {0:?} is masked by earlier rule {1:?}")]
    Masked(String, String),
}

fn join_errors(errors: &[FieldError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    resources: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Rule {
    resources: Vec<String>,
    providers: Vec<ProviderEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ProviderEntry {
    aesgcm: Option<Keys>,
    aescbc: Option<Keys>,
    secretbox: Option<Keys>,
    identity: Option<IdentityConfig>,
    kms: Option<Kms>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct IdentityConfig {}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Keys {
    keys: Vec<Key>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Key {
    name: String,
    secret: String,
}

/// The provider chain of each configured resource. The most specific match wins.
#[derive(Default)]
pub struct Rules {
    chains: Vec<(GroupResource, Chain)>,
    /// KMS providers, in configuration order.
    pub kms_services: Vec<Arc<kms::Service>>,
}

impl Rules {
    /// Parses YAML or JSON.
    pub fn parse(text: &[u8]) -> Result<Self, ConfigError> {
        if text.is_empty() {
            return Err(ConfigError::Empty);
        }
        let file: File = kontiki_yaml::from_slice_strict(text)?;
        if (file.api_version.as_str(), file.kind.as_str())
            != ("apiserver.config.k8s.io/v1", "EncryptionConfiguration")
        {
            return Err(ConfigError::Kind { kind: file.kind, version: file.api_version });
        }
        let errors = check(&file);
        if !errors.is_empty() {
            return Err(ConfigError::Invalid(errors));
        }
        let providers = file.resources.iter().flat_map(|rule| &rule.providers);
        let services = providers
            .filter_map(|provider| provider.kms.as_ref()?.plugin_config())
            .map(kms::Service::new)
            .map(Arc::new);
        let mut rules = Self { chains: Vec::new(), kms_services: services.collect() };
        for rule in &file.resources {
            for resource in &rule.resources {
                rules.add(
                    GroupResource::parse(resource),
                    Chain::new(
                        rule.providers_by_prefix(&rules.kms_services),
                        TransformError::NoMatchingPrefix,
                    ),
                )?;
            }
        }
        Ok(rules)
    }

    fn add(&mut self, resource: GroupResource, chain: Chain) -> Result<(), ConfigError> {
        for wildcard in [GroupResource::all_in_group(&resource.group), GroupResource::all()] {
            if self.chains.iter().any(|(existing, _)| *existing == wildcard) {
                return Err(ConfigError::Masked(resource.to_string(), wildcard.to_string()));
            }
        }
        match self.chains.iter_mut().find(|(existing, _)| *existing == resource) {
            Some((_, existing)) => existing.extend(chain),
            None => self.chains.push((resource, chain)),
        }
        Ok(())
    }

    /// The provider chain of a resource; `None` if no rule covers it.
    pub fn chain_for(&self, group: &str, plural: &str) -> Option<&Chain> {
        let find = |group: &str, plural: &str| {
            self.chains
                .iter()
                .find(|(existing, _)| existing.group == group && existing.resource == plural)
                .map(|(_, chain)| chain)
        };
        find(group, plural).or_else(|| find(group, "*")).or_else(|| find("*", "*"))
    }

    /// The KMS provider named in a stored value's prefix, and the envelope after that prefix.
    pub fn kms_service_for(&self, stored: &Bytes) -> Option<(&Arc<kms::Service>, Bytes)> {
        let rest = stored.strip_prefix(kms::PREFIX.as_bytes())?;
        self.kms_services.iter().find_map(|service| {
            let value = rest.strip_prefix(service.name().as_bytes())?.strip_prefix(b":")?;
            Some((service, stored.slice_ref(value)))
        })
    }
}

impl Rule {
    /// Builds the providers and their prefixes. The rule must have been validated.
    fn providers_by_prefix(&self, services: &[Arc<kms::Service>]) -> Vec<(String, Provider)> {
        let find_service = |kms: &Kms| services.iter().find(|service| service.name() == kms.name);
        let provider = |entry: &ProviderEntry| match entry.keys() {
            Some((algorithm, _, keys)) => {
                let key = |key: &Key| {
                    let cipher = algorithm.with_key(&decode_base64(&key.secret)?)?;
                    Some((format!("{}:", key.name), Provider::Key(cipher)))
                };
                let keys = Chain::new(
                    keys.iter().filter_map(key).collect(),
                    algorithm.no_matching_key_error(),
                );
                (algorithm.prefix().to_owned(), Provider::Keys(keys))
            }
            None => match entry.kms.as_ref().and_then(find_service) {
                Some(service) => (
                    format!("{}{}:", kms::PREFIX, service.name()),
                    Provider::Kms(Arc::clone(service)),
                ),
                None => (String::new(), Provider::Identity),
            },
        };
        self.providers.iter().map(provider).collect()
    }
}

impl ProviderEntry {
    /// The algorithm, field name and keys, if this provider uses local keys.
    fn keys(&self) -> Option<(Algorithm, &'static str, &[Key])> {
        let providers = [
            (Algorithm::AesGcm, "aesgcm", &self.aesgcm),
            (Algorithm::AesCbc, "aescbc", &self.aescbc),
            (Algorithm::Secretbox, "secretbox", &self.secretbox),
        ];
        providers.into_iter().find_map(|(algorithm, name, keys)| {
            Some((algorithm, name, keys.as_ref()?.keys.as_slice()))
        })
    }
}

fn check(file: &File) -> Vec<FieldError> {
    if file.resources.is_empty() {
        return vec![FieldError::required("resources", "at least one resources is required")];
    }
    let mut errors = Vec::new();
    let mut services = Vec::new();
    for (index, rule) in file.resources.iter().enumerate() {
        let resources = format!("resources[{index}].resources");
        let providers = format!("resources[{index}].providers");
        for (path, empty) in
            [(&resources, rule.resources.is_empty()), (&providers, rule.providers.is_empty())]
        {
            if empty {
                errors.push(FieldError::required(path, format!("at least one {path} is required")));
            }
        }
        errors.extend(check_overlaps(&resources, &rule.resources));
        errors.extend(check_names(&resources, &rule.resources));
        for (index, provider) in rule.providers.iter().enumerate() {
            let path = format!("{providers}[{index}]");
            errors.extend(check_provider(&path, provider));
            if let Some(kms) = &provider.kms {
                errors.extend(check_kms(&format!("{path}.kms"), kms, &services));
                services.push(kms.name.as_str());
            }
        }
    }
    errors
}

fn check_provider(path: &str, provider: &ProviderEntry) -> Vec<FieldError> {
    let ProviderEntry { aesgcm, aescbc, secretbox, identity, kms } = provider;
    let is_set = [
        kms.is_some(),
        aesgcm.is_some(),
        aescbc.is_some(),
        secretbox.is_some(),
        identity.is_some(),
    ];
    match is_set.into_iter().filter(|is_set| *is_set).count() {
        0 => {
            let detail = "provider does not contain any of the expected providers: KMS, AESGCM, \
                          AESCBC, Secretbox, Identity";
            return vec![FieldError::invalid(path, &json!({}), detail)];
        }
        1 => {}
        _ => {
            let detail = "more than one provider specified in a single element, should split into \
                          different list elements";
            return vec![FieldError::invalid(path, &json!("REDACTED"), detail)];
        }
    }
    let Some((algorithm, name, keys)) = provider.keys() else { return Vec::new() };
    let path = format!("{path}.{name}.keys");
    if keys.is_empty() {
        return vec![FieldError::required(path, "at least one keys is required")];
    }
    let check =
        |(index, key): (usize, &Key)| check_key(&format!("{path}[{index}]"), key, algorithm);
    keys.iter().enumerate().flat_map(check).collect()
}

fn check_key(path: &str, key: &Key, algorithm: Algorithm) -> Vec<FieldError> {
    let mut errors = Vec::new();
    if key.name.is_empty() {
        errors.push(FieldError::required(
            format!("{path}.name"),
            "name is a mandatory field for a key",
        ));
    }
    let secret = format!("{path}.secret");
    if key.secret.is_empty() {
        errors.push(FieldError::required(secret, "secret is a mandatory field for a key"));
        return errors;
    }
    let redacted = json!("REDACTED");
    match decode_base64(&key.secret) {
        None => {
            errors.push(FieldError::invalid(secret, &redacted, "secrets must be base64 encoded"));
        }
        Some(bytes) if !algorithm.key_lengths().contains(&bytes.len()) => {
            let lengths = algorithm
                .key_lengths()
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" ");
            let detail = format!(
                "secret is not of the expected length, got {}, expected one of [{lengths}]",
                bytes.len()
            );
            errors.push(FieldError::invalid(secret, &redacted, detail));
        }
        Some(_) => {}
    }
    errors
}
