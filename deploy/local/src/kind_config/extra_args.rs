//! Translates the `extraArgs` of kube-apiserver, kube-controller-manager and kube-scheduler into
//! flags of `kontiki server`.
//!
//! The caller validates the values, because the flag parsers are defined in the CLI.

use std::path::{Component, Path, PathBuf};

use kontiki_kubelet::configuration::parse_duration;
use serde_json::Value;

use super::{Translated, features, report::Report, yaml};
use crate::spec::{Settings, host_path};

/// kube-apiserver flags that `kontiki server` also accepts.
const API_SERVER: &str = "\
    anonymous-auth audit-log-path audit-webhook-batch-max-size audit-webhook-batch-max-wait \
    audit-webhook-initial-backoff authentication-token-webhook-cache-ttl \
    authentication-token-webhook-version authorization-webhook-cache-authorized-ttl \
    authorization-webhook-cache-unauthorized-ttl authorization-webhook-version \
    default-not-ready-toleration-seconds default-unreachable-toleration-seconds \
    disable-admission-plugins enable-admission-plugins enable-bootstrap-token-auth \
    encryption-provider-config-automatic-reload event-ttl goaway-chance min-request-timeout \
    oidc-client-id oidc-groups-claim oidc-groups-prefix oidc-issuer-url oidc-required-claim \
    oidc-signing-algs oidc-username-claim oidc-username-prefix request-timeout \
    requestheader-allowed-names requestheader-extra-headers-prefix requestheader-group-headers \
    requestheader-uid-headers requestheader-username-headers \
    service-account-extend-token-expiration service-account-max-token-expiration \
    service-node-port-range";
/// Flags shared with kube-apiserver whose value is the path of an input file.
const API_SERVER_FILES: &str = "\
    admission-control-config-file audit-policy-file audit-webhook-config-file \
    authentication-config authentication-token-webhook-config-file authorization-config \
    authorization-webhook-config-file encryption-provider-config oidc-ca-file \
    service-account-key-file service-account-signing-key-file token-auth-file";
/// kube-controller-manager flags that `kontiki server` also accepts.
const CONTROLLER_MANAGER: &str = "\
    large-cluster-size-threshold node-cidr-mask-size node-cidr-mask-size-ipv6 node-eviction-rate \
    secondary-node-eviction-rate unhealthy-zone-threshold";
/// The `kontiki server` equivalent of `node-monitor-grace-period`.
const GRACE_PERIOD: &str = "node-monitor-grace-period-seconds";
/// Flags that only tune a process or expose its diagnostics.
const TUNING: &str = "\
    address audit-log-maxage audit-log-maxbackup audit-log-maxsize bind-address \
    contention-profiling default-watch-cache-size delete-collection-workers \
    enable-hostpath-provisioner etcd-compaction-interval kube-api-burst kube-api-qps \
    kubelet-preferred-address-types logging-format max-mutating-requests-inflight \
    max-requests-inflight node-monitor-period port profiling tls-cipher-suites v vmodule \
    watch-cache watch-cache-sizes";
/// `flag=value` pairs that match Kontiki's fixed behaviour, and are accepted without a note.
const IN_FORCE: &str = "\
    allocate-node-cidrs=true allow-privileged=true audit-log-format=json \
    authorization-mode=Node,RBAC authorization-mode=RBAC,Node enable-aggregator-routing=true \
    enable-garbage-collector=true tls-min-version=VersionTLS12";

fn contains(list: &str, flag: &str) -> bool {
    list.split(' ').any(|known| known == flag)
}

/// Whether the value of this `kontiki server` flag is the path of an input file on the node.
#[must_use]
pub fn is_file_flag(flag: &str) -> bool {
    contains(API_SERVER_FILES, flag)
}

/// Every flag of `kontiki server` that a configuration can set.
pub fn server_flags() -> impl Iterator<Item = &'static str> {
    [API_SERVER, API_SERVER_FILES, CONTROLLER_MANAGER, GRACE_PERIOD]
        .into_iter()
        .flat_map(|list| list.split(' '))
}

pub struct Flag<'a> {
    /// Location in the file, for messages.
    pub field: String,
    pub name: &'a str,
    pub value: String,
}

/// The volumes and mounts that map a kubeadm component's paths to the host.
pub struct Files<'a> {
    /// The component's `extraVolumes`.
    pub volumes: Vec<&'a Value>,
    pub servers: Vec<&'a Translated>,
}

impl Files<'_> {
    /// Maps a path in the component's container to the corresponding path on the node.
    fn on_node(&self, path: &str) -> PathBuf {
        let through = |volume: &&Value| {
            let below = Path::new(path).strip_prefix(volume["mountPath"].as_str()?).ok()?;
            Some((
                below.components().count(),
                Path::new(volume["hostPath"].as_str()?)
                    .components()
                    .chain(below.components())
                    .collect(),
            ))
        };
        self.volumes.iter().filter_map(through).min().map_or_else(|| path.into(), |(_, path)| path)
    }

    /// The first server whose mounts do not map `path` to a host path that passes `test`.
    fn missing_on(&self, path: &Path, test: fn(&Path) -> bool) -> Option<&Translated> {
        self.servers
            .iter()
            .copied()
            .find(|node| !host_path(&node.extras.mounts, path).is_some_and(|path| test(&path)))
    }
}

