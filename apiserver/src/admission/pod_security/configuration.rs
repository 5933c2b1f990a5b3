//! `PodSecurityConfiguration`: the cluster-wide default levels and exemptions.

use kontiki_api::names;
use serde::Deserialize;
use serde_json::Value;

use super::policy::{Level, LevelVersion, Policy, parse_level, parse_minor};
use crate::admission::configuration::{ConfigurationError, check_kind, parse_section};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// Levels of namespaces that have no labels.
    pub defaults: Policy,
    pub exemptions: Exemptions,
    is_from_file: bool,
}

/// Names of the users, namespaces and RuntimeClasses that are exempt from all checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Exemptions {
    pub usernames: Vec<String>,
    pub namespaces: Vec<String>,
    pub runtime_classes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    #[serde(default)]
    defaults: Defaults,
    #[serde(default)]
    exemptions: Exemptions,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
struct Defaults {
    enforce: String,
    enforce_version: String,
    audit: String,
    audit_version: String,
    warn: String,
    warn_version: String,
}

/// A configuration file enforces a level below `restricted`.
#[derive(Debug, thiserror::Error)]
#[error("defaults.enforce must be restricted")]
pub struct NotRestricted;

impl Configuration {
    /// Parses the plugin's section of an `AdmissionConfiguration`.
    pub fn parse(text: Value) -> Result<Self, ConfigurationError> {
        let File { api_version, kind, defaults, exemptions } = parse_section("PodSecurity", text)?;
        check_kind(
            "PodSecurityConfiguration of pod-security.admission.config.k8s.io/v1",
            &kind,
            &api_version,
        )?;
        let defaults = Policy {
            enforce: parse_mode("enforce", &defaults.enforce, &defaults.enforce_version)?,
            audit: parse_mode("audit", &defaults.audit, &defaults.audit_version)?,
            warn: parse_mode("warn", &defaults.warn, &defaults.warn_version)?,
        };
        exemptions.check()?;
        Ok(Self { defaults, exemptions, is_from_file: true })
    }

    /// Makes `restricted` the default outside `kube-system`. A configuration from a file is kept,
    /// and must enforce that level.
    pub fn restrict(&mut self) -> Result<(), NotRestricted> {
        if !self.is_from_file {
            let restricted = LevelVersion { level: Level::Restricted, minor: None };
            self.defaults = Policy { enforce: restricted, audit: restricted, warn: restricted };
            self.exemptions.namespaces = vec!["kube-system".to_owned()];
        }
        if self.defaults.enforce.level == Level::Restricted { Ok(()) } else { Err(NotRestricted) }
    }
}

fn parse_mode(
    name: &str,
    level_text: &str,
    version_text: &str,
) -> Result<LevelVersion, ConfigurationError> {
    let invalid = |field: String, value: &str, reason: &str| {
        ConfigurationError::Value(format!("defaults.{field}: Invalid value: {value:?}: {reason}"))
    };
    let level =
        if level_text.is_empty() { Some(Level::Privileged) } else { parse_level(level_text) };
    let minor = if version_text.is_empty() { Some(None) } else { parse_minor(version_text) };
    Ok(LevelVersion {
        level: level
            .ok_or_else(|| invalid(name.to_owned(), level_text, super::policy::INVALID_LEVEL))?,
        minor: minor.ok_or_else(|| {
            invalid(format!("{name}-version"), version_text, super::policy::INVALID_VERSION)
        })?,
    })
}

impl Exemptions {
    fn check(&self) -> Result<(), ConfigurationError> {
        let invalid = |text: String| Err(ConfigurationError::Value(text));
        for (field, values) in [
            ("usernames", &self.usernames),
            ("namespaces", &self.namespaces),
            ("runtimeClasses", &self.runtime_classes),
        ] {
            for (index, value) in values.iter().enumerate() {
                let path = format!("exemptions.{field}[{index}]");
                if values[..index].contains(value) {
                    return invalid(format!("{path}: Duplicate value: {value:?}"));
                }
                let errors = match field {
                    "usernames" if value.is_empty() => {
                        vec!["username must not be empty".to_owned()]
                    }
                    "usernames" => Vec::new(),
                    "namespaces" => names::dns_label(value),
                    _ => names::dns_subdomain(value),
                };
                if !errors.is_empty() {
                    return invalid(format!(
                        "{path}: Invalid value: {value:?}: {}",
                        errors.join(", ")
                    ));
                }
            }
        }
        Ok(())
    }
}
