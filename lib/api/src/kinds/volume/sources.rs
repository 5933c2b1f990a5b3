//! Validation of volume sources and their required fields. Pods and PersistentVolumes share most
//! source types.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Map, Value, json};

use super::paths;
use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::common::default,
    names,
};

const HOST_PATH_TYPES: &[&str] = &[
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
const AZURE_KINDS: &[&str] = &["Dedicated", "Managed", "Shared"];
const AZURE_CACHING: &[&str] = &["None", "ReadOnly", "ReadWrite"];
const AZURE_MANAGED: &str = "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
const AZURE_BLOB: &str =
    "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";
/// Maximum length of a CSI driver name.
const DRIVER_BYTES_MAX: usize = 63;
const LUN_OR_PARTITION_MAX: i64 = 255;
/// Maximum length of `<volume name>:<target portal>`, the iSCSI interface name used with a custom
/// `initiatorName`.
const PORTAL_BYTES_MAX: usize = 64;
/// Formats of iSCSI initiator and target names, by prefix (RFC 3720 section 3.2.6.3).
#[expect(clippy::expect_used, reason = "constant expressions, compiled by a test")]
static ISCSI_NAMES: LazyLock<[(&str, Regex); 3]> = LazyLock::new(|| {
    [
        ("iqn", r"^iqn\.\d{4}-\d{2}\.([[:alnum:]\-.]+)(:[^,;*&$|\s]+)$"),
        ("eui", r"^eui.[[:alnum:]]{16}$"),
        ("naa", r"^naa.[[:alnum:]]{32}$"),
    ]
    .map(|(prefix, text)| (prefix, Regex::new(text).expect("a valid expression")))
});

/// The field name in the error for a second volume source, with Kubernetes' irregular spellings.
#[must_use]
pub fn duplicate_source_field(kind: &str) -> &str {
    match kind {
        "cephfs" => "cephFS",
        "downwardAPI" => "downwarAPI",
        kind => kind,
    }
}

/// Validates a volume source. `is_persistent` is true for a PersistentVolume and false for a pod
/// volume.
pub fn check(kind: &str, source: &At<'_>, is_persistent: bool, errors: &mut Errors) {
    match kind {
        "hostPath" | "local" => check_path(source, errors),
        "nfs" => {
            source.require_fields(&["server", "path"], errors);
            if !source.get("path").text().starts_with('/') {
                source.get("path").invalid_string("must be an absolute path", errors);
            }
        }
        "gitRepo" => {
            source.require_fields(&["repository"], errors);
            paths::check_relative(&source.get("directory"), errors);
        }
        "gcePersistentDisk" | "awsElasticBlockStore" => {
            source.require_fields(
                &[if kind.starts_with('g') { "pdName" } else { "volumeID" }],
                errors,
            );
            check_lun_or_partition(&source.get("partition"), 1, errors);
        }
        "glusterfs" => {
            source.require_fields(&["endpoints", "path"], errors);
            check_endpoints_namespace(&source.get("endpointsNamespace"), errors);
        }
        "flocker" => check_flocker(source, errors),
        "rbd" => source.require_fields(&["monitors", "image"], errors),
        "cephfs" => source.require_fields(&["monitors"], errors),
        "scaleIO" => source.require_fields(&["gateway", "system", "volumeName"], errors),
        "vsphereVolume" => source.require_fields(&["volumePath"], errors),
        "photonPersistentDisk" => source.require_fields(&["pdID"], errors),
        "portworxVolume" => source.require_fields(&["volumeID"], errors),
        "cinder" => {
            source.require_fields(&["volumeID"], errors);
            check_secret_ref(&source.get("secretRef"), is_persistent, errors);
        }
        "storageos" => {
            source.get("volumeName").require_valid_name(names::dns_label, errors);
            source.get("volumeNamespace").validate_if_non_empty(names::dns_label, errors);
            check_secret_ref(&source.get("secretRef"), is_persistent, errors);
        }
        "quobyte" => check_quobyte(source, errors),
        "iscsi" => check_iscsi(source, is_persistent, errors),
        "fc" => check_fibre_channel(source, errors),
        "flexVolume" => check_flex(source, errors),
        "azureFile" => {
            source.require_fields(&["secretName", "shareName"], errors);
            if source.get("secretNamespace").value == "" {
                source.get("secretNamespace").required("", errors);
            }
        }
        "azureDisk" => check_azure_disk(source, errors),
        "csi" if is_persistent => check_persistent_csi(source, errors),
        "csi" => {
            check_driver(&source.get("driver"), errors);
            let secret = source.get("nodePublishSecretRef");
            if secret.is_set() && secret.get("name").must_be_set(errors) {
                secret
                    .get("name")
                    .with_path(source.path.field("name"))
                    .validate_if_non_empty(names::dns_subdomain, errors);
            }
        }
        _ => {}
    }
}

/// Validates a `hostPath` or `local` source. The type is checked only if the path is set.
fn check_path(source: &At<'_>, errors: &mut Errors) {
    let path = source.get("path");
    if path.must_be_set(errors) {
        paths::check_no_backsteps(&path, errors);
        source.get("type").one_of(HOST_PATH_TYPES, errors);
    }
}

fn check_lun_or_partition(number: &At<'_>, reported_min: i64, errors: &mut Errors) {
    if number.number().is_some_and(|number| !(0..=LUN_OR_PARTITION_MAX).contains(&number)) {
        number.invalid(
            format!("must be between {reported_min} and {LUN_OR_PARTITION_MAX}, inclusive"),
            errors,
        );
    }
}

fn check_endpoints_namespace(namespace: &At<'_>, errors: &mut Errors) {
    if namespace.value == "" {
        namespace
            .invalid("if the endpointnamespace is set, it must be a valid namespace name", errors);
    }
    namespace.validate_if_non_empty(names::dns_label, errors);
}

/// Validates a reference to a Secret with storage credentials. A PersistentVolume must also specify
/// the namespace.
fn check_secret_ref(secret: &At<'_>, is_persistent: bool, errors: &mut Errors) {
    if secret.is_set() {
        secret
            .require_fields(if is_persistent { &["name", "namespace"] } else { &["name"] }, errors);
    }
}

fn check_flocker(source: &At<'_>, errors: &mut Errors) {
    let name = source.get("datasetName");
    let uuid = source.get("datasetUUID");
    match (name.is_empty(), uuid.is_empty()) {
        (true, true) => source.required("one of datasetName and datasetUUID is required", errors),
        (false, false) => {
            source.invalid_value(
                &json!("resource"),
                "datasetName and datasetUUID can not be specified simultaneously",
                errors,
            );
        }
        _ => {}
    }
    if name.text().contains('/') {
        name.invalid("must not contain '/'", errors);
    }
}

fn check_quobyte(source: &At<'_>, errors: &mut Errors) {
    const REGISTRY_FORMAT_DETAIL: &str =
        "must be a host:port pair or multiple pairs separated by commas";
    const TENANT_BYTES_MAX: usize = 64;
    let registry = source.get("registry");
    let tenant = source.get("tenant");
    if registry.is_empty() {
        registry.required(REGISTRY_FORMAT_DETAIL, errors);
    } else if tenant.len() > TENANT_BYTES_MAX {
        tenant.required("must be a UUID and may not exceed a length of 64 characters", errors);
    } else {
        let is_pair = |pair: &str| {
            pair.rsplit_once(':')
                .is_some_and(|(host, _)| !host.contains(':') || host.starts_with('['))
        };
        for _ in registry.text().split(',').filter(|pair| !is_pair(pair)) {
            registry.invalid(REGISTRY_FORMAT_DETAIL, errors);
        }
    }
    source.require_fields(&["volume"], errors);
}

fn check_iscsi(source: &At<'_>, is_persistent: bool, errors: &mut Errors) {
    source.require_fields(&["targetPortal"], errors);
    let name = source.get("iqn");
    let initiator = source.get("initiatorName");
    if name.must_be_set(errors) {
        check_iscsi_name(&name, is_persistent, errors);
    }
    check_lun_or_partition(&source.get("lun"), 0, errors);
    let uses_chap = ["chapAuthDiscovery", "chapAuthSession"]
        .iter()
        .any(|field| *source.get(field).value == json!(true));
    let secret = source.get("secretRef");
    if uses_chap && secret.is_absent() {
        secret.required("", errors);
    }
    if is_persistent && secret.is_set() {
        secret.require_fields(&["name"], errors);
    }
    if initiator.is_set() {
        check_iscsi_name(
            &initiator.with_path(source.path.field("initiatorname")),
            is_persistent,
            errors,
        );
    }
}

/// Limits the combined length of the volume name and iSCSI target portal if `initiatorName` is set.
/// Reports the error at `error_at`.
pub fn check_iscsi_portal(name: &str, source: &At<'_>, error_at: &At<'_>, errors: &mut Errors) {
    if source.get("initiatorName").is_set()
        && name.len() + 1 + source.get("targetPortal").len() > PORTAL_BYTES_MAX
    {
        let detail = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 \
                      characters if iscsi.initiatorName is specified.";
        error_at.invalid(detail, errors);
    }
}

fn check_iscsi_name(name: &At<'_>, is_persistent: bool, errors: &mut Errors) {
    match ISCSI_NAMES.iter().find(|(prefix, _)| name.text().starts_with(prefix)) {
        None if is_persistent => name.invalid("must be valid format", errors),
        None => name.invalid("must be valid format starting with iqn, eui, or naa", errors),
        Some((_, format)) if !format.is_match(name.text()) => {
            name.invalid("must be valid format", errors);
        }
        Some(_) => {}
    }
}

fn check_fibre_channel(source: &At<'_>, errors: &mut Errors) {
    let targets = source.get("targetWWNs");
    let ids = source.get("wwids");
    let lun = source.get("lun");
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => {
            targets.required("must specify either targetWWNs or wwids, but not both", errors);
        }
        (false, false) => {
            targets.invalid("targetWWNs and wwids can not be specified simultaneously", errors);
        }
        _ => {}
    }
    if !targets.is_empty() {
        if lun.is_absent() {
            lun.required("lun is required if targetWWNs is specified", errors);
        }
        check_lun_or_partition(&lun, 0, errors);
    }
}

