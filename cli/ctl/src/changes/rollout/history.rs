//! The revisions of a workload: the ReplicaSets of a Deployment, and the ControllerRevisions of the
//! other kinds.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use kontiki_api::{
    object::meta,
    resources::{CONTROLLER_REVISIONS, REPLICA_SETS},
};
use kontiki_proto::api::PatchType;
use serde_json::{Map, Value, json};

use crate::{
    changes::{apply::configuration::LAST_APPLIED, readiness, requests, three_way::Patch},
    discovery::ResourceType,
    object::Object,
    output,
    session::Session,
    table,
};

const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
/// Annotations that belong to a Deployment or ReplicaSet itself, and not to a revision.
const UNVERSIONED_ANNOTATIONS: [&str; 5] = [
    LAST_APPLIED,
    readiness::REVISION,
    "deployment.kubernetes.io/revision-history",
    "deployment.kubernetes.io/desired-replicas",
    "deployment.kubernetes.io/max-replicas",
];

/// Revisions by their number.
pub type Revisions = BTreeMap<i64, Object>;

/// Lists the revisions that the workload owns.
pub async fn list_revisions(session: &Session, workload: &Object) -> Result<Revisions> {
    let resource =
        if workload.resource.kind == "Deployment" { &REPLICA_SETS } else { &CONTROLLER_REVISIONS };
    let selected =
        requests::list_selected(session, workload, &ResourceType::builtin(resource)).await?;
    let with_revision_number = |object: Object| {
        Some((object.value["revision"].as_i64().or(readiness::revision(&object.value))?, object))
    };
    Ok(selected
        .into_iter()
        .filter(|object| requests::is_owned_by(object, workload))
        .filter_map(with_revision_number)
        .collect())
}

/// The table of `rollout history`.
pub fn table(revisions: &Revisions) -> String {
    if revisions.is_empty() {
        return "No rollout history found.".to_owned();
    }
    let mut text = "REVISION\tCHANGE-CAUSE\n".to_owned();
    for (number, revision) in revisions {
        let cause =
            meta::annotation(&revision.value, CHANGE_CAUSE).filter(|cause| !cause.is_empty());
        text += &format!("{number}\t{}\n", output::escape_cell(cause.unwrap_or("<none>")));
    }
    table::align(&text, 0, 2)
}

/// The pod template of a revision.
pub fn template(revision: &Object) -> Value {
    let source = revision.value.get("data").unwrap_or(&revision.value);
    let mut template = source["spec"]["template"].as_object().cloned().unwrap_or_default();
    template.remove("$patch");
    template.into()
}

/// The pod template as `rollout history --revision` shows it.
pub fn annotated_template(revision: &Object) -> Value {
    let mut template = template(revision);
    if let Some(cause) = meta::annotation(&revision.value, CHANGE_CAUSE)
        .filter(|_| revision.resource.kind == "ReplicaSet")
    {
        template["metadata"]["annotations"][CHANGE_CAUSE] = cause.into();
    }
    template
}

/// Returns revision `number`, or the previous revision if `number` is 0.
pub fn find_revision<'a>(
    revisions: &'a Revisions,
    number: i64,
    workload: &Object,
) -> Result<&'a Object> {
    match (number, workload.resource.kind.as_str()) {
        (0, "Deployment") => revisions.values().nth_back(1).with_context(|| {
            format!("no rollout history found for deployment {:?}", workload.name())
        }),
        (0, _) => revisions.values().nth_back(1).context("no last revision to roll back to"),
        _ => revisions
            .get(&number)
            .with_context(|| format!("unable to find specified revision {number} in history")),
    }
}

/// The patch that rolls a workload back to a revision; `None` if it already has that template.
pub fn rollback_patch(workload: &Value, revision: &Object) -> Option<Patch> {
    let mut template = template(revision);
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove("pod-template-hash");
    }
    if template == workload["spec"]["template"] {
        return None;
    }
    let mut operations =
        vec![json!({"op": "replace", "path": "/spec/template", "value": template})];
    if workload["kind"] == "Deployment" {
        let annotations = |object: &Value, unversioned: bool| -> Map<String, Value> {
            let mut annotations =
                object["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
            // The Deployment controller's `kontiki.io/` settings and ReplicaSet markers are not
            // part of a revision either.
            annotations.retain(|key, _| {
                (UNVERSIONED_ANNOTATIONS.contains(&key.as_str()) || key.starts_with("kontiki.io/"))
                    == unversioned
            });
            annotations
        };
        let annotations: Map<_, _> = annotations(workload, true)
            .into_iter()
            .chain(annotations(&revision.value, false))
            .collect();
        operations
            .push(json!({"op": "add", "path": "/metadata/annotations", "value": annotations}));
    }
    Some(Patch { type_: PatchType::JsonPatch, body: operations.into() })
}
