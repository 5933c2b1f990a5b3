//! Restricts the audiences of the tokens that a node requests. An audience is allowed if one of the
//! pod's volumes references it, or if the node is authorized for it with the verb
//! `request-serviceaccounts-token-audience`.

use anyhow::{Context as _, bail};
use kontiki_api::{
    object::{Pointer, meta, text},
    resources::{CSI_DRIVERS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, ResourceKey},
    status::Status,
};
use serde_json::Value;

use super::super::{Context, Request, lookup};
use crate::authorization::{Attributes, Decision};

/// In-tree volume types and the CSI drivers they are migrated to.
const MIGRATED_DRIVERS: [(&str, &str); 7] = [
    ("awsElasticBlockStore", "ebs.csi.aws.com"),
    ("azureDisk", "disk.csi.azure.com"),
    ("azureFile", "file.csi.azure.com"),
    ("cinder", "cinder.csi.openstack.org"),
    ("gcePersistentDisk", "pd.csi.storage.gke.io"),
    ("portworxVolume", "pxd.portworx.com"),
    ("vsphereVolume", "csi.vsphere.vmware.com"),
];

/// Rejects a TokenRequest whose audience is neither referenced by the pod nor authorized for the
/// node.
pub async fn check(
    context: &Context,
    request: &Request<'_>,
    token: &Value,
    pod: &Value,
) -> Result<(), Status> {
    let audiences: Vec<&str> = items(token, "/spec/audiences").filter_map(Value::as_str).collect();
    let audience = match audiences.as_slice() {
        [] => "",
        [audience] => audience,
        _ => return Err(request.forbidden("node may only request 0 or 1 audiences")),
    };
    let is_referenced = references_audience(context, request.namespace, pod, audience).await;
    if is_referenced.is_err() {
        // A lookup that failed for lack of a quorum is not a denial.
        context.storage.catch_up().await?;
    }
    if is_referenced.map_err(|error| {
        request.forbidden(format!("error validating audience {audience:?}: {error:#}"))
    })? {
        return Ok(());
    }
    let attributes = Attributes {
        verb: "request-serviceaccounts-token-audience".into(),
        version: "v1".into(),
        namespace: request.namespace.to_owned(),
        resource: audience.to_owned(),
        name: request.name.to_owned(),
        ..Attributes::default()
    };
    let node = &request.user.name;
    let message = match context.access.decide(request.user, &attributes).await? {
        Decision::Allow(_) => return Ok(()),
        Decision::NoOpinion(_) | Decision::Deny(_) => {
            format!("{node} is not authorized to request tokens for this audience")
        }
        Decision::Error(failure) => {
            format!(
                "error authorizing {node} to request tokens for this audience: {}",
                failure.error
            )
        }
    };
    Err(request.forbidden(format!("audience {audience:?} not found in pod spec volume, {message}")))
}

fn items<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    object.at(pointer).and_then(Value::as_array).into_iter().flatten()
}

/// Whether a pod volume references `audience`, in a projected token or in its CSIDriver's
/// `tokenRequests`.
async fn references_audience(
    context: &Context,
    namespace: &str,
    pod: &Value,
    audience: &str,
) -> anyhow::Result<bool> {
    let has_audience = |token: &Value| text(token, "/audience") == audience;
    let mut errors: Vec<String> = Vec::new();
    for volume in items(pod, "/spec/volumes") {
        if items(volume, "/projected/sources")
            .filter_map(|source| source.get("serviceAccountToken"))
            .any(has_audience)
        {
            return Ok(true);
        }
        match find_csi_driver(context, namespace, pod, volume).await {
            Ok(Some(driver)) if items(&driver, "/spec/tokenRequests").any(has_audience) => {
                return Ok(true);
            }
            Ok(_) => {}
            Err(error) => {
                let message = format!("{error:#}");
                if !errors.contains(&message) {
                    errors.push(message);
                }
            }
        }
    }
    match errors.as_slice() {
        [] => Ok(false),
        [message] => bail!("{message}"),
        messages => bail!("[{}]", messages.join(", ")),
    }
}

/// The CSIDriver of a volume, if it has one.
async fn find_csi_driver(
    context: &Context,
    namespace: &str,
    pod: &Value,
    volume: &Value,
) -> anyhow::Result<Option<Value>> {
    let claim = match text(volume, "/persistentVolumeClaim/claimName") {
        "" if volume.get("ephemeral").is_some() => {
            format!("{}-{}", meta::name(pod), text(volume, "/name"))
        }
        claim => claim.to_owned(),
    };
    let driver = if claim.is_empty() {
        driver_name(volume).to_owned()
    } else {
        let claim = get_object(
            context,
            &PERSISTENT_VOLUME_CLAIMS,
            "persistentvolumeclaim",
            namespace,
            &claim,
        )
        .await?;
        let volume = text(&claim, "/spec/volumeName");
        driver_name(
            &get_object(context, &PERSISTENT_VOLUMES, "persistentvolume", "", volume).await?["spec"],
        )
        .to_owned()
    };
    if driver.is_empty() {
        return Ok(None);
    }
    get_object(context, &CSI_DRIVERS, "csidriver.storage.k8s.io", "", &driver).await.map(Some)
}

