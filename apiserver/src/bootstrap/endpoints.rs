//! Reconciles the endpoints of the `kubernetes` Service with the live API servers.
//!
//! In: one key per server in the store, attached to a lease that expires when the server stops
//! renewing it. Out: one EndpointSlice and one Endpoints object with the addresses of the live
//! servers, updated by any server that sees a difference.

use std::{net::IpAddr, time::Duration};

use bytes::Bytes;
use http::Method;
use kontiki_api::resources::{ENDPOINT_SLICES, ENDPOINTS, ResourceKey};
use kontiki_proto::etcdserverpb as pb;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Response, node_grant, send};
use crate::service::Handle;

/// Prefix of the per-server keys, the same as in kube-apiserver.
pub(super) const PREFIX: &str = "/registry/masterleases/";
/// Lease TTL, after which an unresponsive server is removed from the endpoints.
const LEASE_SECONDS: i64 = 15;
/// Interval of lease renewal and reconciliation.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum write attempts per pass. Conflicts are common when servers start together.
const ATTEMPTS_MAX: usize = 5;
const NAME: &str = "kubernetes";

/// Timeout for revoking the lease on shutdown.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maintains this server's key and the endpoints until cancelled. Then revokes the lease, so that
/// another server removes this endpoint without waiting for the lease to expire.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let mut lease = 0;
    loop {
        if let Err(error) = reconcile(&handle, &mut lease).await {
            tracing::debug!(
                error = format!("{error:#}"),
                "cannot reconcile the endpoints of the kubernetes Service"
            );
        }
        if let Some(Err(error)) = cancel.run_until_cancelled(node_grant::reconcile(&handle)).await {
            tracing::debug!(
                error = format!("{error:#}"),
                "cannot reconcile the nodes' permission to list all pods"
            );
        }
        tokio::select! {
            () = tokio::time::sleep(RECONCILE_INTERVAL.mul_f64(rand::random_range(0.9..1.1))) => {}
            () = cancel.cancelled() => break,
        }
    }
    let revoke = handle.server().options.kv.lease_revoke(pb::LeaseRevokeRequest { id: lease });
    if !matches!(tokio::time::timeout(REVOKE_TIMEOUT, revoke).await, Ok(Ok(_))) {
        tracing::debug!(
            "cannot revoke the endpoint lease; this server remains an endpoint until it expires"
        );
    }
}

/// Runs one reconciliation. Updates `lease` as soon as the key is written, even if a later step
/// fails, because shutdown must revoke it.
async fn reconcile(handle: &Handle, lease: &mut i64) -> anyhow::Result<()> {
    let kv = &handle.server().options.kv;

    let advertise = handle.server().options.advertise;
    let is_lease_alive =
        *lease != 0 && kv.lease_keep_alive(*lease).await.is_ok_and(|renewal| renewal.ttl > 0);
    // Another server with the same address shares this key and may have removed it on shutdown.
    if !is_lease_alive || !live_servers(handle).await?.contains(&advertise.ip()) {
        let granted = kv.lease_grant(pb::LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 }).await?;
        let key = format!("{PREFIX}{}", advertise.ip());
        let value = master_lease_value(advertise.ip()).to_string().into();
        kv.put(pb::PutRequest { key: key.into(), value, lease: granted.id, ..Default::default() })
            .await?;
        *lease = granted.id;
    }
    for _ in 0..ATTEMPTS_MAX {
        let servers = live_servers(handle).await?;
        let port = advertise.port();
        if create_or_update(handle, &ENDPOINT_SLICES, &slice(&servers, port)).await?
            && create_or_update(handle, &ENDPOINTS, &endpoints(&servers, port)).await?
        {
            break;
        }
    }
    Ok(())
}

/// Sorted addresses of the live servers in this server's IP family. The Service and its
/// EndpointSlice are single-stack.
async fn live_servers(handle: &Handle) -> anyhow::Result<Vec<IpAddr>> {
    let options = &handle.server().options;
    let range_end = crate::storage::keys::range_end(PREFIX);
    let request =
        pb::RangeRequest { key: PREFIX.into(), range_end, keys_only: true, ..Default::default() };
    let response = options.kv.range(request).await?;
    let address = |kv: &kontiki_proto::mvccpb::KeyValue| -> Option<IpAddr> {
        std::str::from_utf8(&kv.key).ok()?.strip_prefix(PREFIX)?.parse().ok()
    };
    let is_same_family = |server: &IpAddr| server.is_ipv4() == options.advertise.is_ipv4();
    let mut servers: Vec<IpAddr> =
        response.kvs.iter().filter_map(address).filter(is_same_family).collect();
    servers.sort();
    Ok(servers)
}

