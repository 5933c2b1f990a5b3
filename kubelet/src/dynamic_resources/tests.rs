//! Tests of the kubelet's requests to DRA drivers, and of how their responses apply to a container.

#![allow(clippy::unwrap_used)]
use std::sync::atomic::{AtomicUsize, Ordering};

use kontiki_proto::dra::v1::{
    self, NodePrepareResourceResponse, NodePrepareResourcesRequest, NodePrepareResourcesResponse,
    NodeUnprepareResourcesRequest, NodeUnprepareResourcesResponse,
    dra_plugin_server::{DraPlugin, DraPluginServer},
};
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use super::*;
use crate::testing;

fn pod(spec: &Value, status: &Value) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "n", "uid": "1"},
        "spec": spec,
        "status": status,
    }))
    .unwrap()
}

#[test]
fn template_claim_names_are_resolved_from_pod_status() {
    let claims = json!([
        {"name": "own", "resourceClaimTemplateName": "t"},
        {"name": "shared", "resourceClaimName": "s"},
        {"name": "none", "resourceClaimTemplateName": "t"},
    ]);
    let spec = json!({"containers": [], "resourceClaims": claims});
    assert!(
        claim_names(&pod(&spec, &json!({}))).unwrap_err().to_string().contains("not created yet")
    );
    let generated = json!({
        "resourceClaimStatuses": [
            {"name": "own", "resourceClaimName": "p-own-x"},
            {"name": "none"},
        ],
    });
    let names = claim_names(&pod(&spec, &generated)).unwrap();
    assert_eq!(
        names,
        [("own", "p-own-x"), ("shared", "s")]
            .map(|(reference, other)| (reference.into(), other.into()))
            .into()
    );
}

#[test]
fn container_uses_its_named_claims_and_extended_resource_claim() {
    let container =
        |name: &str, claims: Value| json!({"name": name, "resources": {"claims": claims}});
    let containers = json!([
        container("a", json!([{"name": "own", "request": "r"}, {"name": "own"}])),
        container("b", json!([]))
    ]);
    let spec = json!({
        "containers": containers,
        "resourceClaims": [{"name": "own", "resourceClaimName": "s"}],
    });
    let mapping = |container: &str, request: &str| {
        json!({
            "containerName": container,
            "resourceName": "x.com/a",
            "requestName": request,
        })
    };
    let mappings = [mapping("a", "0"), mapping("b", "0"), mapping("b", "1")];
    let extended = json!({"resourceClaimName": "e", "requestMappings": mappings});
    let pod = pod(&spec, &json!({"extendedResourceClaimStatus": extended}));
    let uses = |number: usize| {
        let claim_requests = claim_requests(&pod, &model::containers(&pod)[number]).unwrap();
        claim_requests
            .into_iter()
            .map(|(claim, request)| format!("{claim}/{}", request.unwrap_or_default()))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        (uses(0), uses(1)),
        (vec!["s/r".into(), "s/".into(), "e/0".into()], vec!["e/0".into(), "e/1".into()])
    );
}

#[test]
fn claim_must_be_allocated_and_reserved_for_the_pod() {
    let pod = pod(&json!({"containers": []}), &json!({}));
    let claim = |status: Value| -> ResourceClaim {
        serde_json::from_value(json!({"metadata": {"name": "c"}, "status": status})).unwrap()
    };
    let results =
        json!({"devices": {"results": [{"driver": "a"}, {"driver": "b"}, {"driver": "a"}]}});
    assert_eq!(
        claim(json!({})).drivers_for(&pod).unwrap_err().to_string(),
        "ResourceClaim c is not allocated"
    );
    let other = claim(json!({"allocation": results, "reservedFor": [{"uid": "2"}]}));
    assert!(
        other
            .drivers_for(&pod)
            .unwrap_err()
            .to_string()
            .contains("is not allowed to use ResourceClaim c")
    );
    let own = claim(json!({"allocation": results, "reservedFor": [{"uid": "2"}, {"uid": "1"}]}));
    assert_eq!(own.drivers_for(&pod).unwrap(), ["a", "b"].map(str::to_owned).into());
}

/// A mock driver that prepares every claim with a device whose CDI ID contains the call count.
struct CountingDriver(AtomicUsize);

