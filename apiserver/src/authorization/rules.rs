//! RBAC policy rules: what a rule allows, and whether one set of rules covers another.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/rbac/>

use serde::{Deserialize, Serialize};

use super::Attributes;

/// One rule of a Role or ClusterRole.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyRule {
    /// Verbs, or `*`.
    #[serde(deserialize_with = "nullable")]
    pub verbs: Vec<String>,
    /// API groups, or `*`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    /// Resources, `resource/subresource`, `*/subresource` or `*`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// Names of objects; empty means all.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// Non-resource paths; a trailing `*` matches any suffix.
    #[serde(
        rename = "nonResourceURLs",
        deserialize_with = "nullable",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub non_resource_urls: Vec<String>,
}

/// Deserializes `null` as an empty list.
fn nullable<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

fn contains(list: &[String], item: &str) -> bool {
    list.iter().any(|entry| entry == item)
}

fn contains_or_wildcard(list: &[String], item: &str) -> bool {
    list.iter().any(|entry| entry == item || entry == "*")
}

fn contains_all(list: &[String], items: &[String]) -> bool {
    items.iter().all(|item| contains(list, item))
}

impl PolicyRule {
    /// Creates a rule for resources in one or more API groups.
    #[must_use]
    pub fn resources(verbs: &[&str], groups: &[&str], resources: &[&str]) -> Self {
        Self {
            verbs: to_strings(verbs),
            api_groups: to_strings(groups),
            resources: to_strings(resources),
            ..Self::default()
        }
    }

    /// Creates a rule for non-resource URLs.
    #[must_use]
    pub fn paths(verbs: &[&str], paths: &[&str]) -> Self {
        Self { verbs: to_strings(verbs), non_resource_urls: to_strings(paths), ..Self::default() }
    }

    /// Restricts the rule to these resource names.
    #[must_use]
    pub fn with_resource_names(mut self, names: &[&str]) -> Self {
        self.resource_names = to_strings(names);
        self
    }

    /// Whether the rule allows a request.
    #[must_use]
    pub fn allows(&self, request: &Attributes) -> bool {
        if !contains_or_wildcard(&self.verbs, &request.verb) {
            return false;
        }
        if !request.is_resource() {
            return self
                .non_resource_urls
                .iter()
                .any(|pattern| path_matches(pattern, &request.path));
        }
        contains_or_wildcard(&self.api_groups, &request.group)
            && self
                .resources
                .iter()
                .any(|pattern| resource_matches(pattern, &request.resource, &request.subresource))
            && (self.resource_names.is_empty() || contains(&self.resource_names, &request.name))
    }

    /// Whether everything that `other` allows is allowed by this one rule.
    fn covers(&self, other: &Self) -> bool {
        let covers_all = |granted: &[String], requested: &[String]| {
            contains(granted, "*") || contains_all(granted, requested)
        };
        let covers_names = if other.resource_names.is_empty() {
            self.resource_names.is_empty()
        } else {
            self.resource_names.is_empty()
                || contains_all(&self.resource_names, &other.resource_names)
        };
        covers_names
            && covers_all(&self.verbs, &other.verbs)
            && covers_all(&self.api_groups, &other.api_groups)
            && other.resources.iter().all(|resource| {
                let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
                self.resources
                    .iter()
                    .any(|granted| resource_matches(granted, resource, subresource))
            })
            && other.non_resource_urls.iter().all(|path| {
                self.non_resource_urls.iter().any(|granted| path_matches(granted, path))
            })
    }

    /// Splits the rule into equivalent rules with at most one group, resource, name, path and verb
    /// each.
    fn break_down(&self) -> Vec<Self> {
        let singleton = |text: &String| vec![text.clone()];
        let names: Vec<Vec<String>> = if self.resource_names.is_empty() {
            vec![Vec::new()]
        } else {
            self.resource_names.iter().map(singleton).collect()
        };
        let mut atoms = Vec::new();
        for group in &self.api_groups {
            for resource in &self.resources {
                for verb in &self.verbs {
                    atoms.extend(names.iter().map(|names| Self {
                        verbs: singleton(verb),
                        api_groups: singleton(group),
                        resources: singleton(resource),
                        resource_names: names.clone(),
                        non_resource_urls: Vec::new(),
                    }));
                }
            }
        }
        for path in &self.non_resource_urls {
            atoms.extend(self.verbs.iter().map(|verb| Self {
                verbs: singleton(verb),
                non_resource_urls: singleton(path),
                ..Self::default()
            }));
        }
        atoms
    }

