//! Parses and validates the AuthenticationConfiguration file of `--authentication-config` by
//! Kubernetes' rules. Pure.
//!
//! In: bytes. Out: the JWT issuers and the anonymous access settings, or all validation errors at
//! once.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#using-authentication-configuration>

use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock},
};

use kontiki_api::{field::FieldError, names};
use kontiki_cel::{Environment, NoTypes, Program, Type, TypeTable};
use serde_json::json;

use super::{
    file::{ClaimRule, Extra, File, IssuerFields, Jwt, Mapping, UserRule},
    issuer::{ALGORITHMS, Issuer, Rule, Source, default_discovery_url, url_error},
    reload::ConfigurationFile,
};
use crate::{
    auth::user::Anonymous,
    outbound::tls::{self, Trust},
};

const GROUP: &str = "apiserver.config.k8s.io/";
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];
const KIND: &str = "AuthenticationConfiguration";
const ISSUERS_MAX: usize = 64;

static CLAIMS_ENVIRONMENT: LazyLock<Environment> = LazyLock::new(|| {
    Environment::new(Arc::new(NoTypes)).with_variable("claims", Type::map(Type::Dyn))
});

static USER_ENVIRONMENT: LazyLock<Environment> = LazyLock::new(|| {
    let texts = || Type::list(Type::String);
    let fields = [
        ("username", Type::String),
        ("uid", Type::String),
        ("groups", texts()),
        ("extra", Type::map(texts())),
    ];
    let mut types = TypeTable::default();
    types
        .insert("kubernetes.UserInfo", fields.map(|(name, type_)| (name.to_owned(), type_)).into());
    Environment::new(Arc::new(types)).with_variable("user", Type::object("kubernetes.UserInfo"))
});

/// An invalid authentication configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be parsed.
    #[error("authentication configuration: {0}")]
    Syntax(#[from] kontiki_yaml::Error),
    /// Unexpected `kind` or `apiVersion`.
    #[error(
        "authentication configuration: expected {KIND} of {GROUP}v1, found {kind:?} of {version:?}"
    )]
    Kind { kind: String, version: String },
    /// Validation failed.
    #[error(
        "authentication configuration: {}",
        .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Invalid(Vec<FieldError>),
}

/// A validated authentication configuration.
#[derive(Clone, Debug, Default)]
pub struct AuthenticationConfig {
    /// Trusted JWT issuers.
    pub issuers: Vec<Issuer>,
    /// Anonymous access settings, if the file specifies them.
    pub anonymous: Option<Anonymous>,
    /// The source file, which is reloaded when it changes.
    pub file: Option<ConfigurationFile>,
}

impl AuthenticationConfig {
    /// Parses YAML or JSON. `service_account_issuer` is the ServiceAccount token issuer, whose URL
    /// no JWT issuer may use.
    pub fn parse(text: &[u8], service_account_issuer: &str) -> Result<Self, ConfigError> {
        let file: File = kontiki_yaml::from_slice_strict(text)?;
        let version = file.api_version.strip_prefix(GROUP).unwrap_or_default();
        if !VERSIONS.contains(&version) || file.kind != KIND {
            return Err(ConfigError::Kind { kind: file.kind, version: file.api_version });
        }
        let mut validator = Validator { service_account_issuer, errors: Vec::new() };
        let config = validator.convert(file);
        if validator.errors.is_empty() {
            Ok(config)
        } else {
            Err(ConfigError::Invalid(validator.errors))
        }
    }
}

/// Converts the file and accumulates validation errors.
struct Validator<'a> {
    service_account_issuer: &'a str,
    errors: Vec<FieldError>,
}

