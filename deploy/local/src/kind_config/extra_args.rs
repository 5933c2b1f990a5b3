//! Translates the `extraArgs` of kube-apiserver, kube-controller-manager and kube-scheduler into
//! flags of `kontiki server`.
//!
//! The caller validates the values, because the flag parsers are defined in the CLI.

use std::path::{Component, Path, PathBuf};

use kontiki_kubelet::configuration::parse_duration;
use serde_json::Value;

use super::{NodeState, features, report::Report, yaml};
use crate::spec::{Settings, host_path};

/// kube-apiserver flags that `kontiki server` also accepts.
const API_SERVER_FLAGS: &str = "\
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
const API_SERVER_FILE_FLAGS: &str = "\
    admission-control-config-file audit-policy-file audit-webhook-config-file \
    authentication-config authentication-token-webhook-config-file authorization-config \
    authorization-webhook-config-file encryption-provider-config oidc-ca-file \
    service-account-key-file service-account-signing-key-file token-auth-file";
/// kube-controller-manager flags that `kontiki server` also accepts.
const CONTROLLER_MANAGER_FLAGS: &str = "\
    large-cluster-size-threshold node-cidr-mask-size node-cidr-mask-size-ipv6 node-eviction-rate \
    secondary-node-eviction-rate unhealthy-zone-threshold";
/// The `kontiki server` equivalent of `node-monitor-grace-period`.
const GRACE_PERIOD_FLAG: &str = "node-monitor-grace-period-seconds";
/// Flags that only tune a process or expose its diagnostics.
const TUNING_FLAGS: &str = "\
    address audit-log-maxage audit-log-maxbackup audit-log-maxsize bind-address \
    contention-profiling default-watch-cache-size delete-collection-workers \
    enable-hostpath-provisioner etcd-compaction-interval kube-api-burst kube-api-qps \
    kubelet-preferred-address-types logging-format max-mutating-requests-inflight \
    max-requests-inflight node-monitor-period port profiling tls-cipher-suites v vmodule \
    watch-cache watch-cache-sizes";
/// `flag=value` pairs that match Kontiki's fixed behaviour, and are accepted without a note.
const BUILT_IN_SETTINGS: &str = "\
    allocate-node-cidrs=true allow-privileged=true audit-log-format=json \
    authorization-mode=Node,RBAC authorization-mode=RBAC,Node enable-aggregator-routing=true \
    enable-garbage-collector=true tls-min-version=VersionTLS12";

fn contains(list: &str, flag: &str) -> bool {
    list.split(' ').any(|name| name == flag)
}

/// Whether the value of this `kontiki server` flag is the path of an input file on the node.
#[must_use]
pub fn is_file_flag(flag: &str) -> bool {
    contains(API_SERVER_FILE_FLAGS, flag)
}

/// Every flag of `kontiki server` that a configuration can set.
pub fn server_flags() -> impl Iterator<Item = &'static str> {
    [API_SERVER_FLAGS, API_SERVER_FILE_FLAGS, CONTROLLER_MANAGER_FLAGS, GRACE_PERIOD_FLAG]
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
pub struct PathMapper<'a> {
    /// The component's `extraVolumes`.
    pub volumes: Vec<&'a Value>,
    pub servers: Vec<&'a NodeState>,
}

impl PathMapper<'_> {
    /// Maps a path in the component's container to the corresponding path on the node.
    fn node_path(&self, path: &str) -> PathBuf {
        let map_through_volume = |volume: &&Value| {
            let relative = Path::new(path).strip_prefix(volume["mountPath"].as_str()?).ok()?;
            Some((
                relative.components().count(),
                Path::new(volume["hostPath"].as_str()?)
                    .components()
                    .chain(relative.components())
                    .collect(),
            ))
        };
        self.volumes
            .iter()
            .filter_map(map_through_volume)
            .min()
            .map_or_else(|| path.into(), |(_, path)| path)
    }

    /// The first server whose mounts do not map `path` to a host path that passes `test`.
    fn first_server_without(&self, path: &Path, test: fn(&Path) -> bool) -> Option<&NodeState> {
        self.servers
            .iter()
            .copied()
            .find(|node| !host_path(&node.extras.mounts, path).is_some_and(|path| test(&path)))
    }
}

