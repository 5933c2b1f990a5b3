//! Table tests of StatefulSet plans, claims and status.
#![allow(clippy::unwrap_used)]

use super::{plan::*, *};
use crate::{model::OwnerReference, volume::Claim};

const READY: &str = "2026-01-01T00:00:00Z";

fn set(replicas: i64, extra: Value) -> StatefulSet {
    let mut spec = json!({
        "replicas": replicas,
        "selector": {"matchLabels": {"app": "web"}},
        "podManagementPolicy": "OrderedReady",
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
    });
    for (key, value) in extra.as_object().unwrap() {
        spec[key] = value.clone();
    }
    serde_json::from_value(
        json!({"metadata": {"name": "web", "namespace": "n", "uid": "set"}, "spec": spec}),
    )
    .unwrap()
}

/// Parses a pod from `ordinal:revision` with optional suffixes: `+` ready, `!` failed, `-`
/// terminating, `?` pending.
fn pod(text: &str) -> Arc<Pod> {
    let body = text.trim_end_matches(['+', '!', '-', '?']);
    let (ordinal, revision) = body.split_once(':').unwrap();
    let has = |flag: char| text.ends_with(flag) || text[body.len()..].contains(flag);
    let name = format!("web-{ordinal}");
    let mut pod = json!({
        "metadata": {
            "name": name,
            "uid": name,
            "labels": {REVISION_HASH: revision, POD_NAME: name},
        },
        "status": {
            "phase": if has('!') { "Failed" } else if has('?') { "Pending" } else { "Running" },
            "conditions": [{
                "type": "Ready",
                "status": if has('+') { "True" } else { "False" },
                "lastTransitionTime": READY,
            }],
        },
    });
    if has('-') {
        pod["metadata"]["deletionTimestamp"] = json!(READY);
    }
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn pods(texts: &str) -> Vec<Arc<Pod>> {
    texts.split(' ').filter(|text| !text.is_empty()).map(pod).collect()
}

fn now() -> Timestamp {
    "2026-01-01T00:01:00Z".parse().unwrap()
}

fn decide(set: &StatefulSet, existing: &str) -> String {
    decide_with(set, existing, &|_| None)
}

fn decide_with(set: &StatefulSet, existing: &str, claims: claims::ClaimLookup<'_>) -> String {
    let pods = pods(existing);
    let observed = Observed { set, pods: &pods, current: "a", update: "b", claims, now: now() };
    let show = |action: &Action| match action {
        Action::Create(ordinal, revision) => format!("+{ordinal}:{revision}"),
        Action::Delete(pod) => format!("-{}", pod.metadata.name.trim_start_matches("web-")),
        Action::CreateClaims(pod) => format!("claims {}", pod.metadata.name),
        Action::Wait(ordinal, claim) => format!("{ordinal} waits for {claim}"),
        Action::Repair(pod) => format!("repair {}", pod.metadata.name),
    };
    plan(&observed).actions.iter().map(show).collect::<Vec<_>>().join(" ")
}

#[test]
fn ordered_scaling_halts_at_an_unhealthy_pod() {
    let cases = [
        (3, "", "+0:b"),
        (3, "0:b", ""),
        (3, "0:b+", "+1:b"),
        (3, "0:b+ 1:b?", ""),
        (3, "0:b+ 2:b+", "+1:b"),
        (3, "0:b! 1:b+ 2:b+", "-0"),
        (3, "0:b!- 1:b+ 2:b+", ""),
        (1, "0:b+ 1:b+ 2:b+", "-2"),
        (1, "0:b+ 1:b+ 2:b+-", ""),
        (1, "0:b 1:b+ 2:b+", ""),
        (1, "0:b+ 1:b 2:b+", "-2"),
        (1, "0:b+ 1:b 2:b", ""),
        (0, "0:b", "-0"),
    ];
    for (replicas, existing, expected) in cases {
        assert_eq!(
            decide(&set(replicas, json!({})), existing),
            expected,
            "{replicas} | {existing}"
        );
    }
}

#[test]
fn parallel_set_scales_without_waiting_for_pod_readiness() {
    let parallel = json!({"podManagementPolicy": "Parallel"});
    let cases = [
        (3, "", "+0:b +1:b +2:b"),
        (3, "0:b 1:b!", "-1 +2:b"),
        (1, "0:b 1:b 2:b-", "-1"),
        (0, "0:b 1:b", "-1 -0"),
        // An outdated pod is replaced even if it is unhealthy.
        (1, "0:a", "-0"),
        (1, "0:a-", ""),
        (1, "0:a!", "-0"),
        (3, "0:a+ 1:a+ 2:a", "-2"),
        (3, "0:a+ 1:a+ 2:b", ""),
    ];
    for (replicas, existing, expected) in cases {
        assert_eq!(
            decide(&set(replicas, parallel.clone()), existing),
            expected,
            "{replicas} | {existing}"
        );
    }
}

#[test]
fn claim_owners_of_unhealthy_pods_are_repaired_only_in_parallel_sets() {
    let set = |management: &str| {
        let policy = json!({"whenDeleted": "Delete", "whenScaled": "Retain"});
        let templates = json!([{"metadata": {"name": "data"}, "spec": {}}]);
        let extra = json!({
            "podManagementPolicy": management,
            "persistentVolumeClaimRetentionPolicy": policy,
        });
        let mut set = set(2, extra);
        set.spec.volume_claim_templates = templates.as_array().unwrap().clone();
        set
    };
    let claims = |name: &str| {
        let claim: Claim = serde_json::from_value(json!({"metadata": {"name": name}})).unwrap();
        Some(Arc::new(claim))
    };
    assert_eq!(decide_with(&set("Parallel"), "0:b 1:b+", &claims), "repair web-0 repair web-1");
    assert_eq!(decide_with(&set("OrderedReady"), "0:b 1:b+", &claims), "");
}

#[test]
fn huge_replica_count_is_created_in_bursts() {
    assert_eq!(decide(&set(2_000_000_000, json!({})), "0:b+"), "+1:b");
    let parallel = decide(
        &set(2_000_000_000, json!({"podManagementPolicy": "Parallel"})),
        "0:b+ 1999999999:a+",
    );
    assert_eq!(parallel.split(' ').count(), crate::pod_control::BURST_MAX);
    assert!(parallel.starts_with("+1:b +2:b ") && parallel.ends_with(" +500:b"), "{parallel}");
}

#[test]
fn rolling_update_proceeds_from_highest_ordinal_down_to_partition() {
    let rolling = |partition: i64, unavailable: Value| {
        let rolling = json!({"partition": partition, "maxUnavailable": unavailable});
        json!({"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": rolling}})
    };
    let cases = [
        (rolling(0, Value::Null), "0:a+ 1:a+ 2:a+", "-2"),
        (rolling(0, Value::Null), "0:a+ 1:a+ 2:b+", "-1"),
        (rolling(2, Value::Null), "0:a+ 1:a+ 2:b+", ""),
        (rolling(2, Value::Null), "0:a+ 2:b+", "+1:a"),
        (rolling(0, json!(2)), "0:a+ 1:a+ 2:a+", "-2 -1"),
        (rolling(0, json!("70%")), "0:a+ 1:a+ 2:a+", "-2 -1"),
        (json!({"updateStrategy": {"type": "OnDelete"}}), "0:a+ 1:a+ 2:a+", ""),
    ];
    for (extra, existing, expected) in cases {
        assert_eq!(decide(&set(3, extra.clone()), existing), expected, "{extra} | {existing}");
    }
}

