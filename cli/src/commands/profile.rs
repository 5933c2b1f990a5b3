//! `--profile`: a named set of security settings.

use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use kontiki_apiserver::{Settings, audit, auth::user::Anonymous};

/// Records who did what, without bodies, which can hold secrets. Omits the periodic requests of an
/// idle cluster.
const AUDIT_POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
  - level: None
    nonResourceURLs: ['/healthz*', '/livez*', '/readyz*']
  - level: None
    verbs: [get, update]
    namespaces: [kube-node-lease, kube-system]
    resources: [{group: coordination.k8s.io, resources: [leases]}]
  - level: Metadata
";

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Profile {
    Default,
    Hardened,
}

impl Profile {
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Hardened => "hardened",
        }
    }
}

/// The audit policy of a hardened server without `--audit-policy-file`.
pub fn audit_policy() -> Result<audit::Policy> {
    Ok(audit::Policy::parse(AUDIT_POLICY.as_bytes())?)
}

/// The audit log of a hardened server without an audit backend. It takes at most 1.1 GiB.
pub fn audit_log() -> audit::FileSettings {
    audit::FileSettings {
        files_max: 10,
        ..audit::FileSettings::new(Path::new(kontiki_node::AUDIT_DIR).join("audit.log"))
    }
}

/// Applies the hardened profile to the settings from the other flags, or fails if they contradict
/// it.
pub fn harden(settings: &mut Settings, is_anonymous_explicit: bool) -> Result<()> {
    if settings.anonymous == Anonymous::Everywhere {
        ensure!(
            !is_anonymous_explicit,
            "--profile hardened forbids anonymous access to all paths; --authentication-config \
             can allow it for single ones"
        );
        settings.anonymous = Anonymous::Nowhere;
    }
    ensure!(
        !settings.disabled_plugins.iter().any(|plugin| plugin == "PodSecurity"),
        "--profile hardened requires PodSecurity, which is in --disable-admission-plugins"
    );
    let result = settings.admission.pod_security.restrict();
    result.map_err(|error| {
        anyhow!("--profile hardened contradicts --admission-control-config-file: {error}")
    })
}

#[cfg(test)]
mod tests {
    use kontiki_apiserver::admission::Configuration;

    use super::*;

    fn with_pod_security(fields: &str) -> Settings {
        let text = format!(
            "{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: \
             [{{name: PodSecurity, configuration: {{apiVersion: \
             pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration, \
             {fields}}}}}]}}"
        );
        Settings {
            admission: Configuration::parse(text.as_bytes(), |_| Ok(Vec::new())).unwrap(),
            ..Settings::default()
        }
    }

    #[test]
    fn hardened_profile_replaces_the_defaults() {
        let mut settings = Settings { anonymous: Anonymous::Everywhere, ..Settings::default() };
        harden(&mut settings, false).unwrap();
        assert_eq!(settings.anonymous, Anonymous::Nowhere);
        assert_eq!(
            settings.admission.pod_security.defaults.enforce.to_string(),
            "restricted:latest"
        );
        audit_policy().unwrap();
    }

    #[test]
    fn hardened_profile_keeps_explicit_exceptions() {
        let mut settings = with_pod_security(
            "defaults: {enforce: restricted}, exemptions: {namespaces: [storage]}",
        );
        settings.anonymous = Anonymous::Paths(vec!["/readyz".to_owned()]);
        harden(&mut settings, true).unwrap();
        assert!(settings.anonymous.allows("/readyz"));
        assert_eq!(settings.admission.pod_security.exemptions.namespaces, ["storage"]);
    }

    #[test]
    fn hardened_profile_refuses_contradictions() {
        assert!(
            harden(&mut Settings { anonymous: Anonymous::Everywhere, ..Settings::default() }, true)
                .is_err()
        );
        assert!(
            harden(
                &mut Settings {
                    disabled_plugins: vec!["PodSecurity".to_owned()],
                    ..Settings::default()
                },
                false
            )
            .is_err()
        );
        for fields in ["defaults: {enforce: privileged}", "exemptions: {namespaces: [storage]}"] {
            assert!(harden(&mut with_pod_security(fields), false).is_err(), "{fields}");
        }
    }
}
