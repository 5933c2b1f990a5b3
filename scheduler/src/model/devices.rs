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
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use super::{
    EXTENDED_RESOURCE_CLAIM, Labels, Meta,
    decode::{decode, lenient},
};

/// Part of a resource pool, published by a driver.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ResourceSlice {
    pub metadata: Meta,
    pub spec: SliceSpec,
}

/// The `spec` of a ResourceSlice.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SliceSpec {
    pub driver: String,
    pub pool: Pool,
    /// The nodes that can access the devices.
    #[serde(flatten)]
    pub node_selection: NodeSelection,
    /// Whether each device has its own node selection, which replaces `node_selection`.
    pub per_device_node_selection: Option<bool>,
    #[serde(deserialize_with = "super::list")]
    pub devices: Vec<Device>,
    /// Counter sets that the pool's devices consume from.
    #[serde(deserialize_with = "super::list")]
    pub shared_counters: Vec<CounterSet>,
}

impl SliceSpec {
    /// Whether the slice is relevant to a node: the node can access any of its devices, or it
    /// defines shared counters.
    pub fn is_relevant_to(&self, name: &str, labels: &Labels) -> bool {
        let any_device =
            || self.devices.iter().any(|device| device.node_selection.includes(name, labels));
        !self.shared_counters.is_empty()
            || if self.per_device_node_selection == Some(true) {
                any_device()
            } else {
                self.node_selection.includes(name, labels)
            }
    }
}

/// The resource pool that a slice belongs to.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pool {
    pub name: String,
    /// Slices of an older generation are ignored.
    pub generation: i64,
    /// Total number of slices in this generation.
    pub resource_slice_count: i64,
}

/// The nodes that can access a device. Matches no node if no field is set.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeSelection {
    pub node_name: Option<String>,
    pub node_selector: Option<Value>,
    pub all_nodes: Option<bool>,
}

impl NodeSelection {
    /// Whether the node with this name and these labels has access.
    pub fn includes(&self, name: &str, labels: &Labels) -> bool {
        let matches = |selector: &Value| selector_matches(selector, name, labels);
        self.all_nodes == Some(true)
            || self.node_name.as_deref() == Some(name)
            || self.node_selector.as_ref().is_some_and(matches)
    }
}

/// Whether a node selector matches a node.
pub fn selector_matches(selector: &Value, name: &str, labels: &Labels) -> bool {
    NodeSelector::parse(selector).is_some_and(|selector| selector.matches(name, labels))
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Device {
    /// Name within the pool.
    pub name: String,
    pub attributes: BTreeMap<String, Attribute>,
    pub capacity: BTreeMap<String, Capacity>,
    /// Whether several claims may share the device, up to its capacity.
    pub allow_multiple_allocations: Option<bool>,
    /// Conditions that the driver must set to true before a pod that uses the device is bound.
    #[serde(deserialize_with = "super::list")]
    pub binding_conditions: Vec<String>,
    /// Conditions that indicate that binding has failed.
    #[serde(deserialize_with = "super::list")]
    pub binding_failure_conditions: Vec<String>,
    /// Whether an allocation of the device is restricted to the node that it was made for.
    pub binds_to_node: Option<bool>,
    /// The nodes that can access the device, if the slice sets `perDeviceNodeSelection`.
    #[serde(flatten)]
    pub node_selection: NodeSelection,
    /// The pool's shared counters that the device consumes while it is allocated.
    #[serde(deserialize_with = "super::list")]
    pub consumes_counters: Vec<CounterSet>,
    #[serde(deserialize_with = "super::list")]
    pub taints: Vec<Taint>,
}

/// A device capacity or a counter value.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Capacity {
    /// A quantity, such as `4Gi`.
    pub value: String,
    /// Constrains the amounts that claims can request if the device is shared.
    pub request_policy: Option<RequestPolicy>,
}