fn check_flex(source: &At<'_>, errors: &mut Errors) {
    source.require_fields(&["driver"], errors);
    for (key, option) in source.entries("options") {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            option.invalid_value(
                &json!(key),
                "kubernetes.io and k8s.io namespaces are reserved",
                errors,
            );
        }
    }
}

fn check_azure_disk(source: &At<'_>, errors: &mut Errors) {
    source.require_fields(&["diskName", "diskURI"], errors);
    let kind = source.get("kind");
    let disk_uri = source.get("diskURI");
    source.get("cachingMode").one_of(AZURE_CACHING, errors);
    kind.one_of(AZURE_KINDS, errors);
    let (prefix, format) = if kind.text() == "Managed" {
        ("/subscriptions/", AZURE_MANAGED)
    } else {
        ("https://", AZURE_BLOB)
    };
    if kind.is_set() && !disk_uri.text().starts_with(prefix) {
        errors.push(FieldError::not_supported(&disk_uri.path, &json!(disk_uri.text()), &[format]));
    }
}

/// Validates a CSI or DRA driver name.
pub fn check_driver(driver: &At<'_>, errors: &mut Errors) {
    if driver.must_be_set(errors) {
        driver.max_bytes(DRIVER_BYTES_MAX, errors);
        names::dns_subdomain(&driver.text().to_lowercase())
            .into_iter()
            .for_each(|reason| driver.invalid(reason, errors));
    }
}

