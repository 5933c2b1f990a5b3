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
    Policy::from_labels(&json!({"metadata": {"labels": labels}}), Policy::default()).0.enforce
}

fn violation_details(text: &str, pod: &Value) -> String {
    evaluate(level(text), &Pod::new(pod))
        .map_or_else(String::new, |violations| violations.details())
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
    assert_eq!(violation_details("baseline", &plain), "");
    assert_eq!(
        violation_details("restricted", &plain),
        "allowPrivilegeEscalation != false (containers \"c\", \"d\" must set \
         securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (containers \
         \"c\", \"d\" must set securityContext.capabilities.drop=[\"ALL\"]), runAsNonRoot != true \
         (pod or containers \"c\", \"d\" must set securityContext.runAsNonRoot=true), \
         seccompProfile (pod or containers \"c\", \"d\" must set \
         securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
    );
    assert_eq!(violation_details("restricted", &hardened()), "");
}

#[test]
fn proc_mount_check_is_ordered_with_restricted_checks_from_v1_35() {
    let mut pod = hardened();
    pod["spec"]["containers"][0]["securityContext"] =
        json!({"procMount": "Unmasked", "capabilities": {"drop": ["ALL"]}});
    let reasons = |text: &str| evaluate(level(text), &Pod::new(&pod)).unwrap().reasons();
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
    assert!(violation_details("baseline:v1.18", &pod("c")).starts_with("seccompProfile"));
    assert_eq!(violation_details("baseline:v1.18", &pod("d")), "");
}

#[test]
fn violations_use_kubernetes_messages() {
    let context = |context: Value| {
        json!({
            "spec": {"containers": [{"name": "c", "securityContext": context}]},
        })
    };
    let pod_context =
        |context: Value| json!({"spec": {"securityContext": context, "containers": []}});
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
            pod_context(json!({"seLinuxOptions": {"type": "spc_t", "user": "u"}})),
            "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"spc_t\"; \
             user may not be set)",
        ),
        (
            pod_context(json!({"seccompProfile": {"type": "Unconfined"}})),
            "seccompProfile (pod must not set securityContext.seccompProfile.type to \
             \"Unconfined\")",
        ),
        (
            pod_context(
                json!({"sysctls": [{"name": "kernel.msgmax"}, {"name": "net.ipv4.tcp_rmem"}]}),
            ),
            "forbidden sysctls (kernel.msgmax)",
        ),
        (
            pod_context(json!({"appArmorProfile": {"type": "Unconfined"}})),
            "forbidden AppArmor profile (pod must not set AppArmor profile type to \"Unconfined\")",
        ),
        (
            pod_context(json!({"windowsOptions": {"hostProcess": true}})),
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
        assert_eq!(violation_details("baseline", &pod), expected);
        assert_eq!(violation_details("privileged", &pod), "");
    }
    let mut root = hardened();
    root["spec"]["securityContext"]["runAsUser"] = json!(0);
    root["spec"]["volumes"] = json!([{"name": "n", "nfs": {}}]);
    assert_eq!(
        violation_details("restricted", &root),
        "restricted volume types (volume \"n\" uses restricted volume type \"nfs\"), runAsUser=0 \
         (pod must not set runAsUser=0)"
    );
    let reasons = violation_details("restricted", &context(json!({"privileged": true})));
    assert!(
        reasons.starts_with("privileged (")
            && reasons.contains("), allowPrivilegeEscalation != false ("),
        "{reasons}"
    );
}

#[test]
fn checks_depend_on_policy_version() {
    let tcp = json!({"spec": {"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_rmem"}]}}});
    assert_eq!(violation_details("baseline:v1.31", &tcp), "forbidden sysctls (net.ipv4.tcp_rmem)");
    assert_eq!(violation_details("baseline:v1.32", &tcp), "");
    let probe = json!({
        "spec": {"containers": [{"name": "c", "livenessProbe": {"tcpSocket": {"host": "a"}}}]},
    });
    assert_eq!(violation_details("baseline:v1.33", &probe), "");
    let mut user_namespaced = hardened();
    user_namespaced["spec"]["securityContext"]["runAsNonRoot"] = json!(null);
    user_namespaced["spec"]["hostUsers"] = json!(false);
    assert_eq!(violation_details("restricted", &user_namespaced), "");
    assert!(
        violation_details("restricted:v1.34", &user_namespaced).starts_with("runAsNonRoot != true")
    );
}

#[test]
fn update_is_rechecked_only_if_images_or_containers_change() {
    let pod = |image: &str, deadline: u32| {
        json!({
            "spec": {"activeDeadlineSeconds": deadline, "containers": [{"image": image}]},
        })
    };
    assert!(pod::is_significant_update(&pod("b", 1), &pod("a", 1)));
    assert!(!pod::is_significant_update(&pod("a", 1), &pod("a", 2)));
    let mut debugged = pod("a", 1);
    debugged["spec"]["ephemeralContainers"] = json!([{"image": "a"}]);
    assert!(pod::is_significant_update(&debugged, &pod("a", 1)));
}

#[test]
fn invalid_labels_are_rejected_and_existing_violations_warn() {
    let labels = json!({
        "pod-security.kubernetes.io/enforce": "strict",
        "pod-security.kubernetes.io/warn-version": "1.2",
    });
    let (policy, errors) =
        Policy::from_labels(&json!({"metadata": {"labels": labels}}), Policy::default());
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
        existing_pod_warnings(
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
        let service_account = json!({"metadata": {"name": "default"}});
        testing::call(&handle, &UserInfo::apiserver(), http::Method::POST, &path, &service_account)
            .await;
    }
    let pod = |name: &str| {
        json!({
            "metadata": {"name": name},
            "spec": {"hostPID": true, "containers": [{"name": "c", "image": "a"}]},
        })
    };
    let (code, rejection) = create("ann", "default", &pod("a")).await;
    assert_eq!(code, 403, "{rejection}");
    assert!(
        rejection["message"].as_str().unwrap().contains("violates PodSecurity \"baseline:v1.30\""),
        "{rejection}"
    );
    assert_eq!(create("root", "default", &pod("b")).await.0, 201);
    assert_eq!(create("ann", "kube-system", &pod("c")).await.0, 201);
    for (field, value) in [("enforce", "strict"), ("warn-version", "1")] {
        let invalid = json!({
            "apiVersion": "pod-security.admission.config.k8s.io/v1",
            "kind": "PodSecurityConfiguration",
            "defaults": {field: value},
        });
        let error = Configuration::parse(invalid).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("defaults.{field}: Invalid value: {value:?}: must be")),
            "{error}"
        );
    }
}