#[test]
fn parallel_update_waits_only_for_higher_ordinals() {
    let set = set(3, json!({"podManagementPolicy": "Parallel"}));
    for (existing, expected) in [
        ("0:b 1:b+ 2:a", "-2"),
        ("0:b 1:a+ 2:b+", "-1"),
        ("1:a+ 2:a+", "+0:b -2"),
        ("0:a 1:a+ 2:b", ""),
        ("0:a+ 1:a+ 2:a+-", ""),
    ] {
        assert_eq!(decide(&set, existing), expected, "{existing}");
    }
}

#[test]
fn unhealthy_outdated_pods_count_towards_max_unavailable() {
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}});
    let set = set(4, json!({"podManagementPolicy": "Parallel", "updateStrategy": strategy}));
    let cases = [
        ("0:a+ 1:a+ 2:a+ 3:a+", "-3 -2"),
        ("0:a 1:a 2:a+ 3:a+", "-3"),
        ("0:a 1:a+ 2:a+ 3:b", ""),
        ("0:a 1:a 2:a 3:a", "-3 -2"),
    ];
    for (existing, expected) in cases {
        assert_eq!(decide(&set, existing), expected, "{existing}");
    }
}

#[test]
fn start_ordinal_applies_and_foreign_pod_names_have_no_ordinal() {
    assert_eq!(decide(&set(2, json!({"ordinals": {"start": 5}})), "5:b+"), "+6:b");
    assert_eq!(parse_ordinal("web", "web-10"), Some(10));
    for foreign in ["web-01", "web-x", "web", "other-1", "web-1-2"] {
        assert_eq!(parse_ordinal("web", foreign), None, "{foreign}");
    }
}

