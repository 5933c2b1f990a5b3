//! The Volumes section of a pod or a pod template, and PersistentVolumeClaims.

use serde_json::Value;

use super::{
    Related,
    document::{Document, NONE, UNSET, entries, join_items, show, show_or},
    generic, metadata,
};
use crate::object::items;

/// How one type of volume source is described.
struct SourceLayout {
    /// The source's key in a volume.
    key: &'static str,
    title: &'static str,
    fields: &'static [SourceField],
}

/// A scalar field of a volume source.
struct SourceField {
    label: &'static str,
    key: &'static str,
    /// The text for an absent value.
    default: &'static str,
}

impl SourceField {
    const fn new(label: &'static str, key: &'static str, default: &'static str) -> Self {
        Self { label, key, default }
    }
}

const READ_ONLY: SourceField = SourceField::new("ReadOnly", "readOnly", "false");
const OPTIONAL: SourceField = SourceField::new("Optional", "optional", "false");

/// The Type line and the scalar fields of each volume source. Other sources are printed in the
/// generic form.
const SOURCES: &[SourceLayout] = &[
    SourceLayout {
        key: "configMap",
        title: "ConfigMap (a volume populated by a ConfigMap)",
        fields: &[SourceField::new("Name", "name", ""), OPTIONAL],
    },
    SourceLayout {
        key: "csi",
        title: "CSI (a Container Storage Interface (CSI) volume source)",
        fields: &[
            SourceField::new("Driver", "driver", ""),
            SourceField::new("FSType", "fsType", ""),
            READ_ONLY,
        ],
    },
    SourceLayout {
        key: "downwardAPI",
        title: "DownwardAPI (a volume populated by information about the pod)",
        fields: &[],
    },
    SourceLayout {
        key: "emptyDir",
        title: "EmptyDir (a temporary directory that shares a pod's lifetime)",
        fields: &[
            SourceField::new("Medium", "medium", ""),
            SourceField::new("SizeLimit", "sizeLimit", UNSET),
        ],
    },
    SourceLayout {
        key: "ephemeral",
        title: "EphemeralVolume (an inline specification for a volume that gets created and \
                deleted with the pod)",
        fields: &[],
    },
    SourceLayout {
        key: "hostPath",
        title: "HostPath (bare host directory volume)",
        fields: &[
            SourceField::new("Path", "path", ""),
            SourceField::new("HostPathType", "type", ""),
        ],
    },
    SourceLayout {
        key: "image",
        title: "Image (a container image or OCI artifact)",
        fields: &[
            SourceField::new("Reference", "reference", ""),
            SourceField::new("PullPolicy", "pullPolicy", ""),
        ],
    },
    SourceLayout {
        key: "nfs",
        title: "NFS (an NFS mount that lasts the lifetime of a pod)",
        fields: &[
            SourceField::new("Server", "server", ""),
            SourceField::new("Path", "path", ""),
            READ_ONLY,
        ],
    },
    SourceLayout {
        key: "persistentVolumeClaim",
        title: "PersistentVolumeClaim (a reference to a PersistentVolumeClaim in the same \
                namespace)",
        fields: &[SourceField::new("ClaimName", "claimName", ""), READ_ONLY],
    },
    SourceLayout {
        key: "projected",
        title: "Projected (a volume that contains injected data from multiple sources)",
        fields: &[],
    },
    SourceLayout {
        key: "secret",
        title: "Secret (a volume populated by a Secret)",
        fields: &[SourceField::new("SecretName", "secretName", ""), OPTIONAL],
    },
];

/// Adds the `Volumes` section. `level` is 1 in a template.
pub fn describe(document: &mut Document, level: usize, spec: &Value) {
    let volumes = items(&spec["volumes"]);
    if volumes.is_empty() {
        return document.field(level, "Volumes", NONE);
    }
    document.line(level, "Volumes:");
    for volume in volumes {
        document.line(1, &format!("{}{}:", " ".repeat(level), show(&volume["name"])));
        for (kind, source) in entries(volume).filter(|(key, _)| *key != "name") {
            let Some(layout) = SOURCES.iter().find(|layout| layout.key == kind) else {
                document.field(2, "Type", kind);
                generic::content(document, 2, source);
                continue;
            };
            document.field(2, "Type", layout.title);
            for field in layout.fields {
                document.field(2, field.label, show_or(&source[field.key], field.default));
            }
            nested_fields(document, kind, source);
        }
    }
}

