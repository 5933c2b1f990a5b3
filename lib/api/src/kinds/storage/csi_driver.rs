//! The strategy for CSIDriver objects.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    kinds::{
        common::{AGE, NAME, age, column, default, ensure_map, items, join_or_none, name},
        kind::Kind,
        service_account, warnings,
    },
    object::meta,
};

pub static CSI_DRIVER: Kind = Kind {
    defaults: |object| {
        let Some(spec) = ensure_map(object, "spec") else { return };
        default(spec, "attachRequired", true);
        for field in ["podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount"] {
            default(spec, field, false);
        }
        default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
        default(spec, "volumeLifecycleModes", json!(["Persistent"]));
    },
    // The generation stays unset until the first spec change.
    prepare_for_create: |object, _| drop(meta::remove(object, "generation")),
    validate: |object, errors| {
        let spec = At::root(object).get("spec");
        spec.get("fsGroupPolicy").one_of(&["File", "None", "ReadWriteOnceWithFSType"], errors);
        let modes = spec.get("volumeLifecycleModes");
        for mode in modes.elements() {
            At::new(mode.value, &modes.path).one_of(&["Persistent", "Ephemeral"], errors);
        }
        check_tokens(&spec, errors);
        let period = spec.get("nodeAllocatableUpdatePeriodSeconds");
        if period.number().is_some_and(|seconds| seconds < 10) {
            period.invalid("must be greater than or equal to 10 seconds", errors);
        }
        let in_secrets = spec.get("serviceAccountTokenInSecrets");
        if in_secrets.is_set() && spec.get("tokenRequests").is_empty() {
            in_secrets.invalid(
                "serviceAccountTokenInSecrets is set but no tokenRequests are specified",
                errors,
            );
        }
    },
    validate_update: |new, old, errors| {
        for (field, error_path) in [
            ("attachRequired", "spec.attachedRequired"),
            ("volumeLifecycleModes", "spec.volumeLifecycleModes"),
        ] {
            At::new(&new["spec"][field], error_path)
                .immutable(&At::new(&old["spec"][field], ""), errors);
        }
    },
    columns: &[
        NAME,
        column("AttachRequired", "boolean", 0, "Whether volumes are attached to nodes."),
        column(
            "PodInfoOnMount",
            "boolean",
            0,
            "Whether the driver receives pod information on mount.",
        ),
        column(
            "StorageCapacity",
            "boolean",
            0,
            "Whether the scheduler considers storage capacity.",
        ),
        column("TokenRequests", "string", 0, "Audiences of the tokens that the driver receives."),
        column("RequiresRepublish", "boolean", 0, "Whether volumes are republished periodically."),
        column("Modes", "string", 0, "Supported volume lifecycle modes."),
        AGE,
    ],
    cells: |object, now| {
        let spec = &object["spec"];
        let flag = |field: &str, fallback: bool| json!(spec[field].as_bool().unwrap_or(fallback));
        let tokens = match spec["tokenRequests"].as_array() {
            None => "<unset>".to_owned(),
            Some(tokens) => {
                let audiences: Vec<_> =
                    tokens.iter().filter_map(|token| token["audience"].as_str()).collect();
                audiences.join(",")
            }
        };
        let modes = join_or_none(
            items(spec, "/volumeLifecycleModes").filter_map(Value::as_str).map(str::to_owned),
        );
        vec![
            name(object),
            flag("attachRequired", true),
            flag("podInfoOnMount", false),
            flag("storageCapacity", false),
            json!(tokens),
            flag("requiresRepublish", false),
            json!(modes),
            age(object, now),
        ]
    },
    warnings: warnings::for_csi_driver,
    ..Kind::WITH_GENERATION
};

fn check_tokens(spec: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for token in spec.items("tokenRequests") {
        let audience = token.get("audience");
        if !seen.insert(audience.text().to_owned()) {
            audience.duplicate(errors);
            continue;
        }
        service_account::check_token_expiration(&token.get("expirationSeconds"), errors);
    }
}