#[test]
fn claim_owners_match_retention_policy() {
    let template =
        json!([{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"]}}]);
    let policy = |deleted: &str, scaled: &str| {
        let policy = json!({"whenDeleted": deleted, "whenScaled": scaled});
        set(
            1,
            json!({
                "volumeClaimTemplates": template,
                "persistentVolumeClaimRetentionPolicy": policy,
            }),
        )
    };
    let kept = pod("0:a+");
    let condemned = pod("1:a+");
    let uids = |owners: Option<Vec<OwnerReference>>| {
        owners.map(|owners| owners.into_iter().map(|owner| owner.uid).collect::<Vec<_>>())
    };
    let owned = |uids: Vec<&str>| Some(uids.into_iter().map(str::to_owned).collect::<Vec<_>>());
    let unowned = Meta::default();
    let cases = [
        ("Retain", "Retain", &kept, None),
        ("Delete", "Retain", &kept, owned(vec!["set"])),
        ("Retain", "Delete", &kept, None),
        ("Retain", "Delete", &condemned, owned(vec!["web-1"])),
        ("Delete", "Delete", &kept, owned(vec!["set"])),
        ("Delete", "Delete", &condemned, owned(vec!["web-1"])),
    ];
    for (deleted, scaled, pod, expected) in cases {
        assert_eq!(
            uids(claims::desired_owners(&policy(deleted, scaled), pod, &unowned)),
            expected,
            "{deleted} {scaled} {}",
            pod.metadata.name
        );
    }
    let old: Meta = serde_json::from_value(
        json!({"ownerReferences": [{"kind": "StatefulSet", "name": "web", "uid": "earlier"}]}),
    )
    .unwrap();
    assert_eq!(
        claims::desired_owners(&policy("Delete", "Retain"), &kept, &old),
        None,
        "a PVC owned by an earlier set with the same name is not adopted"
    );
    let set = policy("Retain", "Delete");
    let stale = json!({
        "metadata": {
            "name": "data-web-0",
            "ownerReferences": [{"kind": "Pod", "name": "web-0", "uid": "earlier"}],
        },
    });
    let stale: Arc<Claim> = Arc::new(serde_json::from_value(stale).unwrap());
    assert_eq!(
        claims::find_blocker(&set, 0, &|_| Some(Arc::clone(&stale)), now()),
        Some(claims::Blocker::Stale)
    );
    assert_eq!(claims::find_blocker(&set, 0, &|_| None, now()), None);
}

#[test]
fn terminating_claim_blocks_its_pod_and_events_back_off() {
    let set = set(1, json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}]}));
    let reported = |second: &str| {
        let claim = json!({
            "metadata": {
                "name": "data-web-0",
                "deletionTimestamp": format!("2026-01-01T00:00:{second}Z"),
            },
        });
        let claim: Arc<Claim> = Arc::new(serde_json::from_value(claim).unwrap());
        decide_with(&set, "", &|_| Some(Arc::clone(&claim)))
    };
    assert_eq!(
        ["59", "58", "57", "56"].map(reported),
        ["0 waits for data-web-0", "0 waits for data-web-0", "", "0 waits for data-web-0"]
    );
}

#[test]
fn pod_gets_stable_identity_and_claim_volumes() {
    let set = set(
        1,
        json!({
            "serviceName": "svc",
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
        }),
    );
    let owner = Owner { key: STATEFUL_SETS, meta: &set.metadata };
    let template = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"volumes": [{"name": "data", "emptyDir": {}}, {"name": "tmp"}]},
    });
    let pod = build_pod(&set, owner, 3, "web-abc", &template);
    assert_eq!(
        (&pod["metadata"]["name"], &pod["spec"]["hostname"], &pod["spec"]["subdomain"]),
        (&json!("web-3"), &json!("web-3"), &json!("svc"))
    );
    assert_eq!(
        pod["metadata"]["labels"],
        json!({"app": "web", POD_NAME: "web-3", POD_INDEX: "3", REVISION_HASH: "web-abc"})
    );
    assert_eq!(
        pod["spec"]["volumes"],
        json!([
            {"name": "data", "persistentVolumeClaim": {"claimName": "data-web-3"}},
            {"name": "tmp"},
        ])
    );
    let (name, claim) = claims::build_claims(&set, 3).remove(0);
    assert_eq!(
        (name.as_str(), &claim["metadata"]["labels"]),
        ("data-web-3", &json!({"app": "web"}))
    );
}

#[test]
fn update_revision_becomes_current_revision_when_rollout_completes() {
    let set = set(2, json!({}));
    let status_for = |texts: &str| {
        let pods = pods(texts);
        status::status(
            &set,
            pods.iter().map(AsRef::as_ref),
            status::RevisionNames { current: "a", update: "b" },
            0,
            now(),
        )
    };
    let halfway = status_for("0:a+ 1:b+");
    assert_eq!(
        (&halfway["currentRevision"], &halfway["currentReplicas"], &halfway["updatedReplicas"]),
        (&json!("a"), &json!(1), &json!(1))
    );
    let done = status_for("0:b+ 1:b+");
    assert_eq!((&done["currentRevision"], &done["currentReplicas"]), (&json!("b"), &json!(2)));
    assert!(status::differs(&halfway, &done) && !status::differs(&done, &done));
}