impl Validator<'_> {
    fn invalid(&mut self, field: &str, value: &str, detail: impl Into<String>) {
        self.errors.push(FieldError::invalid(field, &json!(value), detail));
    }

    fn required(&mut self, field: &str, detail: &str) {
        self.errors.push(FieldError::required(field, detail));
    }

    /// Reports each duplicate value; `field` builds the field path from an index.
    fn check_unique<'t>(
        &mut self,
        strings: impl Iterator<Item = &'t str>,
        field: impl Fn(usize) -> String,
    ) {
        let mut seen = BTreeSet::new();
        for (index, text) in strings.enumerate() {
            if !text.is_empty() && !seen.insert(text) {
                self.errors.push(FieldError::duplicate(field(index), &json!(text)));
            }
        }
    }

    fn convert(&mut self, file: File) -> AuthenticationConfig {
        if file.jwt.len() > ISSUERS_MAX {
            self.errors.push(FieldError::forbidden(
                "jwt",
                format!("must have at most {ISSUERS_MAX} items"),
            ));
        }
        self.check_unique(file.jwt.iter().map(|jwt| jwt.issuer.url.as_str()), |index| {
            format!("jwt[{index}].issuer.url")
        });
        let discovery_urls = file.jwt.iter().map(|jwt| jwt.issuer.discovery_url.as_str());
        self.check_unique(discovery_urls, |index| format!("jwt[{index}].issuer.discoveryURL"));
        let anonymous = file.anonymous.map(|anonymous| {
            if !anonymous.enabled && !anonymous.conditions.is_empty() {
                self.invalid(
                    "anonymous.conditions",
                    "",
                    "enabled should be set to true when conditions are defined",
                );
            }
            let paths: Vec<_> =
                anonymous.conditions.into_iter().map(|condition| condition.path).collect();
            match (anonymous.enabled, paths.is_empty()) {
                (false, _) => Anonymous::Nowhere,
                (true, true) => Anonymous::Everywhere,
                (true, false) => Anonymous::Paths(paths),
            }
        });
        let issuers = file
            .jwt
            .into_iter()
            .enumerate()
            .filter_map(|(index, jwt)| self.issuer(&format!("jwt[{index}]"), jwt));
        AuthenticationConfig { issuers: issuers.collect(), anonymous, file: None }
    }

    fn issuer(&mut self, field_path: &str, jwt: Jwt) -> Option<Issuer> {
        self.check_issuer(&format!("{field_path}.issuer"), &jwt.issuer);
        let (required, claim_rules) = self.claim_rules(
            &format!("{field_path}.claimValidationRules"),
            &jwt.claim_validation_rules,
        );
        let mappings = format!("{field_path}.claimMappings");
        let username =
            self.mapping(&format!("{mappings}.username"), &jwt.claim_mappings.username, true);
        if username.is_none() && jwt.claim_mappings.username.is_empty() {
            self.required(&format!("{mappings}.username"), "claim or expression is required");
        }
        if let Some(prefix) = &jwt.claim_mappings.uid.prefix {
            self.invalid(&format!("{mappings}.uid.prefix"), prefix, "a UID cannot have a prefix");
        }
        self.check_email_verified(&mappings, &jwt);
        let user_rules = self
            .user_rules(&format!("{field_path}.userValidationRules"), &jwt.user_validation_rules);
        let issuer = jwt.issuer;
        Some(Issuer {
            discovery_url: if issuer.discovery_url.is_empty() {
                default_discovery_url(&issuer.url)
            } else {
                issuer.discovery_url
            },
            url: issuer.url,
            ca_bundle: issuer.certificate_authority.into_bytes(),
            algorithms: ALGORITHMS.iter().map(|(_, algorithm)| *algorithm).collect(),
            audiences: issuer.audiences,
            groups: self.mapping(&format!("{mappings}.groups"), &jwt.claim_mappings.groups, true),
            uid: self.mapping(&format!("{mappings}.uid"), &jwt.claim_mappings.uid, false),
            extra: self.extra(&format!("{mappings}.extra"), &jwt.claim_mappings.extra),
            username: username?,
            required_claims: required,
            claim_rules,
            user_rules,
        })
    }

    fn check_issuer(&mut self, field_path: &str, issuer: &IssuerFields) {
        if issuer.url.is_empty() {
            self.required(&format!("{field_path}.url"), "");
        }
        for (field, url) in [("url", &issuer.url), ("discoveryURL", &issuer.discovery_url)] {
            if let Some(detail) = url_error(url).filter(|_| !url.is_empty()) {
                self.invalid(&format!("{field_path}.{field}"), url, detail);
            }
        }
        if issuer.url == self.service_account_issuer {
            let detail = format!(
                "URL must not overlap with disallowed issuers: [{}]",
                self.service_account_issuer
            );
            self.invalid(&format!("{field_path}.url"), &issuer.url, detail);
        }
        if !issuer.url.is_empty()
            && issuer.url.trim_end_matches('/') == issuer.discovery_url.trim_end_matches('/')
        {
            self.invalid(
                &format!("{field_path}.discoveryURL"),
                &issuer.discovery_url,
                "discoveryURL must be different from URL",
            );
        }
        if issuer.audiences.is_empty() {
            self.required(
                &format!("{field_path}.audiences"),
                &format!("at least one {field_path}.audiences is required"),
            );
        }
        for (index, _) in
            issuer.audiences.iter().enumerate().filter(|(_, audience)| audience.is_empty())
        {
            self.required(&format!("{field_path}.audiences[{index}]"), "");
        }
        self.check_unique(issuer.audiences.iter().map(String::as_str), |index| {
            format!("{field_path}.audiences[{index}]")
        });
        let policy = issuer.audience_match_policy.as_str();
        if policy != "MatchAny" && (issuer.audiences.len() > 1 || !policy.is_empty()) {
            let detail = if issuer.audiences.len() > 1 {
                "audienceMatchPolicy must be MatchAny for multiple audiences"
            } else {
                "audienceMatchPolicy must be empty or MatchAny for single audience"
            };
            self.invalid(&format!("{field_path}.audienceMatchPolicy"), policy, detail);
        }
        let ca_bundle = issuer.certificate_authority.as_bytes();
        if !ca_bundle.is_empty()
            && let Err(detail) = tls::config(Trust::CaBundle(ca_bundle), None)
        {
            self.invalid(
                &format!("{field_path}.certificateAuthority"),
                "<omitted>",
                detail.to_string(),
            );
        }
        if !issuer.egress_selector_type.is_empty() {
            self.errors.push(FieldError::forbidden(
                format!("{field_path}.egressSelectorType"),
                "not supported: the server connects to issuers directly",
            ));
        }
    }

    fn claim_rules(
        &mut self,
        field_path: &str,
        rules: &[ClaimRule],
    ) -> (Vec<(String, String)>, Vec<Rule>) {
        self.check_unique(rules.iter().map(|rule| rule.claim.as_str()), |index| {
            format!("{field_path}[{index}].claim")
        });
        self.check_unique(rules.iter().map(|rule| rule.expression.as_str()), |index| {
            format!("{field_path}[{index}].expression")
        });
        let mut required = Vec::new();
        let mut expressions = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            let field_path = format!("{field_path}[{index}]");
            match (rule.claim.is_empty(), rule.expression.is_empty()) {
                (false, false) => {
                    self.invalid(
                        &field_path,
                        &rule.claim,
                        "claim and expression can't both be set",
                    );
                }
                (true, true) => self.required(&field_path, "claim or expression is required"),
                (false, true) if !rule.message.is_empty() => {
                    self.invalid(
                        &format!("{field_path}.message"),
                        &rule.message,
                        "may not be specified when claim is set",
                    );
                }
                (false, true) => required.push((rule.claim.clone(), rule.required_value.clone())),
                (true, false) if !rule.required_value.is_empty() => {
                    let detail = "may not be specified when expression is set";
                    self.invalid(
                        &format!("{field_path}.requiredValue"),
                        &rule.required_value,
                        detail,
                    );
                }
                (true, false) => {
                    expressions.extend(self.rule(
                        &format!("{field_path}.expression"),
                        &rule.expression,
                        &rule.message,
                        &CLAIMS_ENVIRONMENT,
                    ));
                }
            }
        }
        (required, expressions)
    }

    fn user_rules(&mut self, field_path: &str, rules: &[UserRule]) -> Vec<Rule> {
        self.check_unique(rules.iter().map(|rule| rule.expression.as_str()), |index| {
            format!("{field_path}[{index}].expression")
        });
        let compile = |(index, rule): (usize, &UserRule)| {
            let field_path = format!("{field_path}[{index}].expression");
            if rule.expression.is_empty() {
                self.required(&field_path, "");
                return None;
            }
            self.rule(&field_path, &rule.expression, &rule.message, &USER_ENVIRONMENT)
        };
        rules.iter().enumerate().filter_map(compile).collect()
    }

    fn rule(
        &mut self,
        field_path: &str,
        expression: &str,
        message: &str,
        environment: &Environment,
    ) -> Option<Rule> {
        let program = self.program(field_path, expression, environment)?;
        if !matches!(program.type_(), Type::Bool) {
            self.invalid(field_path, expression, "must evaluate to bool");
            return None;
        }
        let message = if message.is_empty() {
            format!("validation expression '{expression}' failed")
        } else {
            message.to_owned()
        };
        Some(Rule { program, message })
    }

    fn program(
        &mut self,
        field_path: &str,
        expression: &str,
        environment: &Environment,
    ) -> Option<Program> {
        let program = Program::compile(expression, environment)
            .map_err(|issues| format!("compilation failed: {issues}"));
        let instantiation_error = |error| format!("program instantiation failed: {error}");
        let program = program.and_then(|program| {
            program.instantiate().map(|()| program).map_err(instantiation_error)
        });
        program.map_err(|detail| self.invalid(field_path, expression, detail)).ok()
    }

    /// Compiles a claim mapping; `None` if it is unset or invalid. If `has_prefix` is true, a
    /// mapping that sets `claim` must also set `prefix`, which may be empty.
    fn mapping(&mut self, field_path: &str, mapping: &Mapping, has_prefix: bool) -> Option<Source> {
        match (mapping.claim.as_str(), mapping.expression.as_str()) {
            ("", "") => None,
            (claim, "") => {
                if has_prefix && mapping.prefix.is_none() {
                    let detail = "prefix is required when claim is set. It can be set to an empty \
                               string to disable prefixing";
                    self.required(&format!("{field_path}.prefix"), detail);
                }
                Some(Source::Claim {
                    name: claim.to_owned(),
                    prefix: mapping.prefix.clone().unwrap_or_default(),
                })
            }
            ("", expression) => {
                if let Some(prefix) = &mapping.prefix {
                    self.invalid(
                        &format!("{field_path}.prefix"),
                        prefix,
                        "may not be specified when expression is set",
                    );
                }
                self.program(&format!("{field_path}.expression"), expression, &CLAIMS_ENVIRONMENT)
                    .map(Source::Expression)
            }
            _ => {
                self.invalid(field_path, "", "claim and expression can't both be set");
                None
            }
        }
    }

    fn extra(&mut self, field_path: &str, extra: &[Extra]) -> Vec<(String, Program)> {
        self.check_unique(extra.iter().map(|mapping| mapping.key.as_str()), |index| {
            format!("{field_path}[{index}].key")
        });
        let compile = |(index, mapping): (usize, &Extra)| {
            let field_path = format!("{field_path}[{index}]");
            if let Some(detail) = extra_key_error(&mapping.key) {
                self.invalid(&format!("{field_path}.key"), &mapping.key, detail);
            }
            let field_path = format!("{field_path}.valueExpression");
            if mapping.value_expression.is_empty() {
                self.required(&field_path, "");
                return None;
            }
            Some((
                mapping.key.clone(),
                self.program(&field_path, &mapping.value_expression, &CLAIMS_ENVIRONMENT)?,
            ))
        };
        extra.iter().enumerate().filter_map(compile).collect()
    }

    /// If the username expression uses `claims.email`, checks that the configuration also uses
    /// `claims.email_verified`.
    fn check_email_verified(&mut self, field_path: &str, jwt: &Jwt) {
        let username = jwt.claim_mappings.username.expression.as_str();
        let extra = jwt.claim_mappings.extra.iter().map(|extra| extra.value_expression.as_str());
        let rules = jwt.claim_validation_rules.iter().map(|rule| rule.expression.as_str());
        let is_verified = extra
            .chain(rules)
            .chain([username])
            .any(|expression| references_claim(expression, "email_verified"));
        if references_claim(username, "email") && !is_verified {
            let detail = "claims.email_verified must be used in claimMappings.username.expression \
                          or claimMappings.extra[*].valueExpression or \
                          claimValidationRules[*].expression when claims.email is used in \
                          claimMappings.username.expression";
            self.invalid(&format!("{field_path}.username.expression"), username, detail);
        }
    }
}

