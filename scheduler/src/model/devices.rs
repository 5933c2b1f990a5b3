//! The DRA objects (devices that nodes publish and pods claim), parsed once per change.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use std::{collections::BTreeMap, sync::Arc};

use kontiki_api::{
    device_selector::{Attribute, Device as Selectable, Selector},
    kinds::pod::DEVICE_CLASS_RESOURCE,
    node_selector::NodeSelector,
    taint::{Taint, Toleration},
};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::{EXTENDED_RESOURCE_CLAIM, Labels, Meta};

/// What a driver offers: part of a pool.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ResourceSlice {
    /// What all objects have.
    pub metadata: Meta,
    /// The offer.
    pub spec: SliceSpec,
}

/// An offer.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SliceSpec {
    /// Name of the driver.
    pub driver: String,
    /// The pool.
    pub pool: Pool,
    /// Where the devices can be used.
    #[serde(flatten)]
    pub place: Place,
    /// Whether each device says that itself.
    pub per_device_node_selection: Option<bool>,
    /// The devices.
    #[serde(deserialize_with = "super::list")]
    pub devices: Vec<Device>,
    /// What several devices take from.
    #[serde(deserialize_with = "super::list")]
    pub shared_counters: Vec<CounterSet>,
}

impl SliceSpec {
    /// Whether a node can use any of the devices, or needs to know of what they share.
    pub fn concerns(&self, name: &str, labels: &Labels) -> bool {
        let each = || self.devices.iter().any(|device| device.place.includes(name, labels));
        !self.shared_counters.is_empty()
            || if self.per_device_node_selection == Some(true) { each() } else { self.place.includes(name, labels) }
    }
}

/// Devices that belong together.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pool {
    /// Name.
    pub name: String,
    /// Slices of an earlier generation no longer count.
    pub generation: i64,
    /// Slices of this generation.
    pub resource_slice_count: i64,
}

/// Where devices can be used: nowhere, unless one of these says so.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Place {
    /// On that node.
    pub node_name: Option<String>,
    /// On nodes that this selects.
    pub node_selector: Option<Value>,
    /// On all nodes.
    pub all_nodes: Option<bool>,
}

impl Place {
    /// Whether a node can use them.
    pub fn includes(&self, name: &str, labels: &Labels) -> bool {
        let selects = |selector: &Value| selects(selector, name, labels);
        self.all_nodes == Some(true)
            || self.node_name.as_deref() == Some(name)
            || self.node_selector.as_ref().is_some_and(selects)
    }
}

/// Whether a node selector takes a node.
pub fn selects(selector: &Value, name: &str, labels: &Labels) -> bool {
    NodeSelector::parse(selector).is_some_and(|selector| selector.matches(name, labels))
}

/// A device.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Device {
    /// Name within the pool.
    pub name: String,
    /// What is known of it.
    pub attributes: BTreeMap<String, Attribute>,
    /// What it has.
    pub capacity: BTreeMap<String, Capacity>,
    /// Whether several claims may have it at the same time, as far as its capacity lasts.
    pub allow_multiple_allocations: Option<bool>,
    /// What must be true before a pod that gets it is bound; its driver says when it is.
    #[serde(deserialize_with = "super::list")]
    pub binding_conditions: Vec<String>,
    /// What says that this will not come true.
    #[serde(deserialize_with = "super::list")]
    pub binding_failure_conditions: Vec<String>,
    /// Whether only the node can use it for which it was given to a claim.
    pub binds_to_node: Option<bool>,
    /// Where it can be used, if it says so itself.
    #[serde(flatten)]
    pub place: Place,
    /// What it takes from the pool while somebody has it.
    #[serde(deserialize_with = "super::list")]
    pub consumes_counters: Vec<CounterSet>,
    /// Why not everybody wants it.
    #[serde(deserialize_with = "super::list")]
    pub taints: Vec<Taint>,
}

/// An amount of something that a device has.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Capacity {
    /// The amount.
    pub value: String,
    /// In which amounts it is given to claims that share the device.
    pub request_policy: Option<RequestPolicy>,
}

/// In which amounts something is given.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RequestPolicy {
    /// For those that name none.
    pub default: Option<String>,
    /// One of these, from the least to the most.
    #[serde(deserialize_with = "super::list")]
    pub valid_values: Vec<String>,
    /// Or one of a range.
    pub valid_range: Option<Range>,
}

/// A range of amounts.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Range {
    /// The least.
    pub min: String,
    /// The most.
    pub max: Option<String>,
    /// What lies between two of them.
    pub step: Option<String>,
}

/// Amounts that devices of a pool share, or that one of them takes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CounterSet {
    /// Its name, where it is the pool's.
    pub name: String,
    /// The pool's set, where a device takes from it.
    pub counter_set: String,
    /// The amounts.
    pub counters: BTreeMap<String, Capacity>,
}

impl Device {
    /// As selectors see it.
    pub fn selectable<'a>(&'a self, driver: &'a str) -> Selectable<'a> {
        let capacity = self.capacity.iter().map(|(name, capacity)| (name.as_str(), capacity.value.as_str())).collect();
        Selectable { driver, is_shared: self.is_shared(), attributes: &self.attributes, capacity }
    }

    /// Whether several claims may have it at the same time.
    pub fn is_shared(&self) -> bool {
        self.allow_multiple_allocations == Some(true)
    }

    /// An attribute by its whole name; one without a domain is in the driver's.
    pub fn attribute(&self, driver: &str, name: &str) -> Option<&Attribute> {
        let own = || name.strip_prefix(driver)?.strip_prefix('/');
        self.attributes.get(name).or_else(|| self.attributes.get(own()?))
    }
}

