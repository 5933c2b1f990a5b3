//! Callbacks through which the kubelet uses the service proxy. The two crates do not depend on each
//! other.

use std::{net::IpAddr, sync::Arc};

use kontiki_kubelet::{pods::model, runtime::embedded};
use kontiki_proxy::{conntrack, endpoints::Family, policies::Policies, ports::Ports};

/// Returns a hook that delays a pod's start until the rules of the NetworkPolicies that select it
/// are installed. The hook does nothing if policies are not enforced.
pub(super) fn isolate(policies: Option<Arc<Policies>>) -> kontiki_kubelet::NetworkPolicyHook {
    let Some(policies) = policies else { return Arc::new(|_, _| Box::pin(async { true })) };
    Arc::new(move |pod, addresses| {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        // A static pod must start even without an API server, so it uses the last known policies.
        let has_policies = policies.is_listed() || model::is_static(pod);
        if has_policies
            && !policies.selects_pod(namespace, &pod.metadata.labels.clone().unwrap_or_default())
        {
            return Box::pin(async { true });
        }
        let mut object = serde_json::json!({ "metadata": pod.metadata, "spec": pod.spec });
        let ips: Vec<_> =
            addresses.iter().map(|address| serde_json::json!({ "ip": address })).collect();
        object["status"] = serde_json::json!({ "podIP": addresses.first(), "podIPs": ips });
        let policies = Arc::clone(&policies);
        Box::pin(async move {
            match serde_json::from_value(object) {
                Ok(pod) => {
                    (has_policies || policies.wait_until_listed().await)
                        && policies.isolate(pod).await
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot determine a pod's NetworkPolicies");
                    false
                }
            }
        })
    })
}

/// Returns a hook that keeps a pod from starting while one of its host ports has another owner.
pub(super) fn admit_ports(ports: Arc<Ports>) -> kontiki_kubelet::HostPortHook {
    Arc::new(move |pod| {
        if !model::ports(pod).any(|port| {
            model::host_network(pod) || port.host_port.is_some_and(|number| number != 0)
        }) {
            return Box::pin(async { Ok(()) });
        }
        // A static pod is the machine administrator's, and must start even without an API server.
        if model::is_static(pod) {
            ports.watch_pods();
            return Box::pin(async { Ok(()) });
        }
        let claims = serde_json::from_value(
            serde_json::json!({ "metadata": pod.metadata, "spec": pod.spec }),
        );
        let ports = Arc::clone(&ports);
        Box::pin(async move { Ok(ports.admit(&claims?).await?) })
    })
}

/// Deletes the conntrack entries of UDP host ports, so that datagrams reach the pods that own the
/// ports now.
pub(super) fn flush_conntrack(node_ips: Vec<IpAddr>) -> embedded::FlushConntrack {
    Arc::new(move |ports| {
        let udp_ports = ports.iter().filter(|(_, port)| port.protocol == "udp");
        let ports: Vec<_> = udp_ports
            .map(|(pod, port)| (port.address, port.host_port, (*pod, port.pod_port)))
            .collect();
        let frontends = conntrack::host_port_frontends(&node_ips, &ports);
        let has_family = |family| {
            frontends.keys().any(|(_, address, _)| {
                address.is_some_and(|address| Family::from_address(&address) == family)
            })
        };
        for family in [Family::V4, Family::V6].into_iter().filter(|family| has_family(*family)) {
            if let Err(error) = conntrack::delete_stale(family, &frontends) {
                tracing::warn!(
                    %error,
                    "cannot flush conntrack; UDP host ports may still point to deleted pods",
                );
            }
        }
    })
}