#[async_trait]
impl DraPlugin for CountingDriver {
    async fn node_prepare_resources(
        &self,
        request: Request<NodePrepareResourcesRequest>,
    ) -> Result<Response<NodePrepareResourcesResponse>, Status> {
        let call = self.0.fetch_add(1, Ordering::Relaxed);
        let cdi_device_ids = vec![format!("a/b={call}")];
        let device =
            v1::Device { cdi_device_ids, device_name: "gpu".to_owned(), ..v1::Device::default() };
        let ready = NodePrepareResourceResponse {
            devices: vec![device],
            ..NodePrepareResourceResponse::default()
        };
        let claims = request
            .into_inner()
            .claims
            .into_iter()
            .map(|claim| (claim.uid, ready.clone()))
            .collect();
        Ok(Response::new(NodePrepareResourcesResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        _: Request<NodeUnprepareResourcesRequest>,
    ) -> Result<Response<NodeUnprepareResourcesResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

/// Creates `Claims` from the checkpoint in `root`, with a single driver `d` at `socket`.
fn driver_claim(client: &Client, root: &Path, socket: &Path) -> Claims {
    Claims {
        client: client.clone(),
        node: "n".to_owned(),
        directory: root.to_owned(),
        drivers: Mutex::new(
            [("d".to_owned(), vec![Driver::new(socket, &["v1.DRAPlugin".to_owned()]).unwrap()])]
                .into(),
        ),
        prepared: Mutex::new(checkpoint::read(root).unwrap()),
        health: Health::default(),
        locks: KeyLocks::default(),
        cancel: CancellationToken::new(),
    }
}

#[tokio::test]
async fn prepare_fails_while_an_old_claim_with_the_same_name_exists() {
    let root = tempfile::tempdir().unwrap();
    let results = json!({"devices": {"results": [{"driver": "d"}]}});
    let status = json!({"allocation": results, "reservedFor": [{"uid": "1"}]});
    let claim = json!({"metadata": {"name": "c", "uid": "new"}, "status": status});
    let claims = driver_claim(
        &testing::client(&[(RESOURCE_CLAIMS, "n", "c", claim)]),
        root.path(),
        &root.path().join("socket"),
    );
    claims.prepared.lock().insert("old".to_owned(), PreparedClaim::new("n", "c"));
    let pod = pod(
        &json!({"containers": [], "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}]}),
        &json!({}),
    );
    let expected = "old ResourceClaim with same name c and different UID old still exists \
                    (previous pod force-deleted?!)";
    assert_eq!(format!("{:#}", claims.prepare(&pod).await.unwrap_err()), expected);
}

#[tokio::test]
async fn claim_is_prepared_again_after_kubelet_restart() {
    let root = tempfile::tempdir().unwrap();
    let socket = root.path().join("socket");
    testing::serve(
        &socket,
        tonic::transport::Server::builder()
            .add_service(DraPluginServer::new(CountingDriver(AtomicUsize::new(0)))),
    );
    let results = json!({"devices": {"results": [{"driver": "d"}]}});
    let status = json!({"allocation": results, "reservedFor": [{"uid": "1"}]});
    let claim = json!({"metadata": {"name": "c", "uid": "u"}, "status": status});
    let client = testing::client(&[(RESOURCE_CLAIMS, "n", "c", claim)]);
    let containers = json!([{"name": "a", "resources": {"claims": [{"name": "gpu"}]}}]);
    let pod = pod(
        &json!({
            "containers": containers,
            "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}],
        }),
        &json!({}),
    );
    for start in 0..2 {
        let claims = driver_claim(&client, root.path(), &socket);
        assert_eq!(claims.has_prepared("1"), start > 0);
        let container = &model::containers(&pod)[0];
        let references = || -> Vec<String> {
            let held = claims.allocated_to(&pod, container);
            let devices = held.iter().flat_map(|claim| &claim.claim_resources);
            devices
                .map(|reference| {
                    format!(
                        "{} {} {}",
                        reference.driver_name, reference.device_name, reference.cdi_devices[0].name
                    )
                })
                .collect()
        };
        // After a restart, checkpointed devices are reported even before the claim is prepared
        // again.
        assert_eq!(
            references(),
            if start > 0 { vec!["d gpu a/b=0".to_owned()] } else { Vec::new() }
        );
        for _ in 0..2 {
            claims.prepare(&pod).await.unwrap();
            assert_eq!(claims.cdi_devices(&pod, container).unwrap(), [format!("a/b={start}")]);
        }
        assert_eq!(references(), [format!("d gpu a/b={start}")]);
        let mut status = json!({"containerStatuses": [{"name": "a"}]});
        claims.add_health_to_status(&pod, &mut status);
        let resources = json!([{"resourceID": format!("a/b={start}"), "health": "Unknown"}]);
        let claim_requests = json!([{"name": "claim:gpu", "resources": resources}]);
        assert_eq!(status["containerStatuses"][0]["allocatedResourcesStatus"], claim_requests);
    }
}
