//! Tests that evaluate pods against the Pod Security levels.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;
use crate::{auth::UserInfo, testing};

fn level(text: &str) -> policy::LevelVersion {
    let (level, version) = text.split_once(':').unwrap_or((text, "latest"));
    let labels = json!({
        "pod-security.kubernetes.io/enforce": level,
        "pod-security.kubernetes.io/enforce-version": version,
    });
    Policy::of(&json!({"metadata": {"labels": labels}}), Policy::default()).0.enforce
}

fn broken(text: &str, pod: &Value) -> String {
    evaluate(level(text), &Pod::of(pod)).map_or_else(String::new, |violations| violations.details())
}

fn hardened() -> Value {
    json!({
        "spec": {
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{
                "name": "c",
                "securityContext": {
                    "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]},
                },
            }],
            "volumes": [{"name": "v", "emptyDir": {}}],
        },
    })
}

#[test]
fn pod_without_security_context_passes_baseline_and_fails_restricted() {
    let plain = json!({"spec": {"containers": [{"name": "c"}, {"name": "d"}]}});
    assert_eq!(broken("baseline", &plain), "");
    assert_eq!(
        broken("restricted", &plain),
        "allowPrivilegeEscalation != false (containers \"c\", \"d\" must set \
         securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (containers \
         \"c\", \"d\" must set securityContext.capabilities.drop=[\"ALL\"]), runAsNonRoot != true \
         (pod or containers \"c\", \"d\" must set securityContext.runAsNonRoot=true), \
         seccompProfile (pod or containers \"c\", \"d\" must set \
         securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
    );
    assert_eq!(broken("restricted", &hardened()), "");
}

#[test]
fn proc_mount_check_is_ordered_with_restricted_checks_from_v1_35() {
    let mut pod = hardened();
    pod["spec"]["containers"][0]["securityContext"] =
        json!({"procMount": "Unmasked", "capabilities": {"drop": ["ALL"]}});
    let reasons = |text: &str| evaluate(level(text), &Pod::of(&pod)).unwrap().reasons();
    assert_eq!(reasons("restricted:v1.34"), "procMount, allowPrivilegeEscalation != false");
    assert_eq!(reasons("restricted"), "allowPrivilegeEscalation != false, procMount");
}

#[test]
fn old_versions_check_seccomp_annotations_of_existing_containers_only() {
    let annotations = json!({"container.seccomp.security.alpha.kubernetes.io/c": "unconfined"});
    let pod = |name: &str| {
        json!({
            "metadata": {"annotations": annotations},
            "spec": {"containers": [{"name": name}]},
        })
    };
    assert!(broken("baseline:v1.18", &pod("c")).starts_with("seccompProfile"));
    assert_eq!(broken("baseline:v1.18", &pod("d")), "");
}

#[test]
fn violations_use_kubernetes_messages() {
    let context = |context: Value| {
        json!({
            "spec": {"containers": [{"name": "c", "securityContext": context}]},
        })
    };
    let of_pod = |context: Value| json!({"spec": {"securityContext": context, "containers": []}});
    for (pod, expected) in [
        (
            context(json!({"privileged": true})),
            "privileged (container \"c\" must not set securityContext.privileged=true)",
        ),
        (
            json!({"spec": {"hostNetwork": true, "hostPID": true}}),
            "host namespaces (hostNetwork=true, hostPID=true)",
        ),
        (
            json!({"spec": {"volumes": [{"name": "v", "hostPath": {}}]}}),
            "hostPath volumes (volume \"v\")",
        ),
        (
            json!({
                "spec": {
                    "containers": [{"name": "c", "ports": [{"hostPort": 80}, {"hostPort": 443}]}],
                },
            }),
            "hostPort (container \"c\" uses hostPorts 443, 80)",
        ),
        (
            context(json!({"capabilities": {"add": ["SYS_ADMIN", "CHOWN"]}})),
            "non-default capabilities (container \"c\" must not include \"SYS_ADMIN\" in \
             securityContext.capabilities.add)",
        ),
        (
            context(json!({"procMount": "Unmasked"})),
            "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")",
        ),
        (
            of_pod(json!({"seLinuxOptions": {"type": "spc_t", "user": "u"}})),
            "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"spc_t\"; \
             user may not be set)",
        ),
        (
            of_pod(json!({"seccompProfile": {"type": "Unconfined"}})),
            "seccompProfile (pod must not set securityContext.seccompProfile.type to \
             \"Unconfined\")",
        ),
        (
            of_pod(json!({"sysctls": [{"name": "kernel.msgmax"}, {"name": "net.ipv4.tcp_rmem"}]})),
            "forbidden sysctls (kernel.msgmax)",
        ),
        (
            of_pod(json!({"appArmorProfile": {"type": "Unconfined"}})),
            "forbidden AppArmor profile (pod must not set AppArmor profile type to \"Unconfined\")",
        ),
        (
            of_pod(json!({"windowsOptions": {"hostProcess": true}})),
            "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
        ),
        (
            json!({
                "spec": {
                    "containers": [{
                        "name": "c",
                        "livenessProbe": {"httpGet": {"host": "1.2.3.4"}},
                    }],
                },
            }),
            "probe or lifecycle host (container \"c\" uses probe or lifecycle host \"1.2.3.4\")",
        ),
    ] {
        assert_eq!(broken("baseline", &pod), expected);
        assert_eq!(broken("privileged", &pod), "");
    }
    let mut root = hardened();
    root["spec"]["securityContext"]["runAsUser"] = json!(0);
    root["spec"]["volumes"] = json!([{"name": "n", "nfs": {}}]);
    assert_eq!(
        broken("restricted", &root),
        "restricted volume types (volume \"n\" uses restricted volume type \"nfs\"), runAsUser=0 \
         (pod must not set runAsUser=0)"
    );
    let reasons = broken("restricted", &context(json!({"privileged": true})));
    assert!(
        reasons.starts_with("privileged (")
            && reasons.contains("), allowPrivilegeEscalation != false ("),
        "{reasons}"
    );
}