/// The amounts in which a shared capacity can be allocated.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RequestPolicy {
    /// Used if a request specifies no amount.
    pub default: Option<String>,
    /// Allowed amounts, in ascending order.
    #[serde(deserialize_with = "super::list")]
    pub valid_values: Vec<String>,
    /// Alternative to `valid_values`.
    pub valid_range: Option<Range>,
}

/// A range of amounts.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Range {
    pub min: String,
    pub max: Option<String>,
    pub step: Option<String>,
}

/// Counters that a pool's devices share, or that one device consumes.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CounterSet {
    /// Name of the set, in `sharedCounters`.
    pub name: String,
    /// Name of the consumed set, in `consumesCounters`.
    pub counter_set: String,
    pub counters: BTreeMap<String, Capacity>,
}

impl Device {
    /// The device as input to a CEL selector.
    pub fn selectable<'a>(&'a self, driver: &'a str) -> Selectable<'a> {
        let capacity = self
            .capacity
            .iter()
            .map(|(name, capacity)| (name.as_str(), capacity.value.as_str()))
            .collect();
        Selectable {
            driver,
            allow_multiple_allocations: self.is_shared(),
            attributes: &self.attributes,
            capacity,
        }
    }

    /// Whether the device can be allocated to several claims at once.
    pub fn is_shared(&self) -> bool {
        self.allow_multiple_allocations == Some(true)
    }

