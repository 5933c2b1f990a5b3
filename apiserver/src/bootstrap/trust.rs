//! Keeps this server's current CAs in the ConfigMap that aggregated API servers read.
//!
//! Readiness does not wait for this ConfigMap: only aggregated API servers need it, and an
//! unavailable webhook could block the write.

use kontiki_api::{object::meta, registry};
use kontiki_host::reload::RELOAD_POLL_INTERVAL;

use super::ensure;
use crate::{aggregation, auth::certificate::ReloadingTls, service::Handle};

/// Compares the cached ConfigMap with the CA files, and reconciles it if they differ. Never
/// returns.
pub async fn publish(handle: &Handle, tls: &ReloadingTls) {
    let options = &handle.server().options;
    let storage = &handle.server().storage;
    // Servers behind a load balancer may advertise the same address.
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let server = format!("{host}{}", options.advertise);
    loop {
        let (key, desired) = options.trust.with_current_cas(&tls.current()).config_map(&server);
        let namespace = meta::namespace(&desired);
        let name = meta::name(&desired);
        let is_current = registry::find_by_key(&key)
            .and_then(|resource| storage.get_cached(resource, namespace, name).ok())
            .is_some_and(|cached| {
                aggregation::reconcile_config_map(&cached.encoded.value(), &desired).is_none()
            });
        if !is_current && let Err(error) = ensure(handle, &key, &desired).await {
            tracing::debug!(
                name,
                message = format!("{error:#}"),
                "cannot publish the CAs to aggregated API servers"
            );
        }
        tokio::time::sleep(RELOAD_POLL_INTERVAL.mul_f64(rand::random_range(1.0..2.0))).await;
    }
}