#[test]
fn checks_depend_on_policy_version() {
    let tcp = json!({"spec": {"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_rmem"}]}}});
    assert_eq!(broken("baseline:v1.31", &tcp), "forbidden sysctls (net.ipv4.tcp_rmem)");
    assert_eq!(broken("baseline:v1.32", &tcp), "");
    let probe = json!({
        "spec": {"containers": [{"name": "c", "livenessProbe": {"tcpSocket": {"host": "a"}}}]},
    });
    assert_eq!(broken("baseline:v1.33", &probe), "");
    let mut mapped = hardened();
    mapped["spec"]["securityContext"]["runAsNonRoot"] = json!(null);
    mapped["spec"]["hostUsers"] = json!(false);
    assert_eq!(broken("restricted", &mapped), "");
    assert!(broken("restricted:v1.34", &mapped).starts_with("runAsNonRoot != true"));
}

#[test]
fn update_is_rechecked_only_if_images_or_containers_change() {
    let pod = |image: &str, deadline: u32| {
        json!({
            "spec": {"activeDeadlineSeconds": deadline, "containers": [{"image": image}]},
        })
    };
    assert!(pod::differs(&pod("b", 1), &pod("a", 1)));
    assert!(!pod::differs(&pod("a", 1), &pod("a", 2)));
    let mut debugged = pod("a", 1);
    debugged["spec"]["ephemeralContainers"] = json!([{"image": "a"}]);
    assert!(pod::differs(&debugged, &pod("a", 1)));
}

#[test]
fn invalid_labels_are_rejected_and_existing_violations_warn() {
    let labels = json!({
        "pod-security.kubernetes.io/enforce": "strict",
        "pod-security.kubernetes.io/warn-version": "1.2",
    });
    let (policy, errors) = Policy::of(&json!({"metadata": {"labels": labels}}), Policy::default());
    let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(
        texts,
        [
            "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": must \
             be one of privileged, baseline, restricted",
            "metadata.labels[pod-security.kubernetes.io/warn-version]: Invalid value: \"1.2\": \
             must be \"latest\" or \"v1.x\"",
        ]
    );
    assert_eq!(policy.enforce.to_string(), "restricted:latest");
    let pod = |name: &str| json!({"metadata": {"name": name}, "spec": {"hostPID": true}});
    let policy = Policy { enforce: level("baseline:v1.30"), ..Policy::default() };
    assert_eq!(
        warnings_of(
            &policy,
            "a",
            &[pod("y"), pod("x"), json!({"metadata": {"name": "z"}, "spec": {}})],
            &[]
        ),
        [
            "existing pods in namespace \"a\" violate the new PodSecurity enforce level \
             \"baseline:v1.30\"",
            "x (and 1 other pod): host namespaces",
        ]
    );
}

#[tokio::test]
async fn cluster_defaults_and_exemptions_are_applied() {
    let configuration = json!({
        "apiVersion": "pod-security.admission.config.k8s.io/v1", "kind": "PodSecurityConfiguration",
        "defaults": {"enforce": "baseline", "enforce-version": "v1.30"},
        "exemptions": {"namespaces": ["kube-system"], "usernames": ["root"]},
    });
    let pod_security = Configuration::parse(configuration).unwrap();
    let admission = crate::admission::Configuration {
        pod_security,
        ..crate::admission::Configuration::default()
    };
    let settings = crate::settings::Settings { admission, ..crate::settings::Settings::default() };
    let handle =
        testing::server_with(crate::service::Options { settings, ..testing::options() }).await;
    let create = async |user: &str, namespace: &str, pod: &Value| {
        let user = UserInfo::authenticated(user, ["system:masters"]);
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        testing::call(&handle, &user, http::Method::POST, &path, pod).await
    };
    for namespace in ["default", "kube-system"] {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        let account = json!({"metadata": {"name": "default"}});
        testing::call(&handle, &UserInfo::apiserver(), http::Method::POST, &path, &account).await;
    }
    let pod = |name: &str| {
        json!({
            "metadata": {"name": name},
            "spec": {"hostPID": true, "containers": [{"name": "c", "image": "a"}]},
        })
    };
    let (code, refused) = create("ann", "default", &pod("a")).await;
    assert_eq!(code, 403, "{refused}");
    assert!(
        refused["message"].as_str().unwrap().contains("violates PodSecurity \"baseline:v1.30\""),
        "{refused}"
    );
    assert_eq!(create("root", "default", &pod("b")).await.0, 201);
    assert_eq!(create("ann", "kube-system", &pod("c")).await.0, 201);
    for (field, value) in [("enforce", "strict"), ("warn-version", "1")] {
        let wrong = json!({
            "apiVersion": "pod-security.admission.config.k8s.io/v1",
            "kind": "PodSecurityConfiguration",
            "defaults": {field: value},
        });
        let error = Configuration::parse(wrong).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("defaults.{field}: Invalid value: {value:?}: must be")),
            "{error}"
        );
    }
}