pub fn translate(
    component: &str,
    flag: Flag<'_>,
    files: &Files<'_>,
    settings: &mut Settings,
    report: &mut Report,
) {
    let Flag { field, name, value } = &flag;
    let translated = match (component, *name) {
        (_, "feature-gates") => return features::gates(field, &features::from_flag(value), report),
        _ if contains(IN_FORCE, &format!("{name}={value}")) => return,
        _ if is_tuning(name) => {
            return report.no_effect(field, "`kontiki server` has no such tuning");
        }
        ("apiServer", _) => api_server(&flag, files, settings, report).map(|value| (*name, value)),
        ("controllerManager", "node-cidr-mask-size-ipv4") => {
            Some(("node-cidr-mask-size", value.clone()))
        }
        ("controllerManager", "node-monitor-grace-period") => match parse_duration(value) {
            Some(period) => Some((GRACE_PERIOD, period.as_secs().to_string())),
            None => {
                return report.refuse(&format!("{field} {value}"), "use a duration such as 40s");
            }
        },
        ("controllerManager", _) if contains(CONTROLLER_MANAGER, name) => {
            Some((*name, value.clone()))
        }
        (_, "secure-port" | "authorization-always-allow-paths") => {
            return report.no_effect(
                field,
                "metrics are served on the component's default port, with authorization",
            );
        }
        ("scheduler", "config") => {
            return report.refuse(
                field,
                "the built-in scheduler has one profile; run a second scheduler as a pod",
            );
        }
        _ => return unsupported(&flag, report),
    };
    settings.server_flags.extend(translated.map(|(name, value)| (name.to_owned(), value)));
}

fn is_tuning(flag: &str) -> bool {
    contains(TUNING, flag)
        || flag.starts_with("leader-elect")
        || flag.starts_with("concurrent-")
        || flag.ends_with("sync-period")
}

fn unsupported(flag: &Flag<'_>, report: &mut Report) {
    let reason = "this flag or value is not supported; remove it (`kontiki server --help` lists \
                  what can be set)";
    report.refuse(&format!("{} {}", flag.field, flag.value), reason);
}

/// Translates a kube-apiserver flag. Returns the value for the `kontiki server` flag of the same
/// name, or `None` if the flag is not forwarded.
fn api_server(
    flag: &Flag<'_>,
    files: &Files<'_>,
    settings: &Settings,
    report: &mut Report,
) -> Option<String> {
    let Flag { field, name, value } = flag;
    match *name {
        "runtime-config" => features::runtime_config(field, &features::from_flag(value), report),
        "service-account-issuer" | "api-audiences" | "service-account-api-audiences" => {
            issuer(flag, settings, report)
        }
        // Ignore kubeadm's default ServiceAccount key pair. The cluster uses its own key pair
        // instead.
        "service-account-signing-key-file" | "service-account-key-file"
            if value.starts_with("/etc/kubernetes/pki/sa.") => {}
        // The webhook is enabled by its configuration file, and is consulted last.
        "authorization-mode" if value == "Node,RBAC,Webhook" => {}
        "service-cluster-ip-range" => report.refuse(field, "use networking.serviceSubnet"),
        "audit-log-path" => return Some(audit_log_path(flag, files, report).display().to_string()),
        _ if is_file_flag(name) => {
            let path = files.on_node(value);
            let Some(node) = files.missing_on(&path, Path::is_file) else {
                return Some(path.display().to_string());
            };
            let reason = match host_path(&node.extras.mounts, &path) {
                Some(source) => format!("{} is not a file", source.display()),
                None => {
                    format!("{} has no {}; provide it with extraMounts", node.name, path.display())
                }
            };
            report.refuse(field, reason);
        }
        _ if contains(API_SERVER, name) => return Some(value.clone()),
        _ => unsupported(flag, report),
    }
    None
}

/// Accepts an issuer or audience only if it is a form of `kubernetes.default.svc`. Older kind
/// configurations set these flags to enable ServiceAccount token projection.
fn issuer(flag: &Flag<'_>, settings: &Settings, report: &mut Report) {
    let own = format!("kubernetes.default.svc.{}", settings.dns_domain);
    let is_own = |name: &str| {
        [own.as_str(), "kubernetes.default.svc"].contains(&name.trim_start_matches("https://"))
    };
    let fact = format!("the issuer and default audience of ServiceAccount tokens is https://{own}");
    if !yaml::split(&flag.value).all(is_own) {
        report.refuse(
            &flag.field,
            format!("{fact}; remove it, and request other audiences in the pod's projected token"),
        );
    } else if flag.value != format!("https://{own}") {
        report.no_effect(&flag.field, fact);
    }
}

/// Returns the flag's path if it is in a mounted directory or below `/var/log`. Otherwise falls
/// back to `/var/log/audit.log`, because other directories do not exist on the node.
fn audit_log_path(flag: &Flag<'_>, files: &Files<'_>, report: &mut Report) -> PathBuf {
    let path = files.on_node(&flag.value);
    let directory = path.parent().unwrap_or(&path);
    let is_mount_point =
        |node: &&Translated| node.extras.mounts.iter().any(|mount| mount.to == directory);
    let is_mounted = files.servers.iter().all(is_mount_point)
        || files.missing_on(directory, Path::is_dir).is_none();
    if is_mounted
        || (directory.starts_with("/var/log")
            && !path.components().any(|part| part == Component::ParentDir))
    {
        return path;
    }
    report.note(format!(
        "{} {}: the log is written to /var/log/audit.log of each server instead",
        flag.field, flag.value
    ));
    "/var/log/audit.log".into()
}
