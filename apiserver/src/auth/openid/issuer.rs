//! An OIDC issuer: validates the claims of its tokens and maps them to a user. Pure.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow, bail};
use jiff::Timestamp;
use jsonwebtoken::Algorithm;
use kontiki_cel::{Budget, NoTypes, Program, Type, Value as CelValue, from_json, to_json};
use serde_json::{Map, Value, json};

use crate::auth::{UserInfo, user};

/// Supported signature algorithms. Symmetric ones are excluded, because their verification key can
/// also sign.
pub(super) const ALGORITHMS: [(&str, Algorithm); 8] = [
    ("RS256", Algorithm::RS256),
    ("RS384", Algorithm::RS384),
    ("RS512", Algorithm::RS512),
    ("ES256", Algorithm::ES256),
    ("ES384", Algorithm::ES384),
    ("PS256", Algorithm::PS256),
    ("PS384", Algorithm::PS384),
    ("PS512", Algorithm::PS512),
];

/// The configuration of one trusted issuer.
#[derive(Clone, Debug)]
pub struct Issuer {
    /// The expected `iss` claim.
    pub url: String,
    /// URL of the discovery document.
    pub discovery_url: String,
    /// PEM CA bundle for the issuer's TLS certificate; if empty, the system's root CAs are used.
    pub ca_bundle: Vec<u8>,
    /// Accepted signature algorithms.
    pub algorithms: Vec<Algorithm>,
    /// A token must have at least one of these audiences.
    pub(super) audiences: Vec<String>,
    pub(super) username: Source,
    pub(super) groups: Option<Source>,
    pub(super) uid: Option<Source>,
    /// Expressions for the user's extra attributes, by key.
    pub(super) extra: Vec<(String, Program)>,
    /// Required claims and their values.
    pub(super) required_claims: Vec<(String, String)>,
    /// Validation rules for the claims.
    pub(super) claim_rules: Vec<Rule>,
    /// Validation rules for the resulting user.
    pub(super) user_rules: Vec<Rule>,
}

/// The source of a user attribute in a token.
#[derive(Clone, Debug)]
pub(super) enum Source {
    /// A claim's value, with a prefix prepended.
    Claim { name: String, prefix: String },
    /// The result of a CEL expression over the claims.
    Expression(Program),
}

/// A CEL validation rule and its failure message.
#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) program: Program,
    pub(super) message: String,
}

/// The default URL of an issuer's discovery document.
pub(super) fn default_discovery_url(issuer: &str) -> String {
    format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'))
}

/// Validates an issuer URL; returns the error message, if any.
pub(super) fn url_error(url: &str) -> Option<&'static str> {
    let Some(rest) = url.strip_prefix("https://") else { return Some("URL scheme must be https") };
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let errors = [
        (host.contains('@'), "URL must not contain a username or password"),
        (rest.contains('?'), "URL must not contain a query"),
        (rest.contains('#'), "URL must not contain a fragment"),
    ];
    errors.into_iter().find_map(|(is_invalid, detail)| is_invalid.then_some(detail))
}

/// A token's claims, both as JSON and as CEL variables.
struct Claims<'a> {
    json: &'a Map<String, Value>,
    variables: BTreeMap<String, CelValue>,
}

/// The user attributes that the claim mappings yield.
struct Identity {
    name: String,
    groups: Vec<String>,
    uid: String,
}

impl Issuer {
    /// Validates a token's claims and maps them to a user.
    pub(super) fn user(
        &self,
        claims: &Map<String, Value>,
        now: Timestamp,
    ) -> anyhow::Result<UserInfo> {
        self.verify(claims, now).context("oidc: verify token")?;
        let variables = variable("claims", &Value::Object(claims.clone()));
        let claims = Claims { json: claims, variables };
        let Identity { name, groups, uid } = self.identity(&claims)?;
        let extra = self.extra_attributes(&claims)?;
        if let Some((name, expected)) =
            self.required_claims.iter().find(|(name, expected)| claims.text(name) != expected)
        {
            let actual = claims.text(name);
            bail!(
                "oidc: required claim {name} value does not match. Got = {actual}, want = \
                 {expected}"
            );
        }
        check_rules(&self.claim_rules, &claims.variables)?;
        if !self.user_rules.is_empty() {
            // As in Kubernetes, the rules are evaluated before `system:authenticated` is added to
            // the groups.
            let user = json!({ "username": name, "groups": groups, "uid": uid, "extra": extra });
            check_rules(&self.user_rules, &variable("user", &user))?;
        }
        Ok(UserInfo { uid, extra, ..UserInfo::authenticated(name, groups) })
    }

