//! `ResourceClaimStatus`: authorizes changes to a ResourceClaim's allocation and to the status of
//! its devices.
//!
//! Kubernetes has no plugin of this name. It makes the same checks when it validates a claim's
//! status, using two synthetic subresources that have no URL: `resourceclaims/binding`, and
//! `resourceclaims/driver` with the name of a driver.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use kontiki_api::{field::FieldError, resources::RESOURCE_CLAIMS, status::Status};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request};
use crate::{
    auth::{UserInfo, user::split_service_account_name},
    authorization::Attributes,
};

/// User extra key that holds the node name of a pod-bound ServiceAccount token.
const NODE_NAME_EXTRA_KEY: &str = "authentication.kubernetes.io/node-name";

pub struct ResourceClaimStatus;

#[async_trait]
impl Plugin for ResourceClaimStatus {
    fn name(&self) -> &'static str {
        "ResourceClaimStatus"
    }

    fn is_mandatory(&self) -> bool {
        true
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.operation == Operation::Update && request.is_subresource(&RESOURCE_CLAIMS, "status")
    }

    /// Mutates nothing. Runs in this phase so that authorization errors are reported before
    /// validation errors.
    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        new: &mut Value,
        old: &Value,
    ) -> Result<(), Status> {
        let new = &new["status"];
        let old = &old["status"];
        let verb = if request.is_patch { "patch" } else { "update" };
        let mut errors = Vec::new();
        let consumers =
            |status: &Value| status["reservedFor"].as_array().cloned().unwrap_or_default();
        if new["allocation"] != old["allocation"] || consumers(new) != consumers(old) {
            let binding_attributes = attributes(request, verb, "binding", "");
            if let Err(denial) = context
                .access
                .authorize(
                    request.user,
                    &Attributes { namespace: String::new(), ..binding_attributes },
                )
                .await
            {
                if denial.code == 503 {
                    return Err(denial);
                }
                let message = format!(
                    "changing status.allocation or status.reservedFor requires \
                     resource=\"resourceclaims/binding\", verb=\"{verb}\" permission: {}",
                    denial.message
                );
                errors.push(FieldError::forbidden("status.allocation", message));
            }
        }
        // Without an allocation, `status.devices` is dropped, so it needs no authorization.
        let drivers =
            if new["allocation"].is_null() { BTreeSet::new() } else { changed_drivers(new, old) };
        let verbs = verbs(request.user, &new["allocation"], verb);
        for driver in drivers {
            if let Err(denial) = authorize_driver(context, request, &verbs, driver).await {
                if denial.code == 503 {
                    return Err(denial);
                }
                let message = format!(
                    "changing status.devices requires resource=\"resourceclaims/driver\", \
                     verb=\"[{}]\" permission: {}",
                    verbs.join(" "),
                    denial.message
                );
                errors.push(FieldError::forbidden("status.devices", message));
            }
        }
        let key = &request.resource.key;
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Status::invalid(key.group, key.kind, request.name, &errors))
        }
    }
}

fn attributes(request: &Request<'_>, verb: &str, subresource: &str, name: &str) -> Attributes {
    let key = &request.resource.key;
    Attributes {
        verb: verb.to_owned(),
        group: key.group.to_owned(),
        version: key.version.to_owned(),
        resource: key.plural.to_owned(),
        subresource: subresource.to_owned(),
        namespace: request.namespace.to_owned(),
        name: name.to_owned(),
        ..Attributes::default()
    }
}

/// Authorizes the user for `driver` with any of `verbs`. If all are denied, returns the first
/// denial.
async fn authorize_driver(
    context: &Context,
    request: &Request<'_>,
    verbs: &[String],
    driver: &str,
) -> Result<(), Status> {
    let mut first_denial = None;
    for verb in verbs {
        match context
            .access
            .authorize(request.user, &attributes(request, verb, "driver", driver))
            .await
        {
            Ok(()) => return Ok(()),
            Err(unavailable) if unavailable.code == 503 => return Err(unavailable),
            Err(denial) => drop(first_denial.get_or_insert(denial)),
        }
    }
    first_denial.map_or(Ok(()), Err)
}

/// The verbs that permit a device status update. `associated-node` applies only to a ServiceAccount
/// on the allocation's node.
fn verbs(user: &UserInfo, allocation: &Value, verb: &str) -> Vec<String> {
    let user_node = user
        .extra
        .get(NODE_NAME_EXTRA_KEY)
        .filter(|_| split_service_account_name(&user.name).is_some());
    let is_on_allocated_node = user_node.is_some_and(|user_node| {
        matches!(
            user_node.as_slice(),
            [user_node] if Some(user_node.as_str()) == allocated_node(allocation),
        )
    });
    let prefixes: &[&str] = if is_on_allocated_node {
        &["associated-node", "arbitrary-node"]
    } else {
        &["arbitrary-node"]
    };
    prefixes.iter().map(|prefix| format!("{prefix}:{verb}")).collect()
}