    /// Formats the rule on one line, for error messages.
    #[must_use]
    pub fn compact_string(&self) -> String {
        let parts = [
            ("APIGroups", &self.api_groups),
            ("Resources", &self.resources),
            ("NonResourceURLs", &self.non_resource_urls),
            ("ResourceNames", &self.resource_names),
            ("Verbs", &self.verbs),
        ];
        let parts: Vec<String> = parts
            .into_iter()
            .filter(|(_, list)| !list.is_empty())
            .map(|(name, list)| format!("{name}:{}", quote_list(list)))
            .collect();
        format!("{{{}}}", parts.join(", "))
    }
}

fn to_strings(list: &[&str]) -> Vec<String> {
    list.iter().map(|&text| text.to_owned()).collect()
}

/// Formats a list like Go's `%q`.
pub(super) fn quote_list(list: &[String]) -> String {
    format!("[{}]", list.iter().map(|text| format!("{text:?}")).collect::<Vec<_>>().join(" "))
}

fn resource_matches(rule: &str, resource: &str, subresource: &str) -> bool {
    if rule == "*" {
        return true;
    }
    // Access reviews may pass `resource/subresource` in the resource field.
    let (resource, subresource) = match resource.split_once('/') {
        Some(split) if subresource.is_empty() => split,
        _ => (resource, subresource),
    };
    match rule.split_once('/') {
        None => rule == resource && subresource.is_empty(),
        Some((rule_resource, rule_subresource)) => {
            rule_subresource == subresource && (rule_resource == "*" || rule_resource == resource)
        }
    }
}

fn path_matches(rule: &str, path: &str) -> bool {
    rule == path || rule.strip_suffix('*').is_some_and(|prefix| path.starts_with(prefix))
}

