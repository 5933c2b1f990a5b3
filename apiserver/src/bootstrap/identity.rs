//! API server identity: one Lease per server, so that clients can list the servers with
//! `kubectl -n kube-system get leases -l apiserver.kubernetes.io/identity=kube-apiserver`.
//!
//! In: the hostname. Out: this server's Lease, renewed while it runs. Expired Leases are deleted.

use std::time::Duration;

use bytes::Bytes;
use http::Method;
use jiff::Timestamp;
use kontiki_api::{object::meta, resources::LEASES};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use super::{RETRY_DELAY, send};
use crate::service::Handle;

const NAMESPACE: &str = "kube-system";
const LABEL: &str = "apiserver.kubernetes.io/identity";
const COMPONENT: &str = "kube-apiserver";
/// The Lease's `leaseDurationSeconds`.
const LEASE_SECONDS: i64 = 3600;
/// Renewal interval. It is long because nothing depends on prompt renewal, and each one is a write.
const RENEW_INTERVAL: Duration = Duration::from_secs(300);

/// Renews this server's Lease and deletes expired ones, until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    let Ok(host) = std::fs::read_to_string("/proc/sys/kernel/hostname") else { return };
    let host = host.trim();
    let holder = uuid::Uuid::new_v4().to_string();
    loop {
        let result = reconcile(&handle, host, &holder, Timestamp::now()).await;
        if let Err(error) = &result {
            tracing::debug!(
                message = format!("{error:#}"),
                "cannot sync the API server identity Leases"
            );
        }
        let delay = if result.is_ok() { RENEW_INTERVAL } else { RETRY_DELAY };
        if cancel
            .run_until_cancelled(tokio::time::sleep(delay.mul_f64(rand::random_range(0.9..1.1))))
            .await
            .is_none()
        {
            return;
        }
    }
}

async fn reconcile(
    handle: &Handle,
    host: &str,
    holder: &str,
    now: Timestamp,
) -> anyhow::Result<()> {
    let name = lease_name(host);
    let path = LEASES.path(NAMESPACE, &name);
    let current = send(handle, Method::GET, &path, Bytes::new()).await?.body;
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {
            "name": name,
            "namespace": NAMESPACE,
            "labels": { LABEL: COMPONENT, "kubernetes.io/hostname": host },
            // Null if the Lease does not exist, in which case the PUT creates it.
            "resourceVersion": current["metadata"]["resourceVersion"],
        },
        "spec": {
            "holderIdentity": format!("{name}_{holder}"),
            "leaseDurationSeconds": LEASE_SECONDS,
            "renewTime": format!("{now:.6}"),
        },
    });
    send(handle, Method::PUT, &path, Bytes::from(lease.to_string())).await?.ok_or_conflict()?;
    let list_path = format!("{}?labelSelector={LABEL}%3D{COMPONENT}", LEASES.path(NAMESPACE, ""));
    let list = send(handle, Method::GET, &list_path, Bytes::new()).await?.body;
    for lease in
        list["items"].as_array().into_iter().flatten().filter(|lease| is_expired(lease, now))
    {
        let delete_options =
            json!({ "preconditions": { "resourceVersion": lease["metadata"]["resourceVersion"] } });
        send(
            handle,
            Method::DELETE,
            &LEASES.path(NAMESPACE, meta::name(lease)),
            Bytes::from(delete_options.to_string()),
        )
        .await?;
    }
    Ok(())
}

fn is_expired(lease: &Value, now: Timestamp) -> bool {
    let renewed =
        lease["spec"]["renewTime"].as_str().and_then(|time| time.parse::<Timestamp>().ok());
    let duration_seconds = lease["spec"]["leaseDurationSeconds"].as_i64();
    renewed.zip(duration_seconds).is_none_or(|(renewed, duration_seconds)| {
        now.as_second() > renewed.as_second().saturating_add(duration_seconds)
    })
}

/// The identity that kube-apiserver derives from this hostname.
fn lease_name(host: &str) -> String {
    let mut hash = Sha256::new();
    for component in [host, COMPONENT] {
        hash.update(u16::try_from(component.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(component);
    }
    format!("apiserver-{}", base32(hash.finalize().iter().take(16)))
}

/// Encodes as lowercase base32 without padding.
fn base32<'b>(bytes: impl Iterator<Item = &'b u8>) -> String {
    let bits: Vec<u8> =
        bytes.flat_map(|byte| (0..8).rev().map(move |shift| (byte >> shift) & 1)).collect();
    let encode_digit = |bits: &[u8]| {
        let digit =
            (0..5).fold(0, |digit, shift| (digit << 1) | bits.get(shift).copied().unwrap_or(0));
        char::from(if digit < 26 { b'a' + digit } else { b'2' + (digit - 26) })
    };
    bits.chunks(5).map(encode_digit).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing;

    #[test]
    fn lease_name_matches_kube_apiserver() {
        assert_eq!(lease_name("vm"), "apiserver-wlv32tlttr4jl3gtroqexyxapa");
    }

    #[tokio::test]
    async fn expired_identity_leases_are_deleted() {
        let handle = testing::server().await;
        let hosts = async || {
            let list = send(&handle, Method::GET, &LEASES.path(NAMESPACE, ""), Bytes::new())
                .await
                .unwrap()
                .body;
            let host = |lease: &Value| {
                meta::label(lease, "kubernetes.io/hostname").unwrap_or_default().to_owned()
            };
            list["items"].as_array().unwrap().iter().map(host).collect::<Vec<_>>()
        };
        let at = |time: &str| time.parse::<Timestamp>().unwrap();
        reconcile(&handle, "a", "1", at("2026-01-01T00:00:00Z")).await.unwrap();
        reconcile(&handle, "a", "2", at("2026-01-01T00:30:00Z")).await.unwrap();
        reconcile(&handle, "b", "3", at("2026-01-01T01:30:00Z")).await.unwrap();
        let mut both = hosts().await;
        both.sort();
        assert_eq!(both, ["a", "b"]);
        reconcile(&handle, "b", "3", at("2026-01-01T01:30:01Z")).await.unwrap();
        assert_eq!(hosts().await, ["b"]);
    }
}
