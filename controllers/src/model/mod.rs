//! Projections of API objects with only the fields that the controllers read, decoded once per
//! change and shared.

mod condition;
pub mod condition_type;
mod decode;
mod pod;
mod selector;
mod strategy;
mod template;
mod workload;

use std::{collections::BTreeMap, sync::LazyLock};

use jiff::Timestamp;
use kontiki_client::{
    projection::{Shared, Update},
    reflector::ObjectKey,
};
use serde::{Deserialize, Deserializer, Serialize};

pub(crate) use self::{
    condition::skip_malformed,
    decode::{is_zero, open_enum, or_default},
};
pub use self::{
    condition::{Condition, ConditionStatus, conditions},
    pod::{
        Container, ContainerStatus, Pod, PodIp, PodPhase, PodResourceClaim, PodSpec, PodStatus,
        Resources, RestartPolicy, Terminated, Volume,
    },
    selector::{Operator, Requirement, Selector},
    strategy::{IntOrString, Rounding, StrategyType, UpdateStrategy},
    template::{AnyVolume, TemplateSpec},
    workload::{ReplicationController, Workload, WorkloadSpec, WorkloadStatus},
};

pub type Labels = BTreeMap<String, String>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OwnerReference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    /// Whether the owner is the object's managing controller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub controller: Option<bool>,
    /// Whether foreground deletion of the owner waits for the object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_owner_deletion: Option<bool>,
}

/// The fields of `ObjectMeta` that the controllers read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Meta {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub generation: i64,
    pub resource_version: String,
    pub creation_timestamp: Option<Timestamp>,
    /// The end of the deletion grace period.
    pub deletion_timestamp: Option<Timestamp>,
    pub deletion_grace_period_seconds: Option<i64>,
    pub labels: Shared<Labels>,
    /// Excludes kubectl's `last-applied-configuration`.
    #[serde(deserialize_with = "annotations")]
    pub annotations: Shared<Labels>,
    pub finalizers: Vec<String>,
    #[serde(deserialize_with = "shared_list")]
    pub owner_references: Shared<Vec<OwnerReference>>,
}

fn annotations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Shared<Labels>, D::Error> {
    let mut annotations = Option::<Labels>::deserialize(deserializer)?.unwrap_or_default();
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    Ok(annotations.into())
}

/// Decodes a list without spare capacity. A growing `Vec` allocates at least four items, and most
/// lists in a pod have one.
fn exact_capacity<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let mut items = Vec::<T>::deserialize(deserializer)?;
    // `shrink_to_fit` does not help: the allocator keeps a block that stays at least half full.
    let mut exact = Vec::with_capacity(items.len());
    exact.append(&mut items);
    Ok(exact)
}

fn shared_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Shared<Vec<T>>, D::Error> {
    exact_capacity::<D, T>(deserializer).map(Shared::from)
}

/// Truncates to whole seconds, the precision of API timestamps.
pub fn truncate_to_seconds(now: Timestamp) -> Timestamp {
    Timestamp::from_second(now.as_second()).unwrap_or(now)
}

/// An API object with metadata.
pub trait Object: Sized + Send + Sync + 'static {
    fn metadata(&self) -> &Meta;

    /// Builds the object from the watch cache's sections. `None` makes the informer deserialize it.
    fn project(_: &Update<'_, Self>) -> Option<Self> {
        None
    }
}

macro_rules! objects {
    ($($kind:ty),* $(,)?) => {
        $(impl $crate::model::Object for $kind {
            fn metadata(&self) -> &$crate::model::Meta {
                &self.metadata
            }
        })*
    };
}
pub(crate) use objects;

objects!(PartialObjectMetadata, Workload);

impl Meta {
    /// A copy without labels and annotations.
    pub fn without_labels_and_annotations(&self) -> Self {
        static EMPTY: LazyLock<Shared<Labels>> = LazyLock::new(Shared::default);
        Self { labels: EMPTY.clone(), annotations: EMPTY.clone(), ..self.clone() }
    }

    /// The object's cache key: its namespace and name.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace.clone(), self.name.clone())
    }

    /// The owner that manages the object.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owner_references.iter().find(|owner| owner.controller == Some(true))
    }

    /// Whether deletion has been requested.
    pub fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    pub fn has_finalizer(&self, name: &str) -> bool {
        self.finalizers.iter().any(|finalizer| finalizer == name)
    }

    /// A label's value; empty if absent.
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }

    /// An annotation's value; empty if absent.
    pub fn annotation(&self, name: &str) -> &str {
        self.annotations.get(name).map_or("", String::as_str)
    }

    /// Whether the object's controller has this UID.
    pub fn is_controlled_by(&self, uid: &str) -> bool {
        self.controller().is_some_and(|owner| owner.uid == uid)
    }
}

/// An object of which only the metadata is decoded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct PartialObjectMetadata {
    pub metadata: Meta,
}
