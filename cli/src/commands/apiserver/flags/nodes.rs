//! kube-apiserver's flags for Services and for connections to kubelets.

use crate::flags::{
    Flag,
    Kind::{Duration, Integer, List, Text},
    Support::{Accepted, Honoured, Refused},
    flag,
};

pub(super) const FLAGS: &[Flag] = &[
    flag(
        "service-cluster-ip-range",
        Text,
        "10.0.0.0/24",
        Honoured,
        "CIDR for Service cluster IPs, or one per IP family",
    ),
    flag(
        "service-node-port-range",
        Text,
        "30000-32767",
        Honoured,
        "Port range for NodePort Services: FIRST-LAST or FIRST+OFFSET",
    ),
    flag(
        "kubernetes-service-node-port",
        Integer,
        "0",
        Refused("the kubernetes Service has no node port"),
        "Node port of the kubernetes Service",
    ),
    flag(
        "kubelet-certificate-authority",
        Text,
        "",
        Honoured,
        "Path to the CA bundle that verifies kubelets; if unset, any certificate is accepted",
    ),
    flag(
        "kubelet-client-certificate",
        Text,
        "",
        Honoured,
        "Path to the client certificate presented to kubelets; required for pod logs",
    ),
    flag(
        "kubelet-client-key",
        Text,
        "",
        Honoured,
        "Path to the private key for --kubelet-client-certificate",
    ),
    flag(
        "kubelet-preferred-address-types",
        List,
        "InternalIP,ExternalIP,InternalDNS,ExternalDNS,Hostname",
        Honoured,
        "Node address types to use for kubelet connections, in order of preference",
    ),
    flag(
        "kubelet-timeout",
        Duration,
        "5s",
        Accepted("the timeout is 5 seconds"),
        "Timeout for kubelet operations",
    ),
    flag("kubelet-port", Integer, "10250", Accepted("each Node reports its port"), "Kubelet port"),
    flag(
        "kubelet-read-only-port",
        Integer,
        "10255",
        Accepted("it is never used"),
        "Kubelet read-only port, without TLS",
    ),
    flag(
        "endpoint-reconciler-type",
        Text,
        "lease",
        Refused("the running API servers are always the endpoints"),
        "Endpoint reconciler of the kubernetes Service",
    ),
    flag(
        "apiserver-count",
        Integer,
        "1",
        Accepted("running API servers are counted automatically"),
        "Number of API servers",
    ),
];
