//! Pod Security levels and versions, and the checks that apply to each.

use std::fmt;

use kontiki_api::{field::FieldError, object::meta};
use serde_json::{Value, json};

use super::{
    baseline,
    pod::{Pod, Violation},
    restricted, runtime,
};

/// Error message for an invalid level.
pub const INVALID_LEVEL: &str = "must be one of privileged, baseline, restricted";
/// Error message for an invalid version.
pub const INVALID_VERSION: &str = "must be \"latest\" or \"v1.x\"";

/// A Pod Security Standards level, ordered by strictness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Unrestricted.
    #[default]
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Enforces pod hardening best practices.
    Restricted,
}

impl Level {
    /// The value used in namespace labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// A level as defined in a given Kubernetes minor version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelVersion {
    pub level: Level,
    /// Kubernetes minor version; `None` means `latest`.
    pub minor: Option<u32>,
}

impl LevelVersion {
    /// Whether this policy might reject pods that `other` allows.
    pub fn is_stricter(self, other: Self) -> bool {
        self.level > Level::Privileged && (self.level >= other.level || self.minor != other.minor)
    }

    /// Whether this version includes the checks introduced in `minor`.
    fn is_at_least(self, minor: u32) -> bool {
        self.minor.is_none_or(|version| version >= minor)
    }
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = self.level.name();
        match self.minor {
            None => write!(formatter, "{level}:latest"),
            Some(minor) => write!(formatter, "{level}:v1.{minor}"),
        }
    }
}

/// A namespace's effective level for each mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    pub enforce: LevelVersion,
    pub audit: LevelVersion,
    pub warn: LevelVersion,
}

impl Policy {
    /// Reads a namespace's labels, falling back to `defaults`. Also returns errors for invalid
    /// labels; an invalid enforce level counts as `restricted`.
    pub fn from_labels(namespace: &Value, defaults: Self) -> (Self, Vec<FieldError>) {
        let mut errors = Vec::new();
        let mut mode = |mode: &str, mut level_version: LevelVersion| {
            let key = format!("pod-security.kubernetes.io/{mode}");
            if let Some(text) = meta::label(namespace, &key) {
                level_version.level = parse_level(text).unwrap_or_else(|| {
                    errors.push(invalid_label(&key, text, INVALID_LEVEL));
                    // On an invalid level, `enforce` fails closed; `audit` and `warn` fail open.
                    if mode == "enforce" { Level::Restricted } else { Level::Privileged }
                });
            }
            let key = format!("{key}-version");
            if let Some(text) = meta::label(namespace, &key) {
                level_version.minor = parse_minor(text).unwrap_or_else(|| {
                    errors.push(invalid_label(&key, text, INVALID_VERSION));
                    None
                });
            }
            level_version
        };
        let Self { enforce, audit, warn } = defaults;
        let mut policy = Self {
            enforce: mode("enforce", enforce),
            audit: mode("audit", audit),
            warn: mode("warn", warn),
        };
        let label =
            |mode: &str| meta::label(namespace, &format!("pod-security.kubernetes.io/{mode}"));
        // Default `warn` to the enforce level, so that creating a workload warns if its pods will
        // be rejected.
        if label("warn").is_none()
            && label("enforce").and_then(parse_level).is_some()
            && policy.enforce.level > policy.warn.level
        {
            policy.warn.level = policy.enforce.level;
            if label("warn-version").is_none() {
                policy.warn.minor = policy.enforce.minor;
            }
        }
        (policy, errors)
    }

