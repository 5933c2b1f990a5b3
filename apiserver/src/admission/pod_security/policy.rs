//! Pod Security levels and versions, and the checks that apply to each.

use std::fmt;

use kontiki_api::{field::FieldError, object::meta};
use serde_json::{Value, json};

use super::{
    baseline,
    pod::{Finding, Pod},
    restricted, runtime,
};

/// Error message for an invalid level.
pub const LEVELS: &str = "must be one of privileged, baseline, restricted";
/// Error message for an invalid version.
pub const VERSIONS: &str = "must be \"latest\" or \"v1.x\"";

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
    fn has(self, minor: u32) -> bool {
        self.minor.is_none_or(|own| own >= minor)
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
    pub fn of(namespace: &Value, defaults: Self) -> (Self, Vec<FieldError>) {
        let mut errors = Vec::new();
        let mut mode = |mode: &str, mut found: LevelVersion| {
            let key = format!("pod-security.kubernetes.io/{mode}");
            if let Some(text) = meta::label(namespace, &key) {
                found.level = level(text).unwrap_or_else(|| {
                    errors.push(wrong(&key, text, LEVELS));
                    // On an invalid level, `enforce` fails closed; `audit` and `warn` fail open.
                    if mode == "enforce" { Level::Restricted } else { Level::Privileged }
                });
            }
            let key = format!("{key}-version");
            if let Some(text) = meta::label(namespace, &key) {
                found.minor = minor(text).unwrap_or_else(|| {
                    errors.push(wrong(&key, text, VERSIONS));
                    None
                });
            }
            found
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
            && label("enforce").and_then(level).is_some()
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
        let descriptions = modes
            .iter()
            .filter(|(mode, wanted)| wanted.level != Level::Privileged && is_labelled(mode));
        descriptions.map(|(mode, wanted)| format!("{mode}={wanted}")).collect::<Vec<_>>().join(", ")
    }

    /// Whether all modes are `privileged`, so that no checks apply.
    pub fn is_privileged(&self) -> bool {
        [self.enforce, self.audit, self.warn].iter().all(|mode| mode.level == Level::Privileged)
    }
}

fn wrong(key: &str, value: &str, why: &str) -> FieldError {
    FieldError::invalid(format!("metadata.labels[{key}]"), &json!(value), why)
}

/// Parses a level name.
pub fn level(text: &str) -> Option<Level> {
    match text {
        "privileged" => Some(Level::Privileged),
        "baseline" => Some(Level::Baseline),
        "restricted" => Some(Level::Restricted),
        _ => None,
    }
}

/// Parses the minor number of a version such as `v1.25`; `Some(None)` for `latest`.
pub fn minor(text: &str) -> Option<Option<u32>> {
    if text == "latest" {
        return Some(None);
    }
    let digits = text.strip_prefix("v1.")?;
    let plain = !digits.is_empty()
        && digits.bytes().all(|byte| byte.is_ascii_digit())
        && (digits == "0" || !digits.starts_with('0'));
    if plain { digits.parse().ok().map(Some) } else { None }
}

/// The checks that a pod failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violations(Vec<Finding>);

impl Violations {
    /// Each reason with its details.
    pub fn details(&self) -> String {
        let texts = self.0.iter().map(|finding| format!("{} ({})", finding.reason, finding.detail));
        texts.collect::<Vec<_>>().join(", ")
    }

    /// The reasons without details.
    pub fn reasons(&self) -> String {
        self.0.iter().map(|finding| finding.reason.clone()).collect::<Vec<_>>().join(", ")
    }
}

/// Returns a pod's violations of `policy`, if any. Baseline checks come first; each level's checks
/// are ordered by name.
pub fn evaluate(policy: LevelVersion, pod: &Pod<'_>) -> Option<Violations> {
    let has = |minor| policy.has(minor);
    let baseline = policy.level >= Level::Baseline;
    let restricted = policy.level == Level::Restricted;
    let windows = has(25) && pod.is_windows();
    // Root in a pod's user namespace is not root on the node.
    let mapped = has(35) && pod.has_own_users();
    let when = |condition: bool, check: fn(&Pod<'_>) -> Option<Finding>| {
        if condition { check(pod) } else { None }
    };
    let hardened_capabilities = restricted && has(22);
    let hardened_seccomp = restricted && has(19);
    let hardened_proc_mount = restricted && has(35);
    let findings = [
        when(baseline, baseline::app_armor),
        when(baseline && !hardened_capabilities, baseline::capabilities),
        when(baseline, baseline::host_namespaces),
        when(baseline && !restricted, baseline::host_paths),
        when(baseline, baseline::host_ports),
        when(baseline && has(34), baseline::probe_hosts),
        when(baseline, baseline::privileged),
        when(baseline && !hardened_proc_mount && !mapped, baseline::proc_mount),
        if baseline { baseline::selinux(pod, has(31)) } else { None },
        when(baseline && !hardened_seccomp && !has(19), baseline::seccomp_annotations),
        when(baseline && !hardened_seccomp && has(19), baseline::seccomp),
        if baseline { baseline::sysctls(pod, has) } else { None },
        when(baseline, baseline::host_process),
        when(baseline, runtime::check),
        when(restricted && has(8) && !windows, restricted::privilege_escalation),
        when(hardened_capabilities && !windows, restricted::capabilities),
        when(hardened_proc_mount, baseline::proc_mount),
        when(restricted, restricted::volumes),
        when(restricted && !mapped, restricted::run_as_non_root),
        when(restricted && has(23) && !mapped, restricted::run_as_user),
        when(hardened_seccomp && !windows, restricted::seccomp),
    ];
    let findings: Vec<Finding> = findings.into_iter().flatten().collect();
    (!findings.is_empty()).then_some(Violations(findings))
}
