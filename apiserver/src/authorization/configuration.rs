//! Parses and validates the AuthorizationConfiguration file of `--authorization-config` by
//! Kubernetes' rules.
//!
//! In: bytes, and the kubeconfigs that they reference. Out: the ordered list of authorizers, or all
//! validation errors at once.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authorization/#using-configuration-file-for-authorization>

use std::{collections::BTreeSet, path::Path, time::Duration};

use kontiki_api::{field::FieldError, names};
use serde::Deserialize;
use serde_json::json;

use super::{chain::AuthorizerConfig, conditions::Condition, webhook::Settings};
use crate::outbound::kubeconfig::Server;

const GROUP: &str = "apiserver.config.k8s.io/";
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];
const KIND: &str = "AuthorizationConfiguration";
/// The authorizer types that kube-apiserver accepts. Only Node, RBAC and Webhook are supported
/// here.
const TYPES: [&str; 6] = ["ABAC", "AlwaysAllow", "AlwaysDeny", "Node", "RBAC", "Webhook"];
/// Maximum number of match conditions per webhook.
const CONDITIONS_MAX: usize = 64;
/// Maximum configurable webhook timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct AuthorizationConfiguration {
    api_version: String,
    kind: String,
    authorizers: Vec<AuthorizerEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AuthorizerEntry {
    r#type: String,
    name: String,
    webhook: Option<Webhook>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Webhook {
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: String,
    cache_authorized_requests: Option<bool>,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: String,
    cache_unauthorized_requests: Option<bool>,
    timeout: String,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: ConnectionInfo,
    match_conditions: Vec<MatchCondition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ConnectionInfo {
    r#type: String,
    kube_config_file: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

/// An invalid authorization configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be parsed.
    #[error("authorization configuration: {0}")]
    Syntax(#[from] kontiki_yaml::Error),
    /// Unexpected `kind` or `apiVersion`.
    #[error(
        "authorization configuration: expected {KIND} of {GROUP}v1, found {kind:?} of {version:?}"
    )]
    Kind { kind: String, version: String },
    /// Validation failed.
    #[error(
        "authorization configuration: {}",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Invalid(Vec<FieldError>),
}

/// Parses YAML or JSON and loads the referenced kubeconfigs.
pub fn parse(text: &[u8]) -> Result<Vec<AuthorizerConfig>, ConfigError> {
    let file: AuthorizationConfiguration = kontiki_yaml::from_slice_strict(text)?;
    let version = file.api_version.strip_prefix(GROUP).unwrap_or_default();
    if !VERSIONS.contains(&version) || file.kind != KIND {
        return Err(ConfigError::Kind { kind: file.kind, version: file.api_version });
    }
    let mut validator = Validator::default();
    if file.authorizers.is_empty() {
        validator.required("authorizers", "at least one authorization mode must be defined");
    }
    let entries = file.authorizers.into_iter().enumerate();
    let order = entries
        .filter_map(|(index, entry)| {
            validator.convert_authorizer(&format!("authorizers[{index}]"), entry)
        })
        .collect();
    if validator.errors.is_empty() {
        Ok(order)
    } else {
        Err(ConfigError::Invalid(validator.errors))
    }
}

/// Converts the file and accumulates validation errors.
#[derive(Default)]
struct Validator {
    errors: Vec<FieldError>,
    types: BTreeSet<String>,
    names: BTreeSet<String>,
}

impl Validator {
    fn invalid(&mut self, field: &str, value: &str, detail: impl Into<String>) {
        self.errors.push(FieldError::invalid(field, &json!(value), detail));
    }

    fn required(&mut self, field: &str, detail: &str) {
        self.errors.push(FieldError::required(field, detail));
    }

    /// Validates that a required field has one of the `supported` values.
    fn validate_one_of<'t>(
        &mut self,
        field: &str,
        value: &'t str,
        supported: &[&str],
    ) -> Option<&'t str> {
        if value.is_empty() {
            self.required(field, "");
        } else if !supported.contains(&value) {
            self.errors.push(FieldError::not_supported(field, &json!(value), supported));
        } else {
            return Some(value);
        }
        None
    }

    fn convert_authorizer(
        &mut self,
        path: &str,
        entry: AuthorizerEntry,
    ) -> Option<AuthorizerConfig> {
        let type_field = format!("{path}.type");
        let type_ = self.validate_one_of(&type_field, &entry.r#type, &TYPES)?;
        if type_ != "Webhook" && !self.types.insert(type_.to_owned()) {
            self.errors.push(FieldError::duplicate(type_field, &json!(type_)));
            return None;
        }
        self.validate_name(&format!("{path}.name"), type_, &entry.name);
        match (type_, entry.webhook) {
            ("Webhook", Some(webhook)) => {
                self.convert_webhook(path, entry.name, webhook).map(AuthorizerConfig::Webhook)
            }
            ("Webhook", None) => {
                self.required(&format!("{path}.webhook"), "required when type=Webhook");
                None
            }
            (_, Some(_)) => {
                self.invalid(
                    &format!("{path}.webhook"),
                    "non-null",
                    "may only be specified when type=Webhook",
                );
                None
            }
            ("Node", None) => Some(AuthorizerConfig::Node),
            ("RBAC", None) => Some(AuthorizerConfig::Rbac),
            (_, None) => {
                self.errors.push(FieldError::forbidden(
                    type_field,
                    "only Node, RBAC and Webhook are supported",
                ));
                None
            }
        }
    }

    fn validate_name(&mut self, field: &str, type_: &str, name: &str) {
        let name_errors = names::dns_subdomain(name);
        if name.is_empty() {
            self.required(field, "");
        } else if !self.names.insert(name.to_owned()) {
            self.errors.push(FieldError::duplicate(field, &json!(name)));
        } else if !name_errors.is_empty() {
            self.invalid(
                field,
                name,
                format!("authorizer name is invalid: {}", name_errors.join(", ")),
            );
        } else if type_ != "Webhook" && name != type_.to_lowercase() {
            self.invalid(
                field,
                name,
                format!("expected name {} for authorizer {type_}", type_.to_lowercase()),
            );
        }
    }

    fn convert_webhook(&mut self, path: &str, name: String, webhook: Webhook) -> Option<Settings> {
        let timeout =
            self.parse_duration(&format!("{path}.timeout"), &webhook.timeout, Duration::ZERO);
        if timeout.is_some_and(|timeout| timeout.is_zero()) {
            self.required(&format!("{path}.timeout"), "");
        } else if timeout.is_some_and(|timeout| timeout > TIMEOUT_MAX) {
            self.invalid(&format!("{path}.timeout"), &webhook.timeout, "must be > 0s and <= 30s");
        }
        let authorized_ttl = self.parse_duration(
            &format!("{path}.authorizedTTL"),
            &webhook.authorized_ttl,
            Duration::from_secs(300),
        );
        let unauthorized_ttl = self.parse_duration(
            &format!("{path}.unauthorizedTTL"),
            &webhook.unauthorized_ttl,
            Duration::from_secs(30),
        );
        let cache_ttl = |ttl: Duration, is_cached: Option<bool>| {
            if is_cached == Some(false) { Duration::ZERO } else { ttl }
        };
        let version = self.validate_one_of(
            &format!("{path}.subjectAccessReviewVersion"),
            &webhook.subject_access_review_version,
            &["v1", "v1beta1"],
        );
        let policy = self.validate_one_of(
            &format!("{path}.failurePolicy"),
            &webhook.failure_policy,
            &["NoOpinion", "Deny"],
        );
        let field = format!("{path}.matchConditionSubjectAccessReviewVersion");
        match webhook.match_condition_subject_access_review_version.as_str() {
            "" if webhook.match_conditions.is_empty() => {}
            "" => self.required(&field, "required if match conditions are specified"),
            other => {
                self.validate_one_of(&field, other, &["v1"]);
            }
        }
        let conditions =
            self.compile_conditions(&format!("{path}.matchConditions"), &webhook.match_conditions);
        let server =
            self.load_kubeconfig(&format!("{path}.connectionInfo"), &webhook.connection_info);
        Some(Settings {
            name,
            server: server?,
            version: version?.to_owned(),
            authorized_ttl: cache_ttl(authorized_ttl?, webhook.cache_authorized_requests),
            unauthorized_ttl: cache_ttl(unauthorized_ttl?, webhook.cache_unauthorized_requests),
            timeout: timeout?,
            denies_on_failure: policy? == "Deny",
            conditions,
        })
    }

    /// Parses a duration, using `default` if it is empty or zero.
    fn parse_duration(&mut self, field: &str, text: &str, default: Duration) -> Option<Duration> {
        if text.is_empty() {
            return Some(default);
        }
        let duration = kontiki_store::duration::parse(text);
        if duration.is_none() {
            self.invalid(field, text, "must be > 0s");
        }
        duration.map(|duration| if duration.is_zero() { default } else { duration })
    }

    fn compile_conditions(&mut self, path: &str, conditions: &[MatchCondition]) -> Vec<Condition> {
        if conditions.len() > CONDITIONS_MAX {
            self.errors.push(FieldError::forbidden(
                path,
                format!("must have at most {CONDITIONS_MAX} items"),
            ));
            return Vec::new();
        }
        let mut expressions = BTreeSet::new();
        let mut compiled = Vec::new();
        for (index, condition) in conditions.iter().enumerate() {
            let field = format!("{path}[{index}].expression");
            let expression = condition.expression.as_str();
            if expression.trim().is_empty() {
                self.required(&field, "");
            } else if !expressions.insert(expression) {
                self.errors.push(FieldError::duplicate(field, &json!(expression)));
            } else {
                match Condition::compile(expression) {
                    Ok(condition) => compiled.push(condition),
                    Err(error) => self.invalid(&field, expression, format!("{error:#}")),
                }
            }
        }
        compiled
    }

    fn load_kubeconfig(&mut self, path: &str, connection: &ConnectionInfo) -> Option<Server> {
        let type_field = format!("{path}.type");
        let field = format!("{path}.kubeConfigFile");
        let type_ = self.validate_one_of(
            &type_field,
            &connection.r#type,
            &["InClusterConfig", "KubeConfigFile"],
        )?;
        let kubeconfig_path = Path::new(&connection.kube_config_file);
        if type_ == "InClusterConfig" {
            self.errors.push(FieldError::forbidden(
                type_field,
                "not supported: the API server would call itself",
            ));
        } else if connection.kube_config_file.is_empty() {
            self.required(&field, "");
        } else if !kubeconfig_path.is_absolute() {
            self.invalid(&field, &connection.kube_config_file, "must be an absolute path");
        } else {
            let loaded = Server::load(kubeconfig_path);
            return loaded
                .map_err(|error| {
                    self.invalid(
                        &field,
                        &connection.kube_config_file,
                        format!("error loading file: {error}"),
                    );
                })
                .ok();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const HEADER: &str =
        "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\n";

    fn parse(text: &str) -> Result<Vec<AuthorizerConfig>, String> {
        super::parse(format!("{HEADER}{text}").as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn authorizers_are_parsed_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let kubeconfig = directory.path().join("webhook.yaml");
        std::fs::write(&kubeconfig, "clusters: [{cluster: {server: 'http://a.example/x'}}]")
            .unwrap();
        let order = parse(&format!(
            r#"
authorizers:
- {{type: Node, name: node}}
- type: Webhook
  name: a.example
  webhook:
    timeout: 3s
    failurePolicy: Deny
    subjectAccessReviewVersion: v1
    matchConditionSubjectAccessReviewVersion: v1
    unauthorizedTTL: 10s
    cacheAuthorizedRequests: false
    connectionInfo: {{type: KubeConfigFile, kubeConfigFile: {}}}
    matchConditions: [{{expression: has(request.resourceAttributes)}}]
- {{type: RBAC, name: rbac}}
"#,
            kubeconfig.display()
        ));
        let order = order.unwrap();
        let [AuthorizerConfig::Node, AuthorizerConfig::Webhook(webhook), AuthorizerConfig::Rbac] =
            order.as_slice()
        else {
            panic!("{order:?}");
        };
        assert!(webhook.denies_on_failure && webhook.conditions.len() == 1);
        let seconds = [webhook.timeout, webhook.authorized_ttl, webhook.unauthorized_ttl]
            .map(|time| time.as_secs());
        assert_eq!(seconds, [3, 0, 10]);
    }

    #[test]
    fn validation_errors_include_field_paths() {
        for (text, parts) in [
            (
                "",
                vec![
                    "authorizers: Required value: at least one authorization mode must be defined",
                ],
            ),
            (
                "authorizers: [{type: RBAC, name: roles}, {type: RBAC, name: rbac}, {type: \
                 Other}, {type: AlwaysAllow, name: alwaysallow}]",
                vec![
                    "authorizers[0].name: Invalid value: \"roles\": expected name rbac for \
                     authorizer RBAC",
                    "authorizers[1].type: Duplicate value: \"RBAC\"",
                    "authorizers[2].type: Unsupported value: \"Other\"",
                    "authorizers[3].type: Forbidden",
                ],
            ),
            (
                "authorizers: [{type: Webhook, name: a, webhook: {timeout: 1m, matchConditions: \
                 [{expression: object.a}]}}]",
                vec![
                    "authorizers[0].timeout: Invalid value: \"1m\": must be > 0s and <= 30s",
                    "authorizers[0].subjectAccessReviewVersion: Required value",
                    "authorizers[0].matchConditionSubjectAccessReviewVersion: Required value",
                    "authorizers[0].failurePolicy: Required value",
                    "authorizers[0].connectionInfo.type: Required value",
                    "authorizers[0].matchConditions[0].expression: Invalid value: \"object.a\": \
                     compilation failed",
                ],
            ),
            ("authorizer: []", vec!["unknown field"]),
        ] {
            let message = parse(text).unwrap_err();
            parts.iter().for_each(|part| assert!(message.contains(part), "{part}: {message}"));
        }
        assert!(super::parse(b"kind: Pod").is_err());
    }

    #[test]
    fn configuration_is_parsed_as_strict_yaml_1_1() {
        assert_eq!(
            parse("authorizers: [{<<: {type: RBAC}, name: rbac}]\n---\n").map(|order| order.len()),
            Ok(1)
        );
        let error =
            parse("authorizers: [{type: RBAC, type: AlwaysAllow, name: rbac}]").err().unwrap();
        assert!(error.contains("key \"type\" already set"), "{error}");
    }
}