    /// Formats the non-privileged modes set by labels, for the warning that an exempt namespace
    /// ignores them.
    pub fn describe_labels(&self, namespace: &Value) -> String {
        let is_labelled = |mode: &str| {
            let label = |suffix: &str| {
                meta::label(namespace, &format!("pod-security.kubernetes.io/{mode}{suffix}"))
            };
            label("").or_else(|| label("-version")).is_some()
        };
        let modes = [("enforce", self.enforce), ("audit", self.audit), ("warn", self.warn)];
        let descriptions = modes.iter().filter(|(mode, level_version)| {
            level_version.level != Level::Privileged && is_labelled(mode)
        });
        descriptions
            .map(|(mode, level_version)| format!("{mode}={level_version}"))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Whether all modes are `privileged`, so that no checks apply.
    pub fn is_privileged(&self) -> bool {
        [self.enforce, self.audit, self.warn].iter().all(|mode| mode.level == Level::Privileged)
    }
}

fn invalid_label(key: &str, value: &str, reason: &str) -> FieldError {
    FieldError::invalid(format!("metadata.labels[{key}]"), &json!(value), reason)
}

/// Parses a level name.
pub fn parse_level(text: &str) -> Option<Level> {
    match text {
        "privileged" => Some(Level::Privileged),
        "baseline" => Some(Level::Baseline),
        "restricted" => Some(Level::Restricted),
        _ => None,
    }
}

/// Parses the minor number of a version such as `v1.25`; `Some(None)` for `latest`.
pub fn parse_minor(text: &str) -> Option<Option<u32>> {
    if text == "latest" {
        return Some(None);
    }
    let digits = text.strip_prefix("v1.")?;
    let is_canonical = !digits.is_empty()
        && digits.bytes().all(|byte| byte.is_ascii_digit())
        && (digits == "0" || !digits.starts_with('0'));
    if is_canonical { digits.parse().ok().map(Some) } else { None }
}

/// The checks that a pod failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violations(Vec<Violation>);

impl Violations {
    /// Each reason with its details.
    pub fn details(&self) -> String {
        let texts =
            self.0.iter().map(|violation| format!("{} ({})", violation.reason, violation.detail));
        texts.collect::<Vec<_>>().join(", ")
    }

    /// The reasons without details.
    pub fn reasons(&self) -> String {
        self.0.iter().map(|violation| violation.reason.clone()).collect::<Vec<_>>().join(", ")
    }
}

/// Returns a pod's violations of `policy`, if any. Baseline checks come first; each level's checks
/// are ordered by name.
pub fn evaluate(policy: LevelVersion, pod: &Pod<'_>) -> Option<Violations> {
    let is_at_least = |minor| policy.is_at_least(minor);
    let baseline = policy.level >= Level::Baseline;
    let restricted = policy.level == Level::Restricted;
    let windows = is_at_least(25) && pod.is_windows();
    // Root in a pod's user namespace is not root on the node.
    let has_user_namespace = is_at_least(35) && pod.has_user_namespace();
    let check_if = |condition: bool, check: fn(&Pod<'_>) -> Option<Violation>| {
        if condition { check(pod) } else { None }
    };
    let hardened_capabilities = restricted && is_at_least(22);
    let hardened_seccomp = restricted && is_at_least(19);
    let hardened_proc_mount = restricted && is_at_least(35);
    let violations = [
        check_if(baseline, baseline::app_armor),
        check_if(baseline && !hardened_capabilities, baseline::capabilities),
        check_if(baseline, baseline::host_namespaces),
        check_if(baseline && !restricted, baseline::host_paths),
        check_if(baseline, baseline::host_ports),
        check_if(baseline && is_at_least(34), baseline::probe_hosts),
        check_if(baseline, baseline::privileged),
        check_if(baseline && !hardened_proc_mount && !has_user_namespace, baseline::proc_mount),
        if baseline { baseline::selinux(pod, is_at_least(31)) } else { None },
        check_if(baseline && !hardened_seccomp && !is_at_least(19), baseline::seccomp_annotations),
        check_if(baseline && !hardened_seccomp && is_at_least(19), baseline::seccomp),
        if baseline { baseline::sysctls(pod, is_at_least) } else { None },
        check_if(baseline, baseline::host_process),
        check_if(baseline, runtime::check),
        check_if(restricted && is_at_least(8) && !windows, restricted::privilege_escalation),
        check_if(hardened_capabilities && !windows, restricted::capabilities),
        check_if(hardened_proc_mount, baseline::proc_mount),
        check_if(restricted, restricted::volumes),
        check_if(restricted && !has_user_namespace, restricted::run_as_non_root),
        check_if(restricted && is_at_least(23) && !has_user_namespace, restricted::run_as_user),
        check_if(hardened_seccomp && !windows, restricted::seccomp),
    ];
    let violations: Vec<Violation> = violations.into_iter().flatten().collect();
    (!violations.is_empty()).then_some(Violations(violations))
}