fn check_persistent_csi(source: &At<'_>, errors: &mut Errors) {
    check_driver(&source.get("driver"), errors);
    source.require_fields(&["volumeHandle"], errors);
    let secrets = [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ];
    for secret in secrets.map(|field| source.get(field)).iter().filter(|secret| secret.is_set()) {
        secret.get("name").require_valid_name(names::dns_subdomain, errors);
        secret.get("namespace").require_valid_name(names::dns_label, errors);
    }
}

/// Applies the volume source defaults shared by PersistentVolume specs and pod volumes.
pub fn set_defaults(volume_source: &mut Map<String, Value>) {
    for (kind, values) in [
        ("hostPath", &[("type", "")][..]),
        ("iscsi", &[("iscsiInterface", "default")]),
        ("rbd", &[("pool", "rbd"), ("user", "admin"), ("keyring", "/etc/ceph/keyring")]),
        ("scaleIO", &[("storageMode", "ThinProvisioned"), ("fsType", "xfs")]),
        ("azureDisk", &[("cachingMode", "ReadWrite"), ("kind", "Shared"), ("fsType", "ext4")]),
    ] {
        let Some(source) = volume_source.get_mut(kind).and_then(Value::as_object_mut) else {
            continue;
        };
        values.iter().for_each(|(field, value)| default(source, field, *value));
        if kind == "azureDisk" {
            default(source, "readOnly", false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_sources_require_valid_fields() {
        let first_error = |kind: &str, source: Value, is_persistent: bool| {
            let mut errors = Vec::new();
            check(kind, &At::new(&source, kind), is_persistent, &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        for (kind, source, is_persistent, error) in [
            (
                "hostPath",
                json!({"path": "/a/../b"}),
                false,
                "hostPath.path: Invalid value: \"/a/../b\": must not contain '..'",
            ),
            (
                "nfs",
                json!({"server": "s", "path": "x"}),
                false,
                "nfs.path: Invalid value: \"x\": must be an absolute path",
            ),
            (
                "iscsi",
                json!({"targetPortal": "a", "iqn": "iqn.2001-04.com.example:disk", "lun": 256}),
                false,
                "iscsi.lun: Invalid value: 256: must be between 0 and 255, inclusive",
            ),
            (
                "iscsi",
                json!({"targetPortal": "a", "iqn": "x"}),
                false,
                "iscsi.iqn: Invalid value: \"x\": must be valid format starting with iqn, eui, or \
                 naa",
            ),
            ("csi", json!({"driver": "A.b"}), true, "csi.volumeHandle: Required value"),
            ("csi", json!({"driver": "A.b"}), false, ""),
            (
                "fc",
                json!({"targetWWNs": ["a"]}),
                false,
                "fc.lun: Required value: lun is required if targetWWNs is specified",
            ),
            (
                "cinder",
                json!({"volumeID": "v", "secretRef": {"name": "s"}}),
                true,
                "cinder.secretRef.namespace: Required value",
            ),
            (
                "flexVolume",
                json!({"driver": "d", "options": {"a.k8s.io/b": "c"}}),
                false,
                "flexVolume.options[a.k8s.io/b]: Invalid value: \"a.k8s.io/b\": kubernetes.io and \
                 k8s.io namespaces are reserved",
            ),
        ] {
            assert_eq!(first_error(kind, source, is_persistent), error);
        }
    }
}