/// The permissions in `requested` that `held` does not cover, merged by resource.
#[must_use]
pub fn uncovered_rules(held: &[PolicyRule], requested: &[PolicyRule]) -> Vec<PolicyRule> {
    let mut missing: Vec<PolicyRule> = Vec::new();
    for atom in requested.iter().flat_map(PolicyRule::break_down) {
        if held.iter().any(|rule| rule.covers(&atom)) {
            continue;
        }
        let has_same_target = |merged: &&mut PolicyRule| {
            atom.non_resource_urls.is_empty()
                && merged.api_groups == atom.api_groups
                && merged.resources == atom.resources
                && merged.resource_names == atom.resource_names
        };
        match missing.iter_mut().find(has_same_target) {
            Some(merged) => merged.verbs.extend(atom.verbs),
            None => missing.push(atom),
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(verb: &str, group: &str, resource: &str, name: &str) -> Attributes {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        Attributes {
            verb: verb.into(),
            group: group.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            name: name.into(),
            ..Attributes::default()
        }
    }

    #[test]
    fn rules_allow_only_matching_requests() {
        let rule = PolicyRule::resources;
        let cases = [
            (rule(&["get"], &[""], &["pods"]), request("get", "", "pods", "x"), true),
            (rule(&["get"], &[""], &["pods"]), request("list", "", "pods", ""), false),
            (rule(&["get"], &[""], &["pods"]), request("get", "apps", "pods", "x"), false),
            (rule(&["get"], &[""], &["pods"]), request("get", "", "pods/log", "x"), false),
            (rule(&["get"], &[""], &["pods/log"]), request("get", "", "pods/log", "x"), true),
            (rule(&["get"], &[""], &["pods/log"]), request("get", "", "pods", "x"), false),
            (rule(&["get"], &[""], &["*/log"]), request("get", "", "pods/log", "x"), true),
            (rule(&["get"], &[""], &["*/log"]), request("get", "", "pods/exec", "x"), false),
            (
                rule(&["*"], &["*"], &["*"]),
                request("delete", "apps", "deployments/scale", "x"),
                true,
            ),
            (
                rule(&["get"], &[""], &["pods"]).with_resource_names(&["x"]),
                request("get", "", "pods", "x"),
                true,
            ),
            (
                rule(&["get"], &[""], &["pods"]).with_resource_names(&["x"]),
                request("get", "", "pods", "y"),
                false,
            ),
            (
                rule(&["create"], &[""], &["pods"]).with_resource_names(&["x"]),
                request("create", "", "pods", ""),
                false,
            ),
            (rule(&["*"], &["*"], &["*"]), Attributes::non_resource("get", "/healthz"), false),
            (
                PolicyRule::paths(&["get"], &["/healthz"]),
                Attributes::non_resource("get", "/healthz"),
                true,
            ),
            (
                PolicyRule::paths(&["get"], &["/api/*"]),
                Attributes::non_resource("get", "/api/v1"),
                true,
            ),
            (
                PolicyRule::paths(&["get"], &["/api/*"]),
                Attributes::non_resource("get", "/api"),
                false,
            ),
            (PolicyRule::paths(&["*"], &["*"]), Attributes::non_resource("post", "/x"), true),
        ];
        for (rule, request, allowed) in cases {
            assert_eq!(rule.allows(&request), allowed, "{} for {request:?}", rule.compact_string());
        }
    }

    #[test]
    fn missing_permissions_are_merged_by_resource() {
        let rule = PolicyRule::resources;
        let cases: [(Vec<PolicyRule>, Vec<PolicyRule>, &[&str]); 7] = [
            (
                vec![rule(&["get", "list"], &[""], &["pods"])],
                vec![rule(&["get"], &[""], &["pods"])],
                &[],
            ),
            (
                vec![rule(&["*"], &["*"], &["*"])],
                vec![rule(&["get"], &["apps"], &["deployments/scale"])],
                &[],
            ),
            // Two rules may cover together what neither covers alone.
            (
                vec![rule(&["get"], &[""], &["pods"]), rule(&["list"], &[""], &["pods"])],
                vec![rule(&["get", "list"], &[""], &["pods"])],
                &[],
            ),
            (
                vec![rule(&["get"], &[""], &["pods"])],
                vec![rule(&["get", "list", "watch"], &[""], &["pods"])],
                &[r#"{APIGroups:[""], Resources:["pods"], Verbs:["list" "watch"]}"#],
            ),
            (
                vec![rule(&["get"], &[""], &["pods"]).with_resource_names(&["x"])],
                vec![rule(&["get"], &[""], &["pods"])],
                &[r#"{APIGroups:[""], Resources:["pods"], Verbs:["get"]}"#],
            ),
            (
                vec![rule(&["get"], &[""], &["*/log"])],
                vec![rule(&["get"], &[""], &["pods/log", "pods"])],
                &[r#"{APIGroups:[""], Resources:["pods"], Verbs:["get"]}"#],
            ),
            (
                vec![PolicyRule::paths(&["get"], &["/api/*"])],
                vec![PolicyRule::paths(&["get"], &["/api/v1", "/metrics"])],
                &[r#"{NonResourceURLs:["/metrics"], Verbs:["get"]}"#],
            ),
        ];
        for (held, requested, expected) in cases {
            let found: Vec<String> =
                uncovered_rules(&held, &requested).iter().map(PolicyRule::compact_string).collect();
            assert_eq!(found, expected, "{requested:?}");
        }
    }

    #[test]
    fn null_rule_lists_deserialize_as_empty() {
        let rule: PolicyRule =
            serde_json::from_str(r#"{"verbs":["get"],"resources":null}"#).unwrap_or_default();
        assert_eq!(rule, PolicyRule { verbs: to_strings(&["get"]), ..PolicyRule::default() });
    }
}
