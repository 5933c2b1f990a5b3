//! Parsed FlowSchemas and PriorityLevelConfigurations, and the classification of requests by them.

use std::collections::BTreeMap;

use kontiki_api::object::Identity;
use serde::Deserialize;
use serde_json::Value;

use super::defaults;
use crate::{
    auth::{UserInfo, user},
    request::RequestInfo,
};

/// The FlowSchema, priority level and flow assigned to a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Classification {
    /// Name of the FlowSchema.
    pub schema: String,
    pub schema_uid: String,
    /// Name of the priority level.
    pub level: String,
    pub level_uid: String,
    /// The flow distinguisher: a user name, a namespace, or empty.
    pub flow: String,
}

/// A parsed PriorityLevelConfiguration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LevelSpec {
    pub uid: String,
    /// Whether requests bypass concurrency limits and queuing.
    pub exempt: bool,
    /// `nominalConcurrencyShares`.
    pub shares: u32,
    /// Percentage of the nominal seats that other levels may borrow.
    pub lendable_percent: u32,
    /// Borrowing limit as a percentage of the nominal seats; `None` means no limit.
    pub borrowing_limit_percent: Option<u32>,
    /// With `None`, excess requests are rejected.
    pub queuing: Option<Queuing>,
}

/// A priority level's `limitResponse.queuing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queuing {
    pub queues: usize,
    /// Number of queues that shuffle sharding assigns to each flow.
    pub hand_size: usize,
    pub queue_length_limit: usize,
}