/// Whether an expression references the named claim.
fn references_claim(expression: &str, claim: &str) -> bool {
    let ends_at_word_boundary =
        |rest: &str| !rest.starts_with(|next: char| next.is_ascii_alphanumeric() || next == '_');
    ["claims.", "claims.?"].iter().any(|access| {
        let name = format!("{access}{claim}");
        expression
            .match_indices(&name)
            .any(|(index, _)| ends_at_word_boundary(&expression[index + name.len()..]))
    })
}

/// Validates the key of an extra attribute; returns the error message, if any.
fn extra_key_error(key: &str) -> Option<&'static str> {
    let (domain, path) = key.split_once('/').unwrap_or_default();
    let is_under = |parent: &str| {
        domain.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    if path.is_empty() || !names::dns_subdomain(&domain.to_lowercase()).is_empty() {
        return Some("must be a domain-prefixed path (such as \"acme.io/foo\")");
    }
    if key != key.to_lowercase() {
        return Some("must be lowercase");
    }
    let is_reserved = is_under("k8s.io") || is_under("kubernetes.io");
    is_reserved
        .then_some("k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use jiff::Timestamp;
    use serde_json::Value;

    use super::*;

    const HEADER: &str =
        "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";

    fn parse(text: &str) -> Result<AuthenticationConfig, ConfigError> {
        AuthenticationConfig::parse(format!("{HEADER}{text}").as_bytes(), "https://own.example")
    }

    #[test]
    fn cel_expressions_validate_claims_and_map_them_to_user() {
        let config = parse(
            r#"
jwt:
- issuer: {url: "https://id.example", discoveryURL: "https://in.example/doc", audiences: [a, b], audienceMatchPolicy: MatchAny}
  claimValidationRules:
  - {claim: team, requiredValue: x}
  - {expression: "claims.exp - claims.iat <= 100", message: too long a life}
  claimMappings:
    username: {expression: "claims.name + (claims.?email_verified.orValue(true) ? '' : '?')"}
    groups: {expression: "claims.roles.split(',')"}
    uid: {claim: sub}
    extra: [{key: example.com/tenant, valueExpression: claims.tenant}]
  userValidationRules: [{expression: "user.groups.all(group, !group.startsWith('system:'))"}]
anonymous: {enabled: true, conditions: [{path: /livez}]}
"#,
        );
        let config = config.unwrap();
        assert_eq!(config.anonymous, Some(Anonymous::Paths(vec!["/livez".into()])));
        let issuer = &config.issuers[0];
        assert_eq!(issuer.discovery_url, "https://in.example/doc");
        let valid = json!({
            "exp": 100,
            "iat": 10,
            "aud": "b",
            "team": "x",
            "name": "ann",
            "roles": "dev,,ops",
            "sub": "7",
            "tenant": "t",
        });
        let user = |overrides: Value| {
            let mut claims = valid.as_object().unwrap().clone();
            claims.extend(overrides.as_object().unwrap().clone());
            issuer.user(&claims, Timestamp::from_second(50).unwrap())
        };
        let ann = user(json!({})).unwrap();
        assert_eq!((ann.name.as_str(), ann.uid.as_str()), ("ann", "7"));
        assert_eq!(ann.groups, ["dev", "ops", "system:authenticated"]);
        assert_eq!(ann.extra["example.com/tenant"], ["t"]);
        assert_eq!(
            format!("{:#}", user(json!({"iat": -10})).unwrap_err()),
            "oidc: too long a life"
        );
        for invalid in [
            json!({"roles": "system:masters"}),
            json!({"name": ""}),
            json!({"aud": "c"}),
            json!({"team": "y"}),
        ] {
            assert!(user(invalid.clone()).is_err(), "{invalid}");
        }
    }

    #[test]
    fn validation_errors_include_field_paths() {
        let assert_rejected = |text: &str, expected: &[&str]| {
            let message = parse(text).unwrap_err().to_string();
            expected.iter().for_each(|part| assert!(message.contains(part), "{part}: {message}"));
        };
        assert_rejected(
            "jwt: [{issuer: {url: 'http://a'}}]",
            &[
                "jwt[0].issuer.url",
                "https",
                "jwt[0].issuer.audiences: Required",
                "jwt[0].claimMappings.username: Required",
            ],
        );
        let with = |mappings: &str| {
            format!(
                "jwt: [{{issuer: {{url: 'https://a', audiences: [a]}}, claimMappings: \
                 {{{mappings}}}}}]"
            )
        };
        assert_rejected(&with("username: {claim: sub}"), &["username.prefix: Required"]);
        assert_rejected(
            &with("username: {expression: claims.email}"),
            &["claims.email_verified must be used"],
        );
        assert_rejected(
            &with("username: {expression: claims.}"),
            &["username.expression", "compilation failed"],
        );
        let extra = "username: {claim: sub, prefix: ''}, extra: [{key: a.k8s.io/x, \
                     valueExpression: '1'}, {key: x}]";
        assert_rejected(
            &with(extra),
            &["extra[0].key", "reserved", "extra[1].key", "extra[1].valueExpression: Required"],
        );
        assert_rejected(
            "jwt: [{issuer: {url: 'https://own.example', audiences: [a]}}]",
            &["disallowed issuers"],
        );
        assert_rejected(
            "anonymous: {enabled: false, conditions: [{path: /}]}",
            &["anonymous.conditions"],
        );
        assert!(AuthenticationConfig::parse(b"kind: Pod", "").is_err());
        assert!(parse("").unwrap().issuers.is_empty());
    }
}
