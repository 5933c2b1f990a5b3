//! The shared informers, one for each kind, and the only way to obtain them.
//!
//! Invariant: a cache is reachable only through [`Dependencies`], which makes the controller wait
//! until that cache has synced. A controller therefore cannot mistake a cache that has not synced
//! for an empty one.

use std::sync::Arc;

use kontiki_api::resources::{
    CONFIG_MAPS, CONTROLLER_REVISIONS, CRON_JOBS, CSI_DRIVERS, DAEMON_SETS, DEPLOYMENTS,
    ENDPOINT_SLICES, ENDPOINTS, HORIZONTAL_POD_AUTOSCALERS, IP_ADDRESSES, JOBS, LEASES, NAMESPACES,
    NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, POD_DISRUPTION_BUDGETS, PODS,
    REPLICA_SETS, REPLICATION_CONTROLLERS, RESOURCE_CLAIMS, RESOURCE_QUOTAS, RESOURCE_SLICES,
    SERVICE_ACCOUNTS, SERVICE_CIDRS, SERVICES, STATEFUL_SETS, STORAGE_CLASSES, VOLUME_ATTACHMENTS,
    VOLUME_ATTRIBUTES_CLASSES,
};
use kontiki_client::{Client, reflector::ReflectorOptions};
use serde::de::DeserializeOwned;

use crate::{
    autoscaler::HorizontalPodAutoscaler,
    context::BaseContext,
    cron_job::CronJob,
    daemon_set::DaemonSet,
    device_taint_eviction::ResourceSlice,
    disruption::PodDisruptionBudget,
    endpoint_slice::{EndpointSlice, Service},
    endpoints::Endpoints,
    indexers,
    job::Job,
    model::{Object, PartialObjectMetadata, Pod, ReplicationController, Workload},
    namespace::Namespace,
    node_lifecycle::{Lease, Node},
    resource_claim::ResourceClaim,
    resource_quota::ResourceQuota,
    revisions::ControllerRevision,
    service_account::{ConfigMap, ROOT_CA},
    service_cidrs::{IpAddress, ServiceCidr},
    shared_informer::{AnyInformer, Events, SharedInformer},
    stateful_set::StatefulSet,
    volume::{
        Claim, StorageClass, Volume,
        attachment::{CsiDriver, VolumeAttachment},
    },
};