/// All FlowSchemas, in precedence order, and all priority levels.
#[derive(Clone, Debug)]
pub struct Configuration {
    schemas: Vec<FlowSchema>,
    /// Priority levels by name.
    pub levels: BTreeMap<String, LevelSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct FlowSchema {
    metadata: Identity,
    spec: FlowSchemaSpec,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct FlowSchemaSpec {
    matching_precedence: i64,
    priority_level_configuration: Identity,
    distinguisher_method: Option<Distinguisher>,
    rules: Vec<PolicyRulesWithSubjects>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Distinguisher {
    r#type: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PolicyRulesWithSubjects {
    subjects: Vec<Subject>,
    resource_rules: Vec<ResourceRule>,
    non_resource_rules: Vec<NonResourceRule>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Subject {
    kind: String,
    user: Option<Identity>,
    group: Option<Identity>,
    service_account: Option<ServiceAccountSubject>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct ServiceAccountSubject {
    namespace: String,
    name: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ResourceRule {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    namespaces: Vec<String>,
    cluster_scope: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct NonResourceRule {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    urls: Vec<String>,
}

fn contains_or_wildcard(list: &[String], item: &str) -> bool {
    list.iter().any(|entry| entry == "*" || entry == item)
}

impl Subject {
    fn matches(&self, user: &UserInfo) -> bool {
        let name_matches = |name: &str, actual: &str| name == "*" || name == actual;
        match self.kind.as_str() {
            "User" => {
                self.user.as_ref().is_some_and(|subject| name_matches(&subject.name, &user.name))
            }
            "Group" => self.group.as_ref().is_some_and(|group| {
                user.groups.iter().any(|actual| name_matches(&group.name, actual))
            }),
            "ServiceAccount" => {
                let actual = user::split_service_account_name(&user.name);
                let subject_account = self.service_account.as_ref();
                actual.zip(subject_account).is_some_and(|((namespace, name), subject_account)| {
                    subject_account.namespace == namespace
                        && name_matches(&subject_account.name, name)
                })
            }
            _ => false,
        }
    }
}

impl ResourceRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        let matches_scope = if info.namespace.is_empty() {
            self.cluster_scope
        } else {
            contains_or_wildcard(&self.namespaces, &info.namespace)
        };
        matches_scope
            && contains_or_wildcard(&self.verbs, &info.verb)
            && contains_or_wildcard(&self.api_groups, &info.group)
            && contains_or_wildcard(&self.resources, &info.qualified_resource())
    }
}

impl NonResourceRule {
    fn matches(&self, info: &RequestInfo) -> bool {
        // A path also matches its subpaths, with or without a trailing `*`.
        let is_parent = |actual: &String| {
            let directory = actual.trim_end_matches('*').trim_end_matches('/');
            info.path.strip_prefix(directory).is_some_and(|rest| rest.starts_with('/'))
        };
        contains_or_wildcard(&self.verbs, &info.verb)
            && (contains_or_wildcard(&self.urls, &info.path) || self.urls.iter().any(is_parent))
    }
}

impl PolicyRulesWithSubjects {
    fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        let matches_request = if info.is_resource {
            self.resource_rules.iter().any(|rule| rule.matches(info))
        } else {
            self.non_resource_rules.iter().any(|rule| rule.matches(info))
        };
        matches_request && self.subjects.iter().any(|subject| subject.matches(user))
    }
}

impl Default for Configuration {
    fn default() -> Self {
        let objects: Vec<Value> =
            defaults::objects().into_iter().map(|(_, object)| object).collect();
        Self::from_objects(&objects)
    }
}

impl Configuration {
    /// Parses FlowSchemas and PriorityLevelConfigurations, adding any mandatory ones that are
    /// missing.
    #[must_use]
    pub fn from_objects(objects: &[Value]) -> Self {
        let mut configuration = Self { schemas: Vec::new(), levels: BTreeMap::new() };
        let exists = |object: &Value| {
            objects.iter().any(|stored| {
                stored["kind"] == object["kind"]
                    && stored["metadata"]["name"] == object["metadata"]["name"]
            })
        };
        let mandatory: Vec<Value> =
            defaults::mandatory().into_iter().filter(|object| !exists(object)).collect();
        for object in objects.iter().chain(&mandatory) {
            if object["kind"] == "PriorityLevelConfiguration" {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                configuration.levels.insert(name.to_owned(), parse_level(object));
            } else if let Ok(schema) = FlowSchema::deserialize(object) {
                configuration.schemas.push(schema);
            }
        }
        let levels = &configuration.levels;
        configuration
            .schemas
            .retain(|schema| levels.contains_key(&schema.spec.priority_level_configuration.name));
        configuration.schemas.sort_by(|left, right| {
            let key = |schema: &FlowSchema| {
                (schema.spec.matching_precedence, schema.metadata.name.clone())
            };
            key(left).cmp(&key(right))
        });
        configuration
    }

    /// Names of the FlowSchemas that reference a priority level.
    pub fn schemas_of<'a>(&'a self, level: &'a str) -> impl Iterator<Item = &'a str> {
        let references =
            move |schema: &&FlowSchema| schema.spec.priority_level_configuration.name == level;
        self.schemas.iter().filter(references).map(|schema| schema.metadata.name.as_str())
    }

    /// Classifies a request by the first matching FlowSchema.
    #[must_use]
    pub fn classify(&self, user: &UserInfo, info: &RequestInfo) -> Classification {
        let covers =
            |schema: &&FlowSchema| schema.spec.rules.iter().any(|rules| rules.matches(user, info));
        let Some(schema) = self.schemas.iter().find(covers) else {
            return Classification {
                schema: "catch-all".into(),
                level: "catch-all".into(),
                flow: user.name.clone(),
                ..Classification::default()
            };
        };
        let level = schema.spec.priority_level_configuration.name.clone();
        let flow =
            match schema.spec.distinguisher_method.as_ref().map(|method| method.r#type.as_str()) {
                Some("ByUser") => user.name.clone(),
                Some("ByNamespace") => info.namespace.clone(),
                _ => String::new(),
            };
        let level_uid = self.levels.get(&level).map(|level| level.uid.clone()).unwrap_or_default();
        Classification {
            schema: schema.metadata.name.clone(),
            schema_uid: schema.metadata.uid.clone(),
            level,
            level_uid,
            flow,
        }
    }
}

fn parse_level(object: &Value) -> LevelSpec {
    let spec = &object["spec"];
    let exempt = spec["type"] == "Exempt";
    let settings = if exempt { &spec["exempt"] } else { &spec["limited"] };
    let as_u32 = |value: &Value| value.as_u64().and_then(|as_u32| u32::try_from(as_u32).ok());
    let queuing = &settings["limitResponse"]["queuing"];
    let queuing_field = |field: &str, default: usize| {
        queuing[field]
            .as_u64()
            .and_then(|queuing_field| usize::try_from(queuing_field).ok())
            .unwrap_or(default)
    };
    let has_queues = settings["limitResponse"]["type"] == "Queue";
    LevelSpec {
        uid: object["metadata"]["uid"].as_str().unwrap_or_default().to_owned(),
        exempt,
        shares: as_u32(&settings["nominalConcurrencyShares"]).unwrap_or(if exempt {
            0
        } else {
            30
        }),
        lendable_percent: as_u32(&settings["lendablePercent"]).unwrap_or(0),
        borrowing_limit_percent: as_u32(&settings["borrowingLimitPercent"]),
        queuing: has_queues.then(|| Queuing {
            queues: queuing_field("queues", 64).max(1),
            hand_size: queuing_field("handSize", 8).max(1),
            queue_length_limit: queuing_field("queueLengthLimit", 50).max(1),
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use http::Method;

    #[test]
    fn default_classification_matches_kubernetes() {
        let configuration = Configuration::default();
        let node = UserInfo::authenticated("system:node:n", ["system:nodes"]);
        let service_account = |namespace: &str| UserInfo::service_account(namespace, "a", "");
        for (user, method, path, schema, level, flow) in [
            (UserInfo::apiserver(), "GET", "/api/v1/pods", "exempt", "exempt", ""),
            (UserInfo::anonymous(), "GET", "/readyz", "probes", "exempt", ""),
            (
                UserInfo::anonymous(),
                "GET",
                "/version",
                "global-default",
                "global-default",
                "system:anonymous",
            ),
            (
                node.clone(),
                "PATCH",
                "/api/v1/nodes/n/status",
                "system-node-high",
                "node-high",
                "system:node:n",
            ),
            (node, "GET", "/api/v1/namespaces/a/pods/b", "system-nodes", "system", "system:node:n"),
            (
                UserInfo::authenticated("system:kube-scheduler", [""; 0]),
                "PUT",
                "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/x",
                "system-leader-election",
                "leader-election",
                "system:kube-scheduler",
            ),
            (
                UserInfo::authenticated("system:kube-scheduler", [""; 0]),
                "GET",
                "/api/v1/namespaces/a/pods/x",
                "kube-scheduler",
                "workload-high",
                "a",
            ),
            (
                service_account("kube-system"),
                "GET",
                "/api/v1/pods",
                "kube-system-service-accounts",
                "workload-high",
                "",
            ),
            (
                service_account("b"),
                "GET",
                "/api/v1/pods",
                "service-accounts",
                "workload-low",
                "system:serviceaccount:b:a",
            ),
            (
                UserInfo::authenticated("jane", [""; 0]),
                "GET",
                "/api/v1/pods",
                "global-default",
                "global-default",
                "jane",
            ),
        ] {
            let info = RequestInfo::parse(
                &Method::from_bytes(method.as_bytes()).unwrap(),
                &path.parse().unwrap(),
            );
            let class = configuration.classify(&user, &info);
            assert_eq!(
                (class.schema.as_str(), class.level.as_str(), class.flow.as_str()),
                (schema, level, flow),
                "{path}"
            );
        }
    }

    #[test]
    fn empty_configuration_includes_mandatory_objects() {
        let configuration = Configuration::from_objects(&[]);
        assert_eq!(configuration.levels.keys().collect::<Vec<_>>(), ["catch-all", "exempt"]);
        let info = RequestInfo::parse(&Method::GET, &"/api/v1/pods".parse().unwrap());
        assert_eq!(configuration.classify(&UserInfo::anonymous(), &info).schema, "catch-all");
    }

    #[test]
    fn non_resource_url_matches_subpaths() {
        let schema = |path: &str| {
            let info = RequestInfo::parse(&Method::GET, &path.parse().unwrap());
            Configuration::default().classify(&UserInfo::anonymous(), &info).schema
        };
        assert_eq!(
            ["/livez/ping", "/readyz/", "/readyzz"].map(schema),
            ["probes", "probes", "global-default"]
        );
    }
}