/// The value of a server's key. A kube-apiserver that shares the store expects an Endpoints object.
pub(super) fn master_lease_value(address: IpAddr) -> Value {
    let metadata = json!({ "annotations": { (node_grant::CAPABILITY): "true" } });
    json!({
        "kind": "Endpoints",
        "apiVersion": "v1",
        "metadata": metadata,
        "subsets": [{ "addresses": [{ "ip": address }] }],
    })
}

fn slice(servers: &[IpAddr], port: u16) -> Value {
    let endpoint =
        |address: &IpAddr| json!({ "addresses": [address], "conditions": { "ready": true } });
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": NAME,
            "namespace": "default",
            "labels": { "kubernetes.io/service-name": NAME },
        },
        "addressType": if servers.iter().any(IpAddr::is_ipv6) { "IPv6" } else { "IPv4" },
        "endpoints": servers.iter().map(endpoint).collect::<Vec<_>>(),
        "ports": [{ "name": "https", "port": port, "protocol": "TCP" }],
    })
}

/// Builds the Endpoints object, for clients without EndpointSlice support. Its label stops the
/// mirroring controller from creating a second slice.
fn endpoints(servers: &[IpAddr], port: u16) -> Value {
    let address = |address: &IpAddr| json!({ "ip": address });
    json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {
            "name": NAME,
            "namespace": "default",
            "labels": { "endpointslice.kubernetes.io/skip-mirror": "true" },
        },
        "subsets": [{
            "addresses": servers.iter().map(address).collect::<Vec<_>>(),
            "ports": [{ "name": "https", "port": port, "protocol": "TCP" }],
        }],
    })
}

/// Creates or updates the object. Returns false on a conflict with another server, whose addresses
/// may be newer.
async fn create_or_update(
    handle: &Handle,
    key: &ResourceKey,
    desired: &Value,
) -> anyhow::Result<bool> {
    let path = key.path("default", NAME);
    let Response { status, body: current } = send(handle, Method::GET, &path, Bytes::new()).await?;
    let response = if status == 404 {
        send(handle, Method::POST, &key.path("default", ""), Bytes::from(desired.to_string()))
            .await?
    } else if ["endpoints", "ports", "subsets"].iter().all(|field| current[field] == desired[field])
    {
        return Ok(true);
    } else {
        let mut body = desired.clone();
        body["metadata"]["resourceVersion"] = current["metadata"]["resourceVersion"].clone();
        send(handle, Method::PUT, &path, Bytes::from(body.to_string())).await?
    };
    response.ok_or_conflict()?;
    Ok(response.status != 409)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing;

    #[tokio::test]
    async fn server_key_is_removed_on_shutdown() {
        let handle = testing::server().await;
        let cancel = CancellationToken::new();
        let run = tokio::spawn(run(handle.clone(), cancel.clone()));
        testing::eventually(async || {
            live_servers(&handle).await.ok().filter(|servers| !servers.is_empty())
        })
        .await;
        cancel.cancel();
        run.await.unwrap();
        assert_eq!(live_servers(&handle).await.unwrap(), Vec::<IpAddr>::new());
    }

    #[tokio::test]
    async fn deleted_server_key_is_recreated() {
        let handle = testing::server().await;
        let mut lease = 0;
        for _ in 0..2 {
            reconcile(&handle, &mut lease).await.unwrap();
            assert_eq!(
                live_servers(&handle).await.unwrap(),
                [handle.server().options.advertise.ip()]
            );
            let range_end = crate::storage::keys::range_end(PREFIX);
            let delete_all =
                pb::DeleteRangeRequest { key: PREFIX.into(), range_end, ..Default::default() };
            handle.server().options.kv.delete_range(delete_all).await.unwrap();
        }
    }

    #[test]
    fn endpoints_and_endpoint_slice_list_every_server() {
        let servers: Vec<IpAddr> = vec![[10, 0, 0, 1].into(), [10, 0, 0, 2].into()];
        let slice = slice(&servers, 6443);
        let endpoints = endpoints(&servers, 6443);
        let addresses: Vec<&Value> = slice["endpoints"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|endpoint| &endpoint["addresses"][0])
            .collect();
        assert_eq!(
            (&slice["addressType"], addresses),
            (&json!("IPv4"), vec![&json!("10.0.0.1"), &json!("10.0.0.2")])
        );
        assert_eq!(
            endpoints["subsets"][0]["addresses"],
            json!([{ "ip": "10.0.0.1" }, { "ip": "10.0.0.2" }])
        );
        assert_eq!(endpoints["subsets"][0]["ports"], slice["ports"]);
        assert_eq!(
            endpoints["metadata"]["labels"]["endpointslice.kubernetes.io/skip-mirror"],
            "true"
        );
        assert_eq!(self::slice(&["fd00::1".parse().unwrap()], 6443)["addressType"], "IPv6");
    }
}