    fn verify(&self, claims: &Map<String, Value>, now: Timestamp) -> anyhow::Result<()> {
        let seconds = |name: &str| claims.get(name).and_then(Value::as_f64);
        let now = now.as_second() as f64;
        if seconds("exp").is_none_or(|expiry| expiry <= now) {
            bail!("token is expired");
        }
        if seconds("nbf").is_some_and(|not_before| not_before > now) {
            bail!("current time before the nbf (not before) time");
        }
        let audiences = string_list(claims.get("aud")).unwrap_or_default();
        if !audiences.iter().any(|audience| self.audiences.contains(audience)) {
            bail!("expected audience in {:?} got {audiences:?}", self.audiences);
        }
        Ok(())
    }

    /// Maps the claims to the user's name, groups and UID.
    fn identity(&self, claims: &Claims<'_>) -> anyhow::Result<Identity> {
        let name = self.username.evaluate_string(claims).context("oidc: username")?;
        if name.is_empty() {
            bail!("oidc: empty username is not allowed");
        }
        let is_email = matches!(&self.username, Source::Claim { name, .. } if name == "email");
        if is_email && claims.json.get("email_verified").is_some_and(|verified| *verified != true) {
            bail!("oidc: email not verified");
        }
        let groups = self
            .groups
            .as_ref()
            .map_or_else(|| Ok(Vec::new()), |source| source.evaluate_strings(claims));
        let uid = self
            .uid
            .as_ref()
            .map_or_else(|| Ok(String::new()), |source| source.evaluate_string(claims));
        Ok(Identity {
            name,
            groups: groups.context("oidc: groups")?,
            uid: uid.context("oidc: uid")?,
        })
    }

    fn extra_attributes(
        &self,
        claims: &Claims<'_>,
    ) -> anyhow::Result<BTreeMap<String, Vec<String>>> {
        let mut extra = BTreeMap::new();
        if !claims.text("jti").is_empty() {
            extra.insert(
                user::CREDENTIAL_ID.to_owned(),
                vec![format!("JTI={}", claims.text("jti"))],
            );
        }
        for (key, program) in &self.extra {
            let values =
                evaluate(program, &claims.variables).and_then(|value| string_list(Some(&value)));
            let values = values.with_context(|| format!("oidc: extra {key}"))?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }
        Ok(extra)
    }
}

impl Claims<'_> {
    fn text(&self, name: &str) -> &str {
        self.json.get(name).and_then(Value::as_str).unwrap_or_default()
    }
}

impl Source {
    /// Evaluates the source to a single string.
    fn evaluate_string(&self, claims: &Claims<'_>) -> anyhow::Result<String> {
        match self {
            Self::Claim { name, prefix } => match claims.text(name) {
                "" => Err(anyhow!("claim {name:?} not present")),
                text => Ok(format!("{prefix}{text}")),
            },
            Self::Expression(program) => match evaluate(program, &claims.variables)? {
                Value::String(text) => Ok(text),
                _ => Err(anyhow!("claim expression must return a string")),
            },
        }
    }

    /// Evaluates the source to a list of strings; empty if the claim is missing.
    fn evaluate_strings(&self, claims: &Claims<'_>) -> anyhow::Result<Vec<String>> {
        match self {
            Self::Claim { name, prefix } => {
                let actual = string_list(claims.json.get(name))?;
                Ok(actual.into_iter().map(|text| format!("{prefix}{text}")).collect())
            }
            Self::Expression(program) => string_list(Some(&evaluate(program, &claims.variables)?)),
        }
    }
}

fn variable(name: &str, value: &Value) -> BTreeMap<String, CelValue> {
    BTreeMap::from([(name.to_owned(), from_json(value, &Type::Dyn, &NoTypes))])
}

fn evaluate(program: &Program, variables: &BTreeMap<String, CelValue>) -> anyhow::Result<Value> {
    let value = program
        .evaluate(variables, &mut Budget::new(Budget::PER_OBJECT))
        .map_err(|error| anyhow!("{error}"))?;
    to_json(&value).context("the expression's value cannot be converted to JSON")
}

fn check_rules(rules: &[Rule], variables: &BTreeMap<String, CelValue>) -> anyhow::Result<()> {
    for rule in rules {
        if evaluate(&rule.program, variables).context("oidc: error evaluating a rule")? != true {
            bail!("oidc: {}", rule.message);
        }
    }
    Ok(())
}

/// Reads a string or a list of strings, dropping empty ones.
fn string_list(value: Option<&Value>) -> anyhow::Result<Vec<String>> {
    let items = match value {
        None | Some(Value::Null) => &[],
        Some(Value::Array(items)) => items.as_slice(),
        Some(single) => std::slice::from_ref(single),
    };
    let texts =
        items.iter().map(|item| item.as_str().map(str::to_owned)).collect::<Option<Vec<_>>>();
    let texts = texts.context("must be a string or a list of strings")?;
    Ok(texts.into_iter().filter(|text| !text.is_empty()).collect())
}