/// A class of devices.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceClass {
    /// What all objects have.
    pub metadata: Meta,
    /// What makes it.
    pub spec: ClassSpec,
}

impl DeviceClass {
    /// Whether its devices stand for an extended resource.
    pub fn stands_for(&self, resource: &str) -> bool {
        self.spec.extended_resource_name.as_deref() == Some(resource)
            || resource.strip_prefix(DEVICE_CLASS_RESOURCE) == Some(&self.metadata.name)
    }
}

/// What makes a class.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClassSpec {
    /// Which devices are in it.
    #[serde(deserialize_with = "selectors")]
    pub selectors: Vec<Arc<Expression>>,
    /// What drivers are told of its devices.
    #[serde(deserialize_with = "super::list")]
    pub config: Vec<Value>,
    /// A resource that its devices stand for, beside the one that bears the class's name.
    pub extended_resource_name: Option<String>,
}

/// A claim of devices.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ResourceClaim {
    /// What all objects have.
    pub metadata: Meta,
    /// What is wanted.
    pub spec: ClaimSpec,
    /// What it has.
    pub status: ClaimStatus,
}

impl ResourceClaim {
    /// `NAMESPACE/NAME`.
    pub fn path(&self) -> String {
        format!("{}/{}", self.metadata.namespace, self.metadata.name)
    }

    /// UID of the pod for whose extended resources it was made.
    pub fn extended_for(&self) -> Option<&str> {
        let is_such = self.metadata.annotations.get(EXTENDED_RESOURCE_CLAIM).is_some_and(|value| value == "true");
        self.metadata.controller().filter(|_| is_such).map(|owner| owner.uid.as_str())
    }
}

/// What is wanted.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ClaimSpec {
    /// Devices.
    pub devices: DeviceClaim,
}

/// Devices that are wanted.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceClaim {
    /// One after the other.
    #[serde(deserialize_with = "super::list")]
    pub requests: Vec<Request>,
    /// What must be true of them together.
    #[serde(deserialize_with = "super::list")]
    pub constraints: Vec<Constraint>,
    /// What drivers are told of them.
    #[serde(deserialize_with = "super::list")]
    pub config: Vec<Value>,
}

/// One or several devices of a kind.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    /// Its name.
    pub name: String,
    /// Which.
    pub exactly: Option<ExactRequest>,
    /// The first of these that can be had.
    #[serde(deserialize_with = "super::list")]
    pub first_available: Vec<ExactRequest>,
}

/// Devices of a kind.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExactRequest {
    /// Its name, where it is one of several.
    pub name: String,
    /// Their class.
    pub device_class_name: String,
    /// Which of the class.
    #[serde(deserialize_with = "selectors")]
    pub selectors: Vec<Arc<Expression>>,
    /// `ExactCount` or `All`.
    pub allocation_mode: String,
    /// How many.
    pub count: i64,
    /// Whether others may have them at the same time.
    pub admin_access: Option<bool>,
    /// What is wanted of each.
    pub capacity: Requirements,
    /// Taints that do not matter.
    #[serde(deserialize_with = "super::list")]
    pub tolerations: Vec<Toleration>,
}

/// What is wanted of a device.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Requirements {
    /// Amounts by name.
    pub requests: BTreeMap<String, String>,
}

/// What must be true of devices together.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Constraint {
    /// Requests that it is about; all where there are none.
    #[serde(deserialize_with = "super::list")]
    pub requests: Vec<String>,
    /// An attribute that all have, with one value.
    pub match_attribute: Option<String>,
    /// An attribute that all have, each with another value.
    pub distinct_attribute: Option<String>,
}

/// What a claim has.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimStatus {
    /// Its devices.
    pub allocation: Option<Allocation>,
    /// Who may use them.
    #[serde(deserialize_with = "super::list")]
    pub reserved_for: Vec<Value>,
}

/// Devices of a claim.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Allocation {
    /// The devices.
    pub devices: Results,
    /// Where they can be used; everywhere without it.
    pub node_selector: Option<Value>,
}

/// Devices that a claim got.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Results {
    /// One after the other.
    #[serde(deserialize_with = "super::list")]
    pub results: Vec<Allocated>,
}

/// A device that a claim got.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Allocated {
    /// Driver, pool and name.
    #[serde(flatten)]
    pub id: DeviceId,
    /// Whether others may have it at the same time.
    pub admin_access: Option<bool>,
    /// Tells a share of a device from others; `None` for one that the claim has for itself.
    #[serde(rename = "shareID")]
    pub share_id: Option<String>,
    /// What the share takes.
    pub consumed_capacity: BTreeMap<String, String>,
    /// What must be true before a pod with it is bound.
    #[serde(deserialize_with = "super::list")]
    pub binding_conditions: Vec<String>,
}

/// What tells a device from all others.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(default)]
pub struct DeviceId {
    /// Name of the driver.
    pub driver: String,
    /// Name of the pool.
    pub pool: String,
    /// Name in the pool.
    pub device: String,
}

/// An expression about devices.
#[derive(Clone, Debug)]
pub struct Expression {
    /// As it was written.
    pub text: String,
    /// Compiled once: it is asked about each device.
    pub selector: Selector,
}

fn selectors<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Arc<Expression>>, D::Error> {
    let all = Option::<Vec<Value>>::deserialize(deserializer)?.unwrap_or_default();
    let expression = |selector: &Value| {
        let text = selector["cel"]["expression"].as_str().unwrap_or_default();
        Arc::new(Expression { text: text.to_owned(), selector: Selector::new(text) })
    };
    Ok(all.iter().map(expression).collect())
}