/// The CSI driver that a volume source specifies or is migrated to; empty if there is none.
fn driver_name(source: &Value) -> &str {
    let has_source = |kind: &str| source.get(kind).is_some_and(Value::is_object);
    match text(source, "/csi/driver") {
        "" => MIGRATED_DRIVERS
            .into_iter()
            .find(|(kind, _)| has_source(kind))
            .map_or("", |(_, driver)| driver),
        driver => driver,
    }
}

async fn get_object(
    context: &Context,
    key: &ResourceKey,
    kind: &str,
    namespace: &str,
    name: &str,
) -> anyhow::Result<Value> {
    let object = if name.is_empty() {
        Ok(None)
    } else {
        lookup::find(&context.storage, key, namespace, name).await
    };
    object?.with_context(|| format!("{kind} {name:?} not found"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use kontiki_api::{registry, resources::SERVICE_ACCOUNTS};
    use serde_json::json;

    use super::{super::super::Operation, *};
    use crate::{auth::UserInfo, testing};

    #[tokio::test]
    async fn token_audience_must_be_referenced_by_pod_or_authorized() {
        let handle = testing::server().await;
        let admin = UserInfo::authenticated("admin", ["system:masters"]);
        let create = async |path: &str, object: Value| {
            let (code, response) =
                testing::call(&handle, &admin, Method::POST, path, &object).await;
            assert_eq!(code.as_u16(), 201, "{response}");
        };
        let driver = json!({
            "metadata": {"name": "disks"},
            "spec": {"tokenRequests": [{"audience": "cloud"}]},
        });
        create("/apis/storage.k8s.io/v1/csidrivers", driver).await;
        let driver = json!({
            "metadata": {"name": "file.csi.azure.com"},
            "spec": {"tokenRequests": [{"audience": "azure"}]},
        });
        create("/apis/storage.k8s.io/v1/csidrivers", driver).await;
        let verb = "request-serviceaccounts-token-audience";
        let rule = json!({"verbs": [verb], "apiGroups": [""], "resources": ["registry", ""]});
        let rbac = "/apis/rbac.authorization.k8s.io/v1";
        create(
            &format!("{rbac}/clusterroles"),
            json!({"metadata": {"name": "pulls"}, "rules": [rule]}),
        )
        .await;
        let role = json!({
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "pulls",
        });
        let nodes = json!([{
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "Group",
            "name": "system:nodes",
        }]);
        let binding = json!({"metadata": {"name": "pulls"}, "roleRef": role, "subjects": nodes});
        create(&format!("{rbac}/clusterrolebindings"), binding).await;

        let node = UserInfo::authenticated("system:node:n", ["system:nodes"]);
        let request = Request::new(
            &node,
            registry::find_by_key(&SERVICE_ACCOUNTS).unwrap(),
            Operation::Create,
            "default",
            "builder",
        );
        let vault = json!({
            "name": "t",
            "projected": {"sources": [{"serviceAccountToken": {"path": "t", "audience": "vault"}}]},
        });
        let share = json!({"name": "s", "azureFile": {"shareName": "s", "secretName": "s"}});
        let mut pod = json!({
            "metadata": {"name": "p"},
            "spec": {"volumes": [vault, {"name": "d", "csi": {"driver": "disks"}}, share]},
        });
        for (audiences, rejection) in [
            (json!(["vault"]), None),
            (json!(["cloud"]), None),
            (json!(["azure"]), None),
            (json!(["registry"]), None),
            (json!([]), None),
            (
                json!(["bank"]),
                Some(
                    "audience \"bank\" not found in pod spec volume, system:node:n is not \
                     authorized",
                ),
            ),
            (json!(["vault", "cloud"]), Some("node may only request 0 or 1 audiences")),
        ] {
            let token = json!({"spec": {"audiences": audiences}});
            let response = check(handle.server().admission.context(), &request, &token, &pod)
                .await
                .map_err(|status| status.message);
            match rejection {
                None => assert_eq!(response, Ok(()), "{audiences}"),
                Some(message) => assert!(
                    response.as_ref().is_err_and(|reported| reported.contains(message)),
                    "{audiences}: {response:?}"
                ),
            }
        }
        pod["spec"]["volumes"][1]["csi"]["driver"] = json!("gone");
        let rejection = check(
            handle.server().admission.context(),
            &request,
            &json!({"spec": {"audiences": ["registry"]}}),
            &pod,
        )
        .await
        .unwrap_err();
        let message =
            "error validating audience \"registry\": csidriver.storage.k8s.io \"gone\" not found";
        assert!(rejection.message.ends_with(message), "{rejection}");
    }
}