pub fn translate(
    component: &str,
    flag: Flag<'_>,
    files: &PathMapper<'_>,
    settings: &mut Settings,
    report: &mut Report,
) {
    let Flag { field, name, value } = &flag;
    let translated = match (component, *name) {
        (_, "feature-gates") => {
            return features::check_gates(field, &features::parse_flag_map(value), report);
        }
        _ if contains(BUILT_IN_SETTINGS, &format!("{name}={value}")) => return,
        _ if is_tuning(name) => {
            return report.ignore(field, "`kontiki server` has no such tuning");
        }
        ("apiServer", _) => {
            translate_api_server_flag(&flag, files, settings, report).map(|value| (*name, value))
        }
        ("controllerManager", "node-cidr-mask-size-ipv4") => {
            Some(("node-cidr-mask-size", value.clone()))
        }
        ("controllerManager", "node-monitor-grace-period") => match parse_duration(value) {
            Some(period) => Some((GRACE_PERIOD_FLAG, period.as_secs().to_string())),
            None => {
                return report.reject(&format!("{field} {value}"), "use a duration such as 40s");
            }
        },
        ("controllerManager", _) if contains(CONTROLLER_MANAGER_FLAGS, name) => {
            Some((*name, value.clone()))
        }
        (_, "secure-port" | "authorization-always-allow-paths") => {
            return report.ignore(
                field,
                "metrics are served on the component's default port, with authorization",
            );
        }
        ("scheduler", "config") => {
            return report.reject(
                field,
                "the built-in scheduler has one profile; run a second scheduler as a pod",
            );
        }
        _ => return reject_unsupported(&flag, report),
    };
    settings.server_flags.extend(translated.map(|(name, value)| (name.to_owned(), value)));
}

fn is_tuning(flag: &str) -> bool {
    contains(TUNING_FLAGS, flag)
        || flag.starts_with("leader-elect")
        || flag.starts_with("concurrent-")
        || flag.ends_with("sync-period")
}

fn reject_unsupported(flag: &Flag<'_>, report: &mut Report) {
    let reason = "this flag or value is not supported; remove it (`kontiki server --help` lists \
                  what can be set)";
    report.reject(&format!("{} {}", flag.field, flag.value), reason);
}

/// Translates a kube-apiserver flag. Returns the value for the `kontiki server` flag of the same
/// name, or `None` if the flag is not forwarded.
fn translate_api_server_flag(
    flag: &Flag<'_>,
    files: &PathMapper<'_>,
    settings: &Settings,
    report: &mut Report,
) -> Option<String> {
    let Flag { field, name, value } = flag;
    match *name {
        "runtime-config" => {
            features::check_runtime_config(field, &features::parse_flag_map(value), report);
        }
        "service-account-issuer" | "api-audiences" | "service-account-api-audiences" => {
            check_issuer(flag, settings, report);
        }
        // Ignore kubeadm's default ServiceAccount key pair. The cluster uses its own key pair
        // instead.
        "service-account-signing-key-file" | "service-account-key-file"
            if value.starts_with("/etc/kubernetes/pki/sa.") => {}
        // The webhook is enabled by its configuration file, and is consulted last.
        "authorization-mode" if value == "Node,RBAC,Webhook" => {}
        "service-cluster-ip-range" => report.reject(field, "use networking.serviceSubnet"),
        "audit-log-path" => return Some(audit_log_path(flag, files, report).display().to_string()),
        _ if is_file_flag(name) => {
            let path = files.node_path(value);
            let Some(node) = files.first_server_without(&path, Path::is_file) else {
                return Some(path.display().to_string());
            };
            let reason = match host_path(&node.extras.mounts, &path) {
                Some(source) => format!("{} is not a file", source.display()),
                None => {
                    format!("{} has no {}; provide it with extraMounts", node.name, path.display())
                }
            };
            report.reject(field, reason);
        }
        _ if contains(API_SERVER_FLAGS, name) => return Some(value.clone()),
        _ => reject_unsupported(flag, report),
    }
    None
}

/// Accepts an issuer or audience only if it is a form of `kubernetes.default.svc`. Older kind
/// configurations set these flags to enable ServiceAccount token projection.
fn check_issuer(flag: &Flag<'_>, settings: &Settings, report: &mut Report) {
    let default_issuer = format!("kubernetes.default.svc.{}", settings.dns_domain);
    let is_default_issuer = |name: &str| {
        [default_issuer.as_str(), "kubernetes.default.svc"]
            .contains(&name.trim_start_matches("https://"))
    };
    let explanation = format!(
        "the issuer and default audience of ServiceAccount tokens is https://{default_issuer}"
    );
    if !yaml::split(&flag.value).all(is_default_issuer) {
        report.reject(
            &flag.field,
            format!(
                "{explanation}; remove it, and request other audiences in the pod's projected token"
            ),
        );
    } else if flag.value != format!("https://{default_issuer}") {
        report.ignore(&flag.field, explanation);
    }
}

/// Returns the flag's path if it is in a mounted directory or below `/var/log`. Otherwise falls
/// back to `/var/log/audit.log`, because other directories do not exist on the node.
fn audit_log_path(flag: &Flag<'_>, files: &PathMapper<'_>, report: &mut Report) -> PathBuf {
    let path = files.node_path(&flag.value);
    let directory = path.parent().unwrap_or(&path);
    let is_mount_point =
        |node: &&NodeState| node.extras.mounts.iter().any(|mount| mount.to == directory);
    let is_mounted = files.servers.iter().all(is_mount_point)
        || files.first_server_without(directory, Path::is_dir).is_none();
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
