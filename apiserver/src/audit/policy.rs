//! The `audit.k8s.io/v1` Policy: the first rule that matches a request decides what is recorded.

use kontiki_api::field::FieldError;
use serde::Deserialize;
use serde_json::json;

use crate::{auth::UserInfo, request::RequestInfo};

/// The level of detail recorded for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum Level {
    /// The request is not recorded.
    #[default]
    None,
    /// Request metadata only: user, time, resource and verb.
    Metadata,
    /// Metadata and the request body.
    Request,
    /// Metadata, the request body and the response body.
    RequestResponse,
}

impl Level {
    /// The value of an Event's `level` field.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "None",
            Self::Metadata => "Metadata",
            Self::Request => "Request",
            Self::RequestResponse => "RequestResponse",
        }
    }
}

/// The point in request handling at which an event is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Stage {
    /// The request was received but not yet handled.
    RequestReceived,
    /// The response headers are ready; long-running requests only.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// The handler panicked.
    Panic,
}

impl Stage {
    /// The value of an Event's `stage` field.
    pub fn name(self) -> &'static str {
        match self {
            Self::RequestReceived => "RequestReceived",
            Self::ResponseStarted => "ResponseStarted",
            Self::ResponseComplete => "ResponseComplete",
            Self::Panic => "Panic",
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    api_version: String,
    kind: String,
    metadata: serde_json::Value,
    omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
    rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// An invalid audit policy file.
#[derive(Debug, thiserror::Error)]
pub enum PolicyError {
    /// The file cannot be parsed.
    #[error("audit policy: {0}")]
    Syntax(#[from] kontiki_yaml::Error),
    /// Unexpected `kind` or `apiVersion`.
    #[error("audit policy: expected kind Policy of audit.k8s.io/v1, found {kind} of {version}")]
    Kind { kind: String, version: String },
    /// The rules are missing or invalid.
    #[error("audit policy: {0}")]
    Invalid(String),
}

/// The result of evaluating the policy for one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub level: Level,
    omitted_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

impl Decision {
    /// Whether an event is recorded at that stage.
    #[must_use]
    pub fn records(&self, stage: Stage) -> bool {
        self.level > Level::None && !self.omitted_stages.contains(&stage)
    }
}

impl Policy {
    /// Parses and validates a policy in YAML or JSON.
    pub fn parse(text: &[u8]) -> Result<Self, PolicyError> {
        let policy: Self = kontiki_yaml::from_slice_strict(text)?;
        if (policy.api_version.as_str(), policy.kind.as_str()) != ("audit.k8s.io/v1", "Policy") {
            return Err(PolicyError::Kind { kind: policy.kind, version: policy.api_version });
        }
        if policy.rules.is_empty() {
            return Err(PolicyError::Invalid("loaded illegal policy with 0 rules".to_owned()));
        }
        let errors = policy
            .rules
            .iter()
            .enumerate()
            .flat_map(|(index, rule)| rule.validate(&format!("rules[{index}]")));
        let errors: Vec<String> = errors.map(|error| error.to_string()).collect();
        if errors.is_empty() { Ok(policy) } else { Err(PolicyError::Invalid(errors.join(", "))) }
    }

    /// Applies the first matching rule. If none matches, the level is `None`.
    #[must_use]
    pub fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Decision {
        let Some(rule) = self.rules.iter().find(|rule| rule.matches_request(user, info)) else {
            return Decision::default();
        };
        Decision {
            level: rule.level.unwrap_or_default(),
            omitted_stages: [self.omit_stages.as_slice(), &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        }
    }
}

fn is_empty_or_contains(list: &[String], item: &str) -> bool {
    list.is_empty() || list.iter().any(|entry| entry == item)
}

impl Rule {
    fn validate(&self, path: &str) -> Vec<FieldError> {
        let mut errors = Vec::new();
        if self.level.is_none() {
            errors.push(FieldError::required(format!("{path}.level"), ""));
        }
        for (index, url) in self.non_resource_urls.iter().enumerate() {
            let invalid = |detail: &str| {
                FieldError::invalid(format!("{path}.nonResourceURLs[{index}]"), &json!(url), detail)
            };
            if url != "*" && !url.starts_with('/') {
                errors.push(invalid("non-resource URL rules must begin with a '/' character"));
            }
            if url.strip_suffix('*').unwrap_or(url).contains('*') {
                errors.push(invalid(
                    "non-resource URL wildcards '*' must be the final character of the rule",
                ));
            }
        }
        errors.extend(self.resources.iter().flat_map(|group| group.validate(path)));
        let is_resource_rule = !self.resources.is_empty() || !self.namespaces.is_empty();
        if is_resource_rule && !self.non_resource_urls.is_empty() {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            errors.push(FieldError::invalid(
                format!("{path}.nonResourceURLs"),
                &json!(self.non_resource_urls),
                detail,
            ));
        }
        errors
    }

    fn matches_request(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        let groups = self.user_groups.is_empty()
            || user.groups.iter().any(|group| self.user_groups.contains(group));
        if !is_empty_or_contains(&self.users, &user.name)
            || !groups
            || !is_empty_or_contains(&self.verbs, &info.verb)
        {
            return false;
        }
        if self.namespaces.is_empty()
            && self.resources.is_empty()
            && self.non_resource_urls.is_empty()
        {
            return true;
        }
        if info.is_resource {
            self.matches_resource(info)
        } else {
            self.non_resource_urls.iter().any(|path| path_matches(path, &info.path))
        }
    }

    fn matches_resource(&self, info: &RequestInfo) -> bool {
        if !self.non_resource_urls.is_empty()
            && self.namespaces.is_empty()
            && self.resources.is_empty()
        {
            return false;
        }
        is_empty_or_contains(&self.namespaces, &info.namespace)
            && (self.resources.is_empty()
                || self.resources.iter().any(|group| group.matches_request(info)))
    }
}

impl GroupResources {
    fn validate(&self, rule: &str) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let problems = kontiki_api::names::dns_subdomain(&self.group);
        if !matches!(self.group.as_str(), "" | "*") && !problems.is_empty() {
            errors.push(FieldError::invalid(
                format!("{rule}.resources.group"),
                &json!(self.group),
                problems.join(","),
            ));
        }
        if self.resources.is_empty() && !self.resource_names.is_empty() {
            let detail = "using resourceNames requires at least one resource";
            errors.push(FieldError::invalid(
                format!("{rule}.resources.resourceNames"),
                &json!(self.resource_names),
                detail,
            ));
        }
        errors
    }

    fn matches_request(&self, info: &RequestInfo) -> bool {
        let matches = |entry: &String| match entry.split_once('/') {
            None => entry == "*" || *entry == info.qualified_resource(),
            Some((resource, "*")) => resource == info.resource,
            Some(("*", subresource)) => subresource == info.subresource,
            Some(_) => *entry == info.qualified_resource(),
        };
        let names = self.resource_names.is_empty() || self.resource_names.contains(&info.name);
        let group = self.group == "*" || self.group == info.group;
        group && names && (self.resources.is_empty() || self.resources.iter().any(matches))
    }
}

fn path_matches(rule: &str, path: &str) -> bool {
    rule == "*"
        || rule == path
        || rule.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: ["RequestReceived"]
rules:
- level: None
  users: ["system:kube-proxy"]
  verbs: ["watch"]
  resources: [{group: "", resources: ["endpoints", "services"]}]
- level: None
  nonResourceURLs: ["/healthz*", "/version"]
- level: Metadata
  resources: [{group: "", resources: ["secrets", "pods/log"]}]
- level: Request
  namespaces: ["kube-system"]
  resources: [{group: "", resources: ["configmaps"], resourceNames: ["a"]}]
- level: RequestResponse
  userGroups: ["system:masters"]
  resources: [{group: "apps"}]
  omitStages: ["ResponseStarted"]
"#;

    fn level(user: &UserInfo, method: &str, path: &str) -> Level {
        let info = RequestInfo::parse(
            &Method::from_bytes(method.as_bytes()).unwrap(),
            &path.parse().unwrap(),
        );
        Policy::parse(POLICY.as_bytes()).unwrap().decide(user, &info).level
    }

    #[test]
    fn first_matching_rule_sets_the_level() {
        let proxy = UserInfo::authenticated("system:kube-proxy", [""; 0]);
        let admin = UserInfo::apiserver();
        for (user, method, path, expected) in [
            (&proxy, "GET", "/api/v1/services?watch=1", Level::None),
            (&proxy, "GET", "/api/v1/namespaces/a/secrets/b", Level::Metadata),
            (&admin, "GET", "/healthz/ping", Level::None),
            (&admin, "GET", "/metrics", Level::None),
            (&admin, "GET", "/api/v1/namespaces/a/pods/b/log", Level::Metadata),
            (&admin, "GET", "/api/v1/namespaces/a/pods/b", Level::None),
            (&admin, "PUT", "/api/v1/namespaces/kube-system/configmaps/a", Level::Request),
            (&admin, "PUT", "/api/v1/namespaces/kube-system/configmaps/b", Level::None),
            (&admin, "DELETE", "/apis/apps/v1/namespaces/a/deployments/b", Level::RequestResponse),
            (&proxy, "DELETE", "/apis/apps/v1/namespaces/a/deployments/b", Level::None),
        ] {
            assert_eq!(level(user, method, path), expected, "{method} {path}");
        }
    }

    #[test]
    fn omitted_stages_are_skipped_and_malformed_policies_are_rejected() {
        let policy = Policy::parse(POLICY.as_bytes()).unwrap();
        let info = RequestInfo::parse(&Method::GET, &"/apis/apps/v1/deployments".parse().unwrap());
        let decision = policy.decide(&UserInfo::apiserver(), &info);
        let recorded = [Stage::RequestReceived, Stage::ResponseStarted, Stage::ResponseComplete]
            .map(|stage| decision.records(stage));
        assert_eq!(recorded, [false, false, true]);
        assert!(Policy::parse(b"apiVersion: v1\nkind: Policy").is_err());
        assert!(
            Policy::parse(b"apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{levle: None}]")
                .is_err()
        );
    }

    fn parse_rules(rules: &str) -> Result<Policy, PolicyError> {
        Policy::parse(
            format!("{{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{rules}]}}").as_bytes(),
        )
    }

    #[test]
    fn wildcard_matches_every_api_group() {
        let policy =
            parse_rules("{level: Request, resources: [{group: '*', resources: ['*/scale']}]}")
                .unwrap();
        let info = RequestInfo::parse(
            &Method::PUT,
            &"/apis/apps/v1/namespaces/a/deployments/b/scale".parse().unwrap(),
        );
        assert_eq!(policy.decide(&UserInfo::apiserver(), &info).level, Level::Request);
    }

    #[test]
    fn invalid_rules_are_rejected() {
        for (rules, expected) in [
            ("", "loaded illegal policy with 0 rules"),
            ("{level: None, users: [a]}, {verbs: [delete]}", "rules[1].level: Required value"),
            ("{level: Metadata, nonResourceURLs: [metrics]}", "must begin with a '/'"),
            ("{level: Metadata, nonResourceURLs: ['/*/a']}", "must be the final character"),
            ("{level: Metadata, nonResourceURLs: ['/a'], namespaces: [a]}", "cannot apply to both"),
            (
                "{level: Metadata, resources: [{group: apps/v1}]}",
                "rules[0].resources.group: Invalid value",
            ),
            (
                "{level: Metadata, resources: [{resourceNames: [a]}]}",
                "requires at least one resource",
            ),
        ] {
            let message = parse_rules(rules).unwrap_err().to_string();
            assert!(message.contains(expected), "{rules}: {message}");
        }
    }

    #[test]
    fn policy_is_parsed_as_yaml_1_1() {
        let parse = |rest: &str| {
            Policy::parse(format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rest}").as_bytes())
        };
        assert!(
            parse("omitManagedFields: yes\nrules: [{<<: {level: Metadata}}]\n---\n")
                .unwrap()
                .omit_managed_fields
        );
        let error = parse("rules: [{level: All}]").unwrap_err().to_string();
        assert!(error.contains("rules[0].level"), "{error}");
    }
}
