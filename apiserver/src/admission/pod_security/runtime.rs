//! Kontiki's addition to the `baseline` level: forbids RuntimeClasses with the handler `process`.
//! Their pods can read the node's file system, like a pod with a `hostPath` volume.

use kontiki_api::{object::text, registry, resources::RUNTIME_CLASSES, status::Status};
use serde_json::Value;

use super::pod::{Pod, Violation, violation};
use crate::storage::Storage;

/// The kubelet's handler for plain processes.
const PROCESS_HANDLER: &str = "process";

/// The runtime that a pod's RuntimeClass selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Runtime {
    /// Containers from images. Also the runtime of a pod without a RuntimeClass.
    #[default]
    Containers,
    /// Plain processes.
    Processes,
    /// The RuntimeClass does not exist, so the pod's handler cannot be determined.
    Unknown,
}

impl Runtime {
    /// The runtime that a RuntimeClass selects. `class` is `None` if the RuntimeClass was not
    /// found.
    pub fn from_class(class: Option<&Value>) -> Self {
        match class.map(|class| text(class, "/handler")) {
            Some(PROCESS_HANDLER) => Self::Processes,
            Some(_) => Self::Containers,
            None => Self::Unknown,
        }
    }

    /// Determines the runtime of a pod or template with a consistent read, because the cache may
    /// still hold a deleted RuntimeClass of the same name.
    pub async fn read(storage: &Storage, object: &Value) -> Result<Self, Status> {
        let name = class_name(object);
        if name.is_empty() {
            return Ok(Self::Containers);
        }
        let resource = registry::find_by_key(&RUNTIME_CLASSES).ok_or_else(Status::no_such_path)?;
        match storage.get(resource, "", name).await {
            Ok(class) => Ok(Self::from_class(Some(&class.encoded.value_without_owners()))),
            Err(status) if status.code == 404 => Ok(Self::Unknown),
            Err(status) => Err(status),
        }
    }

    /// Determines a pod's runtime by looking up its RuntimeClass in `classes`.
    pub fn find(classes: &[Value], pod: &Value) -> Self {
        match class_name(pod) {
            "" => Self::Containers,
            name => {
                Self::from_class(classes.iter().find(|class| text(class, "/metadata/name") == name))
            }
        }
    }
}

fn class_name(object: &Value) -> &str {
    text(object, "/spec/runtimeClassName")
}

pub fn check(pod: &Pod<'_>) -> Option<Violation> {
    let name = text(pod.spec, "/runtimeClassName");
    match pod.runtime {
        Runtime::Containers => None,
        Runtime::Processes => violation(
            "plain processes",
            format!(
                "RuntimeClass {name:?} has the handler {PROCESS_HANDLER:?}, which exposes the \
                 node's file system"
            ),
        ),
        Runtime::Unknown => violation(
            "unknown runtime",
            format!("RuntimeClass {name:?} does not exist, so its handler cannot be checked"),
        ),
    }
}
