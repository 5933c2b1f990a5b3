//! Translates kubeadm's ClusterConfiguration and KubeProxyConfiguration.

use std::net::IpAddr;

use kontiki_api::names;
use serde_json::Value;

use super::{
    KindCluster, NodeState, extra_args, features, networking,
    patches::{CLUSTER, KUBE_PROXY},
    report::Report,
    yaml,
};
use crate::spec::Role;

const NO_IMAGES_REASON: &str = "the control plane is part of this binary";

pub fn translate(
    document: &Value,
    nodes: &[NodeState],
    cluster: &mut KindCluster,
    report: &mut Report,
) {
    // Translate `networking` first, because the ServiceAccount issuer flags are validated against
    // the DNS domain.
    for (name, value) in report.fields(&format!("{CLUSTER} networking"), &document["networking"]) {
        let field = format!("{CLUSTER} networking.{name}");
        let value = yaml::text(value);
        match name {
            "podSubnet" | "serviceSubnet" => {
                networking::set_subnet(&field, &value, cluster, report);
            }
            "dnsDomain" if names::dns_subdomain(&value).is_empty() => {
                cluster.settings.dns_domain = value;
            }
            "dnsDomain" => {
                report.reject(&format!("{field} {value:?}"), "use a lower-case DNS domain");
            }
            _ => report.reject_unknown(&field),
        }
    }
    for (name, value) in report.fields(CLUSTER, document) {
        let field = format!("{CLUSTER} {name}");
        match name {
            "networking" => {}
            "apiServer" | "controllerManager" | "scheduler" => {
                translate_component(name, value, nodes, cluster, report);
            }
            "etcd" if yaml::is_empty(&value["external"]) => {
                report.ignore(&field, "the store is built into the servers");
            }
            "etcd" => {
                report.reject(
                    &field,
                    "local clusters use the built-in store; `kontiki apiserver` runs on an \
                     external etcd",
                );
            }
            "dns" | "proxy" if yaml::boolean(&value["disabled"]) == Some(true) => {
                report.reject(
                    &field,
                    "the cluster DNS and the Service proxy are built in and cannot be disabled; \
                     remove it",
                );
            }
            "dns" | "proxy" | "imageRepository" | "kubernetesVersion" => {
                report.ignore(&field, NO_IMAGES_REASON);
            }
            "controlPlaneEndpoint" => {
                let endpoint = yaml::text(value);
                let host = endpoint.rsplit_once(':').map_or(endpoint.as_str(), |(host, _)| host);
                add_san(&field, host.trim_matches(['[', ']']), cluster, report);
                report.note(format!("{field} only adds its host to the API servers' certificates"));
            }
            "clusterName"
            | "certificatesDir"
            | "featureGates"
            | "encryptionAlgorithm"
            | "certificateValidityPeriod"
            | "caCertificateValidityPeriod" => {
                report.ignore(&field, "the cluster is not set up by kubeadm");
            }
            "apiServerExtraArgs"
            | "controllerManagerExtraArgs"
            | "schedulerExtraArgs"
            | "apiServerCertSANs" => {
                report.ignore(&field, "current versions of kubeadm ignore this field too");
            }
            _ => report.reject_unknown(&field),
        }
    }
}

/// Translates the `apiServer`, `controllerManager` or `scheduler` section.
fn translate_component(
    component: &str,
    fields: &Value,
    nodes: &[NodeState],
    cluster: &mut KindCluster,
    report: &mut Report,
) {
    let prefix = format!("{CLUSTER} {component}");
    for (name, value) in report.fields(&prefix, fields) {
        let field = format!("{prefix}.{name}");
        match name {
            "extraArgs" => {
                let volumes =
                    report.items(&format!("{prefix}.extraVolumes"), &fields["extraVolumes"]);
                let servers = nodes.iter().filter(|node| node.role == Role::Server).collect();
                let files = extra_args::PathMapper { volumes, servers };
                for (flag, value) in report.fields(&field, value) {
                    let flag = extra_args::Flag {
                        field: format!("{field}.{flag}"),
                        name: flag,
                        value: yaml::text(value),
                    };
                    extra_args::translate(component, flag, &files, &mut cluster.settings, report);
                }
            }
            "certSANs" if component == "apiServer" => {
                for san in report.items(&field, value) {
                    add_san(&field, &yaml::text(san), cluster, report);
                }
            }
            // A server can access every file on its node, so `extraVolumes` is only used to resolve
            // the paths in flags.
            "extraVolumes" => {}
            "timeoutForControlPlane" => {
                report.ignore(&field, "the cluster is not set up by kubeadm");
            }
            "extraEnvs" => {
                report.reject(&field, "remove it; servers inherit the environment of `kontiki up`");
            }
            _ => report.reject_unknown(&field),
        }
    }
}

fn add_san(field: &str, san: &str, cluster: &mut KindCluster, report: &mut Report) {
    let san = san.to_lowercase();
    if san.parse::<IpAddr>().is_ok()
        || names::dns_subdomain(san.strip_prefix("*.").unwrap_or(&san)).is_empty()
    {
        cluster.settings.cert_sans.insert(san);
    } else {
        report.reject(&format!("{field} {san:?}"), "use an IP address or a DNS name");
    }
}

pub fn translate_kube_proxy(document: &Value, report: &mut Report) {
    for (name, value) in report.fields(KUBE_PROXY, document) {
        let field = format!("{KUBE_PROXY} {name}");
        match name {
            "mode" => networking::check_proxy_mode(&field, &yaml::text(value), report),
            "featureGates" => features::check_gates(&field, value, report),
            "iptables" | "nftables" if yaml::boolean(&value["masqueradeAll"]) == Some(true) => {
                report.reject(
                    &format!("{field}.masqueradeAll"),
                    "traffic from pods to Services keeps its source; remove it",
                );
            }
            "iptables" | "nftables" | "ipvs" | "conntrack" | "clientConnection"
            | "configSyncPeriod" | "logging" | "oomScoreAdj" | "bindAddress"
            | "healthzBindAddress" | "metricsBindAddress" | "enableProfiling" | "clusterCIDR" => {
                report.ignore(&field, "the built-in Service proxy has no such setting");
            }
            "nodePortAddresses" => {
                report.reject(&field, "node ports are open on the node's addresses; remove it");
            }
            _ => report.reject_unknown(&field),
        }
    }
}