/// Defines the informers from rows of `name: Object = resource, list options, index function;`.
macro_rules! informers {
    ($($(#[$doc:meta])* $name:ident: $object:ty = $key:expr, $options:expr, $index:expr;)*) => {
        /// Every shared informer. The fields are private so that only [`Dependencies`] hands them
        /// out.
        pub struct Informers {
            $($name: Arc<SharedInformer<$object>>,)*
        }

        impl Informers {
            /// Creates the informers without starting them.
            pub fn new(client: &Client) -> Self {
                Self { $($name: Arc::new(SharedInformer::new(client, $key, $options, $index)),)* }
            }

            /// Every informer, through an interface that gives no access to its cache.
            pub fn all(&self) -> Vec<&dyn AnyInformer> {
                vec![$(&*self.$name),*]
            }
        }

        /// A type alias for each informer's object type, named after the informer, so that a
        /// `context!` declaration needs only that name.
        #[allow(non_camel_case_types)]
        pub mod object {
            use super::*;
            $($(#[$doc])* pub type $name = $object;)*
        }

        /// A [`Selector`] for each informer.
        pub mod select {
            use super::*;
            $($(#[$doc])* pub fn $name() -> Selector<$object> {
                Selector(|informers| &informers.$name)
            })*
        }
    };
}

/// Identifies an informer to [`Dependencies`]. It gives no access to the informer by itself.
pub struct Selector<T>(fn(&Informers) -> &Arc<SharedInformer<T>>);

/// Hands out informers to one controller and records which of them must sync before it runs.
pub struct Dependencies {
    base: Arc<BaseContext>,
    required: Vec<Arc<dyn AnyInformer>>,
}

impl Dependencies {
    /// Starts with no required kinds.
    pub fn new(base: &Arc<BaseContext>) -> Self {
        Self { base: Arc::clone(base), required: Vec::new() }
    }

    /// The part of the context that all controllers share.
    pub fn base(&self) -> Arc<BaseContext> {
        Arc::clone(&self.base)
    }

    /// Returns an informer with its cache, and makes the controller wait for its initial list.
    pub fn read<T: Object + DeserializeOwned>(
        &mut self,
        selector: &Selector<T>,
    ) -> Arc<SharedInformer<T>> {
        let informer = selector.0(&self.base.informers);
        self.required.push(Arc::<SharedInformer<T>>::clone(informer));
        Arc::clone(informer)
    }

    /// Returns an informer's change events without its cache. The controller does not wait for this
    /// kind.
    pub fn events<T>(&self, selector: &Selector<T>) -> Events<T> {
        Events::new(Arc::clone(selector.0(&self.base.informers)))
    }

    /// Waits until every informer that [`Self::read`] returned has synced or stopped.
    pub async fn synced(self) {
        for informer in self.required {
            informer.synced().await;
        }
    }
}

fn unfiltered() -> ReflectorOptions {
    ReflectorOptions::default()
}

fn in_namespace(namespace: &str) -> ReflectorOptions {
    ReflectorOptions { namespace: namespace.to_owned(), ..ReflectorOptions::default() }
}

fn with_name(name: &str) -> ReflectorOptions {
    ReflectorOptions {
        field_selector: format!("metadata.name={name}"),
        ..ReflectorOptions::default()
    }
}

informers! {
    /// Pods, indexed by owner, label, node and PersistentVolumeClaim. Orphaned pods are indexed by
    /// namespace instead of owner.
    pods: Pod = PODS, unfiltered(), indexers::pod_keys;
    /// ReplicaSets, by owner.
    replica_sets: Workload = REPLICA_SETS, unfiltered(), indexers::owner_keys;
    replication_controllers: ReplicationController = REPLICATION_CONTROLLERS, unfiltered(), indexers::no_keys;
    deployments: Workload = DEPLOYMENTS, unfiltered(), indexers::no_keys;
    daemon_sets: DaemonSet = DAEMON_SETS, unfiltered(), indexers::no_keys;
    stateful_sets: StatefulSet = STATEFUL_SETS, unfiltered(), indexers::no_keys;
    /// ControllerRevisions, by owner.
    controller_revisions: ControllerRevision = CONTROLLER_REVISIONS, unfiltered(), indexers::owner_keys;
    /// Jobs, by owner.
    jobs: Job = JOBS, unfiltered(), indexers::owner_keys;
    cron_jobs: CronJob = CRON_JOBS, unfiltered(), indexers::no_keys;
    budgets: PodDisruptionBudget = POD_DISRUPTION_BUDGETS, unfiltered(), indexers::no_keys;
    quotas: ResourceQuota = RESOURCE_QUOTAS, unfiltered(), indexers::no_keys;
    autoscalers: HorizontalPodAutoscaler = HORIZONTAL_POD_AUTOSCALERS, unfiltered(), indexers::no_keys;
    services: Service = SERVICES, unfiltered(), indexers::no_keys;
    endpoint_slices: EndpointSlice = ENDPOINT_SLICES, unfiltered(), indexers::service_keys;
    endpoints: Endpoints = ENDPOINTS, unfiltered(), indexers::no_keys;
    namespaces: Namespace = NAMESPACES, unfiltered(), indexers::no_keys;
    service_accounts: PartialObjectMetadata = SERVICE_ACCOUNTS, unfiltered(), indexers::no_keys;
    /// ConfigMaps that hold the root CA certificate.
    config_maps: ConfigMap = CONFIG_MAPS, with_name(ROOT_CA), indexers::no_keys;
    service_cidrs: ServiceCidr = SERVICE_CIDRS, unfiltered(), indexers::no_keys;
    ip_addresses: IpAddress = IP_ADDRESSES, unfiltered(), indexers::no_keys;
    nodes: Node = NODES, unfiltered(), indexers::no_keys;
    leases: Lease = LEASES, in_namespace("kube-node-lease"), indexers::no_keys;
    /// PersistentVolumes, by claim and by CSI volume handle.
    volumes: Volume = PERSISTENT_VOLUMES, unfiltered(), indexers::volume_keys;
    claims: Claim = PERSISTENT_VOLUME_CLAIMS, unfiltered(), indexers::no_keys;
    /// ResourceClaims, by owner and by the pools of their devices.
    resource_claims: ResourceClaim = RESOURCE_CLAIMS, unfiltered(), indexers::claim_keys;
    /// ResourceSlices, by pool.
    resource_slices: ResourceSlice = RESOURCE_SLICES, unfiltered(), indexers::resource_slice_keys;
    storage_classes: StorageClass = STORAGE_CLASSES, unfiltered(), indexers::no_keys;
    attributes_classes: PartialObjectMetadata = VOLUME_ATTRIBUTES_CLASSES, unfiltered(), indexers::no_keys;
    csi_drivers: CsiDriver = CSI_DRIVERS, unfiltered(), indexers::no_keys;
    /// VolumeAttachments, by node and by volume.
    attachments: VolumeAttachment = VOLUME_ATTACHMENTS, unfiltered(), indexers::attachment_keys;
}
