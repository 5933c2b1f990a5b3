//! The default roles and bindings: the Kubernetes v1.36 defaults, read from a table, plus a few
//! that are specific to Kontiki.
//! <https://kubernetes.io/docs/reference/access-authn-authz/rbac/#default-roles-and-role-bindings>

use kontiki_api::{
    object::Pointer,
    resources::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES, ResourceKey},
};
use serde_json::{Map, Value, json};

const UPSTREAM_ROLES: &str = include_str!("roles-1.36.txt");
/// Kontiki-specific roles: standalone controllers share a user; each node runs its own proxy, DNS
/// server and network policy enforcement; and the metrics API is built in and readable with the
/// `view` role.
const KONTIKI_ROLES: &str = "\
role kontiki:controller-manager
  * | * | create delete deletecollection get list patch update watch
  rbac.authorization.k8s.io | clusterroles | escalate
  certificates.k8s.io | signers | approve sign | kubernetes.io/*
  path | /kontiki/v1/routes | put
role kontiki:network-policies
  networking.k8s.io | networkpolicies | list watch
  core | namespaces pods/policy-peers | list watch
role kontiki:revocation-reader
  path | /kontiki/v1/revocations | get
role kontiki:metrics-reader part-of:admin part-of:edit part-of:view
  metrics.k8s.io | nodes pods | get list watch
role kube-system/kontiki:cluster-dns
  core | configmaps | get list watch | kube-dns
role kube-system/kontiki:pod-network
  core | configmaps | get list watch | kontiki-pod-network
role kube-system/kontiki:load-balancer
  core | configmaps | get list watch | kontiki-load-balancer
bind kontiki:controller-manager kontiki:controller-manager user=system:kube-controller-manager
bind kontiki:revocation-reader kontiki:revocation-reader group=system:nodes
bind kontiki:node-proxier system:node-proxier group=system:nodes
bind kontiki:network-policies kontiki:network-policies group=system:nodes
bind kube-system/kontiki:cluster-dns Role:kontiki:cluster-dns group=system:nodes
bind kube-system/kontiki:pod-network Role:kontiki:pod-network group=system:nodes
bind kube-system/kontiki:load-balancer Role:kontiki:load-balancer group=system:nodes
";
/// The roles that exist only with gang scheduling.
const GANG_SCHEDULING_ROLES: &str = "\
role kontiki:gang-viewer part-of:admin part-of:edit part-of:view
  scheduling.k8s.io | podgroups podgroups/status workloads | get list watch
role kontiki:gang-editor part-of:admin part-of:edit
  scheduling.k8s.io | podgroups workloads | create delete deletecollection patch update
role kontiki:gang-scheduler
  scheduling.k8s.io | podgroups | get list watch
  scheduling.k8s.io | podgroups/status | patch
bind kontiki:gang-scheduler kontiki:gang-scheduler user=system:kube-scheduler
";
const GROUP: &str = "rbac.authorization.k8s.io";
const AGGREGATE_LABEL_PREFIX: &str = "rbac.authorization.k8s.io/aggregate-to-";

/// Every role and binding, roles first.
pub fn defaults() -> Vec<(ResourceKey, Value)> {
    parse(
        UPSTREAM_ROLES
            .lines()
            .chain(KONTIKI_ROLES.lines())
            .chain(GANG_SCHEDULING_ROLES.lines().filter(|_| kontiki_api::gates::gang_scheduling())),
    )
}

/// The roles and bindings that the in-process controllers need in addition to [`defaults`].
pub fn for_controllers() -> Vec<(ResourceKey, Value)> {
    parse(crate::auth::controllers::role_table().iter().map(String::as_str))
}

/// The roles and bindings of a table, roles first.
pub fn parse<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<(ResourceKey, Value)> {
    let mut objects: Vec<(ResourceKey, Value)> = Vec::new();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(role) = line.strip_prefix("role ") {
            objects.push(parse_role(role));
        } else if let Some(binding) = line.strip_prefix("bind ") {
            objects.push(parse_binding(binding));
        } else if let Some((_, role)) = objects.last_mut() {
            let mut rules = role["rules"].as_array().cloned().unwrap_or_default();
            rules.push(parse_rule(line));
            role["rules"] = Value::Array(rules);
        }
    }
    objects.sort_by_key(|(key, _)| matches!(*key, CLUSTER_ROLE_BINDINGS | ROLE_BINDINGS));
    objects
}

fn metadata(path: &str) -> Map<String, Value> {
    let (namespace, name) = path.split_once('/').unwrap_or(("", path));
    let mut metadata = Map::new();
    metadata.insert("name".into(), json!(name));
    if !namespace.is_empty() {
        metadata.insert("namespace".into(), json!(namespace));
    }
    metadata.insert("labels".into(), json!({ "kubernetes.io/bootstrapping": "rbac-defaults" }));
    metadata.insert(
        "annotations".into(),
        json!({ "rbac.authorization.kubernetes.io/autoupdate": "true" }),
    );
    metadata
}

fn object(kind: &str, metadata: Map<String, Value>) -> Value {
    json!({ "apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": metadata })
}

fn parse_role(line: &str) -> (ResourceKey, Value) {
    let mut tokens = line.split_whitespace();
    let mut metadata = metadata(tokens.next().unwrap_or_default());
    let mut selectors = Vec::new();
    for token in tokens {
        if let Some(role) = token.strip_prefix("part-of:") {
            metadata["labels"][format!("{AGGREGATE_LABEL_PREFIX}{role}")] = json!("true");
        } else if let Some(role) = token.strip_prefix("sum-of:") {
            selectors.push(
                json!({ "matchLabels": { (format!("{AGGREGATE_LABEL_PREFIX}{role}")): "true" } }),
            );
        }
    }
    let key = if metadata.contains_key("namespace") { ROLES } else { CLUSTER_ROLES };
    let mut role = object(key.kind, metadata);
    if selectors.is_empty() {
        role["rules"] = json!([]);
    } else {
        role["aggregationRule"] = json!({ "clusterRoleSelectors": selectors });
    }
    (key, role)
}

fn parse_rule(line: &str) -> Value {
    let parts: Vec<Vec<&str>> =
        line.split('|').map(|part| part.split_whitespace().collect()).collect();
    let part = |index: usize| parts.get(index).cloned().unwrap_or_default();
    if part(0) == ["path"] {
        return json!({ "verbs": part(2), "nonResourceURLs": part(1) });
    }
    let groups: Vec<&str> =
        part(0).into_iter().map(|group| if group == "core" { "" } else { group }).collect();
    let mut rule = json!({ "verbs": part(2), "apiGroups": groups, "resources": part(1) });
    if parts.len() > 3 {
        rule["resourceNames"] = json!(part(3));
    }
    rule
}

fn parse_binding(line: &str) -> (ResourceKey, Value) {
    let mut tokens = line.split_whitespace();
    let metadata = metadata(tokens.next().unwrap_or_default());
    let role = tokens.next().unwrap_or_default();
    let (kind, role) =
        role.strip_prefix("Role:").map_or(("ClusterRole", role), |role| ("Role", role));
    let subjects: Vec<Value> = tokens.filter_map(parse_subject).collect();
    let key =
        if metadata.contains_key("namespace") { ROLE_BINDINGS } else { CLUSTER_ROLE_BINDINGS };
    let mut binding = object(key.kind, metadata);
    binding["roleRef"] = json!({ "apiGroup": GROUP, "kind": kind, "name": role });
    if !subjects.is_empty() {
        binding["subjects"] = Value::Array(subjects);
    }
    (key, binding)
}

fn parse_subject(token: &str) -> Option<Value> {
    let (kind, name) = token.split_once('=')?;
    Some(match kind {
        "user" => json!({ "kind": "User", "apiGroup": GROUP, "name": name }),
        "group" => json!({ "kind": "Group", "apiGroup": GROUP, "name": name }),
        _ => {
            let (namespace, name) = name.split_once('/')?;
            json!({ "kind": "ServiceAccount", "name": name, "namespace": namespace })
        }
    })
}

/// The ClusterRoleBinding for API discovery.
pub const DISCOVERY_BINDING: &str = "system:discovery";
/// The narrower binding for the version and health endpoints, which Kubernetes split off from
/// [`DISCOVERY_BINDING`].
pub const PUBLIC_INFO_BINDING: &str = "system:public-info-viewer";

/// Prepares the binding `missing`, which was split off from the binding `original`, for creation.
/// If autoupdate is disabled on `original`, copies its subjects, labels and annotations, so that
/// users whom an administrator excluded do not regain access. Otherwise returns `None`.
pub fn inherit_subjects(missing: &Value, original: &Value) -> Option<Value> {
    is_autoupdate_disabled(original).then(|| {
        let mut binding = missing.clone();
        binding["subjects"] = original["subjects"].clone();
        for field in ["labels", "annotations"] {
            binding["metadata"][field] = original["metadata"][field].clone();
        }
        binding
    })
}

/// Whether autoupdate is disabled on a role or binding.
pub(super) fn is_autoupdate_disabled(current: &Value) -> bool {
    current
        .at("/metadata/annotations/rbac.authorization.kubernetes.io~1autoupdate")
        .is_some_and(|update| update == "false")
}

/// Adds missing rules, labels and subjects to an existing role or binding, keeping an
/// administrator's additions. Returns `None` if nothing changes or autoupdate is disabled.
pub fn reconcile(current: &Value, desired: &Value) -> Option<Value> {
    if is_autoupdate_disabled(current) {
        return None;
    }
    let mut object = current.clone();
    for field in ["labels", "annotations"] {
        let mut entries = current["metadata"][field].as_object().cloned().unwrap_or_default();
        for (name, value) in desired["metadata"][field].as_object().into_iter().flatten() {
            entries.entry(name.clone()).or_insert_with(|| value.clone());
        }
        object["metadata"][field] = Value::Object(entries);
    }
    for field in ["rules", "subjects"] {
        let Some(desired) = desired[field].as_array() else { continue };
        let mut list = current[field].as_array().cloned().unwrap_or_default();
        let missing: Vec<Value> =
            desired.iter().filter(|item| !list.contains(item)).cloned().collect();
        if !missing.is_empty() {
            list.extend(missing);
            object[field] = Value::Array(list);
        }
    }
    if desired.get("aggregationRule").is_some()
        && current.get("aggregationRule") != desired.get("aggregationRule")
    {
        object["aggregationRule"] = desired["aggregationRule"].clone();
    }
    (object != *current).then_some(object)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn find(key: &ResourceKey, name: &str) -> Value {
        defaults()
            .into_iter()
            .find(|(object_key, object)| object_key == key && object["metadata"]["name"] == name)
            .unwrap()
            .1
    }

    #[test]
    fn default_roles_match_kubernetes() {
        assert_eq!(defaults().iter().filter(|(key, _)| *key == CLUSTER_ROLES).count(), 69 + 4);
        let view = find(&CLUSTER_ROLES, "view");
        assert_eq!(
            view["metadata"]["labels"]["rbac.authorization.k8s.io/aggregate-to-edit"],
            "true"
        );
        let selector =
            json!([{"matchLabels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}}]);
        assert_eq!(view["aggregationRule"]["clusterRoleSelectors"], selector);
        let user = find(&CLUSTER_ROLES, "system:basic-user");
        let reviews = json!({
            "verbs": ["create"],
            "apiGroups": ["authentication.k8s.io"],
            "resources": ["selfsubjectreviews"],
        });
        assert!(user["rules"].as_array().unwrap().contains(&reviews));
        assert!(find(&CLUSTER_ROLE_BINDINGS, "system:node").get("subjects").is_none());
        let locking = find(&ROLE_BINDINGS, "system::leader-locking-kube-scheduler");
        assert_eq!(locking["metadata"]["namespace"], "kube-system");
        assert_eq!(locking["roleRef"]["kind"], "Role");
    }

    #[test]
    fn public_info_binding_inherits_restricted_discovery_subjects() {
        let discovery = find(&CLUSTER_ROLE_BINDINGS, DISCOVERY_BINDING);
        let public_info = find(&CLUSTER_ROLE_BINDINGS, PUBLIC_INFO_BINDING);
        assert_eq!(inherit_subjects(&public_info, &discovery), None);
        let mut restricted = discovery;
        restricted["metadata"]["annotations"] =
            json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
        let created = inherit_subjects(&public_info, &restricted).unwrap();
        assert_eq!(
            (&created["subjects"], &created["roleRef"]),
            (&restricted["subjects"], &public_info["roleRef"])
        );
        assert_ne!(created["subjects"], public_info["subjects"]);
        assert_eq!(reconcile(&created, &public_info), None);
    }

    #[test]
    fn reconcile_restores_removed_rules_and_keeps_additions() {
        let desired = find(&CLUSTER_ROLES, "system:basic-user");
        assert_eq!(reconcile(&desired, &desired), None);
        let mut current = desired.clone();
        let custom_rule = json!({"verbs": ["get"], "apiGroups": ["x"], "resources": ["y"]});
        let default_rule = current["rules"][0].clone();
        current["rules"] = json!([custom_rule, default_rule]);
        current["metadata"]["labels"] = json!({"mine": "yes"});
        let object = reconcile(&current, &desired).unwrap();
        assert_eq!(
            object["rules"].as_array().unwrap().len(),
            desired["rules"].as_array().unwrap().len() + 1
        );
        assert_eq!(object["metadata"]["labels"]["mine"], "yes");
        current["metadata"]["annotations"] =
            json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
        assert_eq!(reconcile(&current, &desired), None);
    }
}