    /// Looks up an attribute by its fully qualified name. Attributes without a domain belong to the
    /// driver's domain.
    pub fn attribute(&self, driver: &str, name: &str) -> Option<&Attribute> {
        let unqualified = || name.strip_prefix(driver)?.strip_prefix('/');
        self.attributes.get(name).or_else(|| self.attributes.get(unqualified()?))
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceClass {
    pub metadata: Meta,
    pub spec: ClassSpec,
}

impl DeviceClass {
    /// Whether the class's devices back the given extended resource.
    pub fn backs_resource(&self, resource: &str) -> bool {
        self.spec.extended_resource_name.as_deref() == Some(resource)
            || resource.strip_prefix(DEVICE_CLASS_RESOURCE) == Some(&self.metadata.name)
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClassSpec {
    /// Selects the devices that belong to the class.
    #[serde(deserialize_with = "selectors")]
    pub selectors: Vec<Arc<Expression>>,
    /// Configuration passed to the drivers.
    #[serde(deserialize_with = "super::list")]
    pub config: Vec<Value>,
    /// An extended resource name backed by this class, in addition to the implicit
    /// `deviceclass.resource.kubernetes.io/NAME`.
    pub extended_resource_name: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ResourceClaim {
    pub metadata: Meta,
    pub spec: ClaimSpec,
    pub status: ClaimStatus,
}

impl ResourceClaim {
    /// `NAMESPACE/NAME`.
    pub fn qualified_name(&self) -> String {
        format!("{}/{}", self.metadata.namespace, self.metadata.name)
    }

    /// The owning pod's UID, if the claim was created for that pod's extended resources.
    pub fn extended_resource_owner(&self) -> Option<&str> {
        let is_generated = self
            .metadata
            .annotations
            .get(EXTENDED_RESOURCE_CLAIM)
            .is_some_and(|value| value == "true");
        self.metadata.controller().filter(|_| is_generated).map(|owner| owner.uid.as_str())
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ClaimSpec {
    pub devices: DeviceClaim,
}

/// The `spec.devices` of a ResourceClaim.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceClaim {
    #[serde(deserialize_with = "super::list")]
    pub requests: Vec<DeviceRequest>,
    #[serde(deserialize_with = "super::list")]
    pub constraints: Vec<Constraint>,
    /// Configuration passed to the drivers.
    #[serde(deserialize_with = "super::list")]
    pub config: Vec<Value>,
}

/// A request for one or more devices.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeviceRequest {
    pub name: String,
    /// Mutually exclusive with `first_available`.
    pub exactly: Option<ExactDeviceRequest>,
    /// Prioritized subrequests. The first that can be satisfied is used.
    #[serde(deserialize_with = "super::list")]
    pub first_available: Vec<ExactDeviceRequest>,
}

/// A request or subrequest for devices of one class.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExactDeviceRequest {
    /// Set only for a `firstAvailable` subrequest.
    pub name: String,
    pub device_class_name: String,
    /// Applied in addition to the class's selectors.
    #[serde(deserialize_with = "selectors")]
    pub selectors: Vec<Arc<Expression>>,
    pub allocation_mode: AllocationMode,
    /// Number of devices in `ExactCount` mode.
    pub count: i64,
    /// Admin access does not exclude other claims from the devices.
    pub admin_access: Option<bool>,
    /// Capacity required of each device.
    pub capacity: CapacityRequirements,
    #[serde(deserialize_with = "super::list")]
    pub tolerations: Vec<Toleration>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocationMode {
    All,
    #[default]
    #[serde(other)]
    ExactCount,
}

/// Capacity requirements for a device.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct CapacityRequirements {
    /// Amounts by name.
    pub requests: BTreeMap<String, String>,
}

/// A constraint across the devices allocated to a claim.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Constraint {
    /// Names of the requests that the constraint applies to; empty means all.
    #[serde(deserialize_with = "super::list")]
    pub requests: Vec<String>,
    /// An attribute that all devices must have, with the same value.
    pub match_attribute: Option<String>,
    /// An attribute that all devices must have, with distinct values.
    pub distinct_attribute: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimStatus {
    pub allocation: Option<Allocation>,
    /// The consumers that may use the claim.
    #[serde(deserialize_with = "super::list")]
    pub reserved_for: Vec<Consumer>,
}

/// An entry of a claim's `reservedFor`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Consumer {
    pub uid: String,
    /// Kept, so that the entry is written back unchanged.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

/// The allocation result of a claim.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Allocation {
    pub devices: DeviceAllocationResult,
    /// The nodes that can access the devices; `None` means all.
    pub node_selector: Option<Value>,
}

/// The devices allocated to a claim.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceAllocationResult {
    #[serde(deserialize_with = "super::list")]
    pub results: Vec<AllocatedDevice>,
}

/// A device allocated to a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AllocatedDevice {
    /// Driver, pool and name.
    #[serde(flatten)]
    pub id: DeviceId,
    /// Admin access does not exclude other claims from the device.
    pub admin_access: Option<bool>,
    /// Identifies one share of a shared device; `None` for an exclusive allocation.
    #[serde(rename = "shareID")]
    pub share_id: Option<String>,
    /// Capacity consumed by this share.
    pub consumed_capacity: BTreeMap<String, String>,
    /// Conditions that must be true before a pod that uses the device is bound.
    #[serde(deserialize_with = "super::list")]
    pub binding_conditions: Vec<String>,
}

/// Uniquely identifies a device in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(default)]
pub struct DeviceId {
    pub driver: String,
    pub pool: String,
    /// Name in the pool.
    pub device: String,
}

/// A CEL device selector.
#[derive(Clone, Debug)]
pub struct Expression {
    /// Source text.
    pub text: String,
    /// Compiled once, because it is evaluated for every device.
    pub selector: Selector,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawSelector {
    #[serde(deserialize_with = "lenient")]
    cel: RawCelSelector,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RawCelSelector {
    #[serde(deserialize_with = "lenient")]
    expression: String,
}

fn selectors<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Arc<Expression>>, D::Error> {
    let selectors = Option::<Vec<Value>>::deserialize(deserializer)?.unwrap_or_default();
    let expression = |selector: &Value| {
        let text = decode::<RawSelector>(selector).cel.expression;
        Arc::new(Expression { selector: Selector::new(&text), text })
    };
    Ok(selectors.iter().map(expression).collect())
}