/// The allocation's node, if it selects exactly one by name.
fn allocated_node(allocation: &Value) -> Option<&str> {
    let [term] = allocation["nodeSelector"]["nodeSelectorTerms"].as_array()?.as_slice() else {
        return None;
    };
    let [field] = term["matchFields"].as_array()?.as_slice() else { return None };
    let has_no_expressions = term["matchExpressions"].as_array().is_none_or(Vec::is_empty);
    let [name] = field["values"].as_array()?.as_slice() else { return None };
    (has_no_expressions && field["key"] == "metadata.name" && field["operator"] == "In")
        .then(|| name.as_str())
        .flatten()
}

/// Drivers whose entries in `status.devices` changed.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let reported = |status: &'a Value| -> BTreeMap<[&'a str; 4], &'a Value> {
        let text = |device: &'a Value, field: &str| device[field].as_str().unwrap_or_default();
        let devices = status["devices"].as_array().into_iter().flatten();
        devices
            .map(|device| {
                (["driver", "pool", "device", "shareID"].map(|field| text(device, field)), device)
            })
            .collect()
    };
    let new = reported(new);
    let old = reported(old);
    let keys = new.keys().chain(old.keys());
    keys.filter(|key| new.get(*key) != old.get(*key)).map(|[driver, ..]| *driver).collect()
}

#[cfg(test)]
mod tests {
    use http::{Method, StatusCode};
    use serde_json::json;

    use super::*;
    use crate::testing;

    const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";

    #[tokio::test]
    async fn driver_may_update_only_device_status_on_its_own_node() {
        let handle = testing::server().await;
        let admin = UserInfo::apiserver();
        let rule = |resource: &str, verbs: &[&str]| {
            json!({
                "apiGroups": ["resource.k8s.io"],
                "resources": [resource],
                "verbs": verbs,
            })
        };
        let mut driver_rule = rule("resourceclaims/driver", &["associated-node:update"]);
        driver_rule["resourceNames"] = json!(["gpu.example.com"]);
        let role = json!({
            "metadata": {"name": "driver"},
            "rules": [rule("resourceclaims/status", &["update"]), driver_rule],
        });
        let service_account =
            json!({"kind": "ServiceAccount", "namespace": "default", "name": "driver"});
        let reference = json!({
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "driver",
        });
        let binding = json!({
            "metadata": {"name": "driver"},
            "roleRef": reference,
            "subjects": [service_account],
        });
        let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu.example.com"}});
        let claim =
            json!({"metadata": {"name": "a"}, "spec": {"devices": {"requests": [request]}}});
        let rbac = "/apis/rbac.authorization.k8s.io/v1";
        for (path, body) in [
            (format!("{rbac}/clusterroles"), role),
            (format!("{rbac}/clusterrolebindings"), binding),
            (CLAIMS.to_owned(), claim),
        ] {
            let (code, response) = testing::call(&handle, &admin, Method::POST, &path, &body).await;
            assert_eq!(code, StatusCode::CREATED, "{response}");
        }
        let update = async |user: &UserInfo, status: Value| {
            let path = format!("{CLAIMS}/a/status");
            let mut claim =
                testing::call(&handle, &admin, Method::GET, &format!("{CLAIMS}/a"), &Value::Null)
                    .await
                    .1;
            claim["status"] = status;
            testing::call(&handle, user, Method::PUT, &path, &claim).await
        };
        let field = json!({"key": "metadata.name", "operator": "In", "values": ["n"]});
        let device = json!({"driver": "gpu.example.com", "pool": "n", "device": "0"});
        let mut result = device.clone();
        result["request"] = json!("gpu");
        let selector = json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
        let allocated =
            json!({"allocation": {"devices": {"results": [result]}, "nodeSelector": selector}});
        let mut reported = allocated.clone();
        reported["devices"] = json!([device]);
        let driver_on = |node: &str| UserInfo {
            name: "system:serviceaccount:default:driver".to_owned(),
            extra: BTreeMap::from([(NODE_NAME_EXTRA_KEY.to_owned(), vec![node.to_owned()])]),
            ..UserInfo::default()
        };
        let (code, denial) = update(&driver_on("n"), allocated.clone()).await;
        assert_eq!(
            (code, &denial["details"]["causes"][0]["field"]),
            (StatusCode::UNPROCESSABLE_ENTITY, &json!("status.allocation"))
        );
        let (code, response) = update(&admin, allocated).await;
        assert_eq!(code, StatusCode::OK, "{response}");
        let (_, denial) = update(&driver_on("other"), reported.clone()).await;
        assert!(
            denial["message"]
                .as_str()
                .is_some_and(|text| text.contains("cannot arbitrary-node:update")),
            "{denial}"
        );
        let (code, response) = update(&driver_on("n"), reported).await;
        assert_eq!(code, StatusCode::OK, "{response}");
    }
}
