//! Parses the `AdmissionConfiguration` of `--admission-control-config-file`.
//!
//! Takes the file's text and a function that reads the files it refers to. Returns the plugins'
//! settings or the first error.
//! <https://kubernetes.io/docs/reference/config-api/apiserver-config.v1/#apiserver-config-k8s-io-v1-AdmissionConfiguration>

use std::{io, path::Path};

use kontiki_api::quota::LimitedResource;
use serde::Deserialize;
use serde_json::Value;

use super::{TolerationSeconds, optional, pod_security};
use crate::outbound::Credentials;

/// Settings of the configurable admission plugins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// Default Pod Security levels and exemptions.
    pub pod_security: pod_security::Configuration,
    /// Default toleration seconds for not-ready and unreachable nodes. Set by flags, not by the
    /// file.
    pub default_toleration_seconds: TolerationSeconds,
    /// `EventRateLimit` limits.
    pub event_rate_limits: optional::EventRateLimits,
    /// `PodNodeSelector` selectors, by namespace.
    pub node_selectors: optional::NodeSelectors,
    /// `PodTolerationRestriction` defaults and allowlist.
    pub tolerations: optional::Tolerations,
    /// Resources that may be consumed only if a ResourceQuota covers them.
    pub limited_resources: Vec<LimitedResource>,
    /// Client credentials for mutating webhooks.
    pub mutating_webhooks: Credentials,
    /// Client credentials for validating webhooks.
    pub validating_webhooks: Credentials,
}