fn nested_fields(document: &mut Document, kind: &str, source: &Value) {
    match kind {
        "csi" => document.list(2, "VolumeAttributes", metadata::pairs(&source["volumeAttributes"])),
        "downwardAPI" => {
            document.line(2, "Items:");
            for item in items(&source["items"]) {
                let from = show_or(
                    &item["fieldRef"]["fieldPath"],
                    &show(&item["resourceFieldRef"]["resource"]),
                );
                document.line(3, &format!("{from} -> {}", show(&item["path"])));
            }
        }
        "ephemeral" => {
            let claim = &source["volumeClaimTemplate"];
            document.value(2, "StorageClass", &claim["spec"]["storageClassName"]);
            document.value(2, "Volume", &claim["spec"]["volumeName"]);
            document.list(2, "Labels", metadata::pairs(&claim["metadata"]["labels"]));
            metadata::annotations(document, 2, &claim["metadata"]["annotations"]);
            storage(document, 2, claim);
        }
        "projected" => {
            for projection in items(&source["sources"]) {
                for (name, label) in [("secret", "SecretName"), ("configMap", "ConfigMapName")] {
                    if projection[name].is_object() {
                        document.value(2, label, &projection[name]["name"]);
                        document.field(2, "Optional", projection[name]["optional"] == true);
                    }
                }
                if projection["downwardAPI"].is_object() {
                    document.field(2, "DownwardAPI", true);
                }
                document.optional(
                    2,
                    "TokenExpirationSeconds",
                    &projection["serviceAccountToken"]["expirationSeconds"],
                );
            }
        }
        _ => {}
    }
}

/// Describes a PersistentVolumeClaim and lists the pods that use it.
pub fn claim(document: &mut Document, claim: &Value, related: &Related) {
    let meta = &claim["metadata"];
    let spec = &claim["spec"];
    metadata::identity(document, claim);
    document.field(0, "StorageClass", storage_class(claim));
    match &meta["deletionTimestamp"] {
        Value::Null => document.value(0, "Status", &claim["status"]["phase"]),
        deleted => {
            document.field(0, "Status", format!("Terminating (lasts {})", document.age(deleted)));
        }
    }
    document.value(0, "Volume", &spec["volumeName"]);
    metadata::labels_and_annotations(document, claim);
    document.field(0, "Finalizers", format!("[{}]", join_items(&meta["finalizers"], " ")));
    storage(document, 0, claim);
    let uses_claim = |pod: &&Value| {
        let owns_claim = items(&meta["ownerReferences"])
            .iter()
            .any(|owner| owner["uid"] == pod["metadata"]["uid"]);
        owns_claim
            || items(&pod["spec"]["volumes"])
                .iter()
                .any(|volume| volume["persistentVolumeClaim"]["claimName"] == meta["name"])
    };
    document.list(
        0,
        "Used By",
        related.pods.iter().flatten().filter(uses_claim).map(|pod| show(&pod["metadata"]["name"])),
    );
    let dates = [("LastProbeTime", "lastProbeTime"), ("LastTransitionTime", "lastTransitionTime")];
    metadata::conditions_table(document, items(&claim["status"]["conditions"]), &dates);
}

/// The class of a claim; the deprecated annotation takes precedence.
pub fn storage_class(claim: &Value) -> String {
    let annotation = &claim["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
    show_or(annotation, &show(&claim["spec"]["storageClassName"]))
}

fn storage(document: &mut Document, level: usize, claim: &Value) {
    const MODES: [(&str, &str); 4] = [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ];
    let spec = &claim["spec"];
    let status = &claim["status"];
    let modes = MODES
        .iter()
        .filter(|(name, _)| items(&status["accessModes"]).iter().any(|mode| mode == name));
    document.value(level, "Capacity", &status["capacity"]["storage"]);
    document.field(
        level,
        "Access Modes",
        modes.map(|(_, short)| *short).collect::<Vec<_>>().join(","),
    );
    document.optional(level, "VolumeMode", &spec["volumeMode"]);
    let source = &spec["dataSource"];
    if source.is_object() {
        document.line(level, "DataSource:");
        document.optional(level + 1, "APIGroup", &source["apiGroup"]);
        document.value(level + 1, "Kind", &source["kind"]);
        document.value(level + 1, "Name", &source["name"]);
    }
}