/// An invalid or unreadable admission configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigurationError {
    /// The file cannot be parsed.
    #[error(transparent)]
    Syntax(#[from] kontiki_yaml::Error),
    /// Unexpected `kind` or `apiVersion`.
    #[error("expected kind {expected}, found {kind} of {version}")]
    Kind {
        /// The expected kind and version.
        expected: &'static str,
        kind: String,
        version: String,
    },
    /// A referenced file cannot be read.
    #[error("{0}: {1}")]
    File(String, io::Error),
    /// The named plugin does not support configuration.
    #[error("configuration of plugin {0:?} is not supported")]
    Plugin(String),
    /// A value is invalid.
    #[error("{0}")]
    Value(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    #[serde(default)]
    plugins: Vec<Plugin>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Plugin {
    name: String,
    #[serde(default)]
    path: String,
    #[serde(default)]
    configuration: Value,
}

impl Configuration {
    /// Parses YAML or JSON. `read` loads a referenced file, given its path as written in the
    /// configuration.
    pub fn parse(
        text: &[u8],
        read: impl Fn(&Path) -> io::Result<Vec<u8>> + Clone + Send + Sync + 'static,
    ) -> Result<Self, ConfigurationError> {
        let file: File = kontiki_yaml::from_slice_strict(text)?;
        let is_v1alpha1 = file.api_version == "apiserver.k8s.io/v1alpha1";
        let version =
            if is_v1alpha1 { "apiserver.config.k8s.io/v1" } else { file.api_version.as_str() };
        check_kind("AdmissionConfiguration of apiserver.config.k8s.io/v1", &file.kind, version)?;
        let mut configuration = Self::default();
        for plugin in file.plugins {
            let section = if plugin.path.is_empty() {
                plugin.configuration
            } else {
                let text = read(Path::new(&plugin.path))
                    .map_err(|error| ConfigurationError::File(plugin.path.clone(), error))?;
                kontiki_yaml::from_slice(&text).map_err(|error| {
                    ConfigurationError::Value(format!("{}: {error}", plugin.path))
                })?
            };
            match plugin.name.as_str() {
                "PodSecurity" => {
                    configuration.pod_security = pod_security::Configuration::parse(section)?;
                }
                _ if section.is_null() => {}
                "EventRateLimit" => {
                    configuration.event_rate_limits = parse_section(&plugin.name, section)?;
                    configuration.event_rate_limits.validate()?;
                }
                "PodNodeSelector" => {
                    configuration.node_selectors = parse_section(&plugin.name, section)?;
                }
                "PodTolerationRestriction" => {
                    configuration.tolerations = parse_section(&plugin.name, section)?;
                }
                "ResourceQuota" => {
                    configuration.limited_resources =
                        parse_limited_resources(&plugin.name, section)?;
                }
                "MutatingAdmissionWebhook" => {
                    configuration.mutating_webhooks =
                        load_webhook_credentials(&plugin.name, section, read.clone())?;
                }
                "ValidatingAdmissionWebhook" => {
                    configuration.validating_webhooks =
                        load_webhook_credentials(&plugin.name, section, read.clone())?;
                }
                _ => return Err(ConfigurationError::Plugin(plugin.name)),
            }
        }
        Ok(configuration)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct QuotaConfiguration {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    #[serde(default)]
    limited_resources: Vec<LimitedResource>,
}

/// Parses the `limitedResources` of a `ResourceQuotaConfiguration`.
fn parse_limited_resources(
    plugin: &str,
    section: Value,
) -> Result<Vec<LimitedResource>, ConfigurationError> {
    let QuotaConfiguration { api_version, kind, limited_resources } =
        parse_section(plugin, section)?;
    let legacy_versions =
        ["resourcequota.admission.k8s.io/v1beta1", "resourcequota.admission.k8s.io/v1alpha1"];
    if kind != "Configuration" || !legacy_versions.contains(&api_version.as_str()) {
        check_kind(
            "ResourceQuotaConfiguration of apiserver.config.k8s.io/v1",
            &kind,
            &api_version,
        )?;
    }
    match limited_resources.iter().position(|limited| limited.resource.is_empty()) {
        Some(index) => Err(ConfigurationError::Value(format!(
            "limitedResources[{index}].resource: Required value"
        ))),
        None => Ok(limited_resources),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WebhookConfiguration {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    #[serde(default)]
    kube_config_file: String,
}

/// Loads webhook client credentials from the plugin's `kubeConfigFile`.
fn load_webhook_credentials(
    plugin: &str,
    section: Value,
    read: impl Fn(&Path) -> io::Result<Vec<u8>> + Clone + Send + Sync + 'static,
) -> Result<Credentials, ConfigurationError> {
    let WebhookConfiguration { api_version, kind, kube_config_file: path } =
        parse_section(plugin, section)?;
    check_kind("WebhookAdmissionConfiguration of apiserver.config.k8s.io/v1", &kind, &api_version)?;
    if path.is_empty() {
        return Ok(Credentials::default());
    }
    if !path.starts_with('/') {
        let message =
            format!("kubeConfigFile: Invalid value: {path:?}: must be an absolute file path");
        return Err(ConfigurationError::Value(message));
    }
    let text =
        read(Path::new(&path)).map_err(|error| ConfigurationError::File(path.clone(), error))?;
    // Relative paths are resolved against the kubeconfig's directory.
    let directory = Path::new(&path).parent().unwrap_or(Path::new("/")).to_owned();
    let parsed = Credentials::parse(&text, move |file| read(&directory.join(file)));
    parsed.map_err(|error| ConfigurationError::Value(format!("{path}: {error}")))
}

/// Deserializes one plugin's section of the configuration.
pub fn parse_section<T: serde::de::DeserializeOwned>(
    name: &str,
    configuration: Value,
) -> Result<T, ConfigurationError> {
    serde_json::from_value(configuration)
        .map_err(|error| ConfigurationError::Value(format!("{name}: {error}")))
}

/// Checks a configuration's `kind` and `apiVersion` against `expected`, which has the form
/// `KIND of VERSION`.
pub fn check_kind(
    expected: &'static str,
    kind: &str,
    version: &str,
) -> Result<(), ConfigurationError> {
    if expected == format!("{kind} of {version}") {
        return Ok(());
    }
    Err(ConfigurationError::Kind { expected, kind: kind.to_owned(), version: version.to_owned() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const HEAD: &str =
        "{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [";

    #[test]
    fn plugin_configuration_is_read_inline_or_from_a_file() {
        let section = "{apiVersion: pod-security.admission.config.k8s.io/v1, kind: \
                   PodSecurityConfiguration, defaults: {enforce: baseline}}";
        let parse = |plugin: &str| {
            let read = move |path: &Path| {
                if path == Path::new("a.yaml") {
                    Ok(section.into())
                } else {
                    Err(io::ErrorKind::NotFound.into())
                }
            };
            Configuration::parse(format!("{HEAD}{plugin}]}}").as_bytes(), read)
        };
        let inline = parse(&format!("{{name: PodSecurity, configuration: {section}}}")).unwrap();
        assert_eq!(inline, parse("{name: PodSecurity, path: a.yaml}").unwrap());
        assert_ne!(inline, Configuration::default());
        for (plugin, expected) in [
            ("{name: PodSecurity, path: b.yaml}", "b.yaml: "),
            ("{name: EventRateLimit, configuration: {limits: []}}", "must not be empty"),
            (
                "{name: EventRateLimit, configuration: {limits: [{type: Server, qps: 0, burst: \
                 1}]}}",
                "limits[0].qps: Invalid value: 0",
            ),
            (
                "{name: ValidatingAdmissionWebhook, configuration: {apiVersion: \
                 apiserver.config.k8s.io/v1, kind: WebhookAdmissionConfiguration, kubeConfigFile: \
                 x}}",
                "must be an absolute file path",
            ),
            (
                "{name: ResourceQuota, configuration: {apiVersion: apiserver.config.k8s.io/v1, \
                 kind: ResourceQuotaConfiguration, limitedResources: [{}]}}",
                "limitedResources[0].resource: Required value",
            ),
            ("{name: Priority, configuration: {a: b}}", "plugin \"Priority\" is not supported"),
            ("{name: PodSecurity, configuration: {kind: X, apiVersion: v1}}", "found X of v1"),
        ] {
            let error = parse(plugin).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
