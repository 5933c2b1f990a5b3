//! What the controllers share while they lead: one reflector for each kind.

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use kontiki_api::resources::{
    CONFIG_MAPS, CONTROLLER_REVISIONS, CRON_JOBS, CSI_DRIVERS, DAEMON_SETS, DEPLOYMENTS, ENDPOINT_SLICES, ENDPOINTS,
    HORIZONTAL_POD_AUTOSCALERS, IP_ADDRESSES, JOBS, LEASES, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES,
    POD_DISRUPTION_BUDGETS, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, RESOURCE_CLAIMS, RESOURCE_QUOTAS, RESOURCE_SLICES,
    ResourceKey, SERVICE_ACCOUNTS, SERVICE_CIDRS, SERVICES, STATEFUL_SETS, STORAGE_CLASSES, VOLUME_ATTACHMENTS,
    VOLUME_ATTRIBUTES_CLASSES,
};
use kontiki_client::{
    Client,
    events::Recorder,
    reflector::{Reflector, ReflectorOptions},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Options,
    autoscaler::HorizontalPodAutoscaler,
    cron_job::CronJob,
    daemon_set::DaemonSet,
    departures::Departures,
    device_taint_eviction::DeviceSlice,
    disruption::PodDisruptionBudget,
    endpoint_slice::{Service, Slice},
    endpoints::Endpoints,
    job::Job,
    model::{Bare, Meta, Object, Pod, ReplicationController, Workload},
    namespace::Namespace,
    node_lifecycle::{Lease, Node},
    resource_claim::ResourceClaim,
    resource_quota::ResourceQuota,
    revisions::ControllerRevision,
    run,
    service_account::{ConfigMap, ROOT_CA},
    service_cidrs::{IpAddress, ServiceCidr},
    shared::{Followed, Shared},
    stateful_set::StatefulSet,
    unseen::{self, Unseen},
    volume::{
        Claim, DriverSource, StorageClass, Volume,
        attachment::{Attachment, Driver},
    },
};

/// How long all controllers wait for all kinds: one stored object that cannot be read fails every list of its kind.
const TOGETHER: Duration = Duration::from_secs(30);

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident: $kind:ty = $key:expr, $options:expr, $index:expr;)*) => {
        /// The shared part.
        pub struct Context {
            /// Options.
            pub options: Options,
            /// Records events.
            pub recorder: Recorder,
            /// Tells of what is gone.
            pub departures: Departures,
            /// Pods that were made and are not shown yet.
            pub unseen: Unseen,
            $($(#[$doc])* pub $name: Shared<$kind>,)*
        }

        impl Context {
            fn new(options: Options, cancel: &CancellationToken) -> Self {
                let client = options.client.clone();
                let recorder = Recorder::start(client.clone(), "kube-controller-manager", "", cancel.clone());
                let (departures, unseen) = (Departures::default(), Unseen::default());
                Self { $($name: Shared::with(&client, $key, $options, $index),)* options, recorder, departures, unseen }
            }

            /// Every kind that is followed.
            pub fn followed(&self) -> Vec<&dyn Followed> {
                vec![$(&self.$name),*]
            }
        }
    };
}

fn all() -> ReflectorOptions {
    ReflectorOptions::default()
}

fn within(namespace: &str) -> ReflectorOptions {
    ReflectorOptions { namespace: namespace.to_owned(), ..ReflectorOptions::default() }
}

fn named(name: &str) -> ReflectorOptions {
    ReflectorOptions { field_selector: format!("metadata.name={name}"), ..ReflectorOptions::default() }
}

fn no_words<T>(_: &T) -> Vec<String> {
    Vec::new()
}

kinds! {
    /// Pods, by owner, by node, by claim; those without an owner by namespace.
    pods: Pod = PODS, all(), pod_words;
    /// ReplicaSets, by owner.
    replica_sets: Workload = REPLICA_SETS, all(), owner_words;
    /// ReplicationControllers.
    replication_controllers: ReplicationController = REPLICATION_CONTROLLERS, all(), no_words;
    /// Deployments.
    deployments: Workload = DEPLOYMENTS, all(), no_words;
    /// DaemonSets.
    daemon_sets: DaemonSet = DAEMON_SETS, all(), no_words;
    /// StatefulSets.
    stateful_sets: StatefulSet = STATEFUL_SETS, all(), no_words;
    /// ControllerRevisions, by owner.
    controller_revisions: ControllerRevision = CONTROLLER_REVISIONS, all(), owner_words;
    /// Jobs, by owner.
    jobs: Job = JOBS, all(), owner_words;
    /// CronJobs.
    cron_jobs: CronJob = CRON_JOBS, all(), no_words;
    /// PodDisruptionBudgets.
    budgets: PodDisruptionBudget = POD_DISRUPTION_BUDGETS, all(), no_words;
    /// ResourceQuotas.
    quotas: ResourceQuota = RESOURCE_QUOTAS, all(), no_words;
    /// HorizontalPodAutoscalers.
    autoscalers: HorizontalPodAutoscaler = HORIZONTAL_POD_AUTOSCALERS, all(), no_words;
    /// Services.
    services: Service = SERVICES, all(), no_words;
    /// EndpointSlices.
    endpoint_slices: Slice = ENDPOINT_SLICES, all(), service_words;
    /// Endpoints.
    endpoints: Endpoints = ENDPOINTS, all(), no_words;
    /// Namespaces.
    namespaces: Namespace = NAMESPACES, all(), no_words;
    /// ServiceAccounts.
    service_accounts: Bare = SERVICE_ACCOUNTS, all(), no_words;
    /// ConfigMaps with the authority's certificate.
    config_maps: ConfigMap = CONFIG_MAPS, named(ROOT_CA), no_words;
    /// ServiceCIDRs.
    service_cidrs: ServiceCidr = SERVICE_CIDRS, all(), no_words;
    /// IPAddresses.
    ip_addresses: IpAddress = IP_ADDRESSES, all(), no_words;
    /// Nodes.
    nodes: Node = NODES, all(), no_words;
    /// Leases of nodes.
    leases: Lease = LEASES, within("kube-node-lease"), no_words;
    /// PersistentVolumes, by claim and by what their driver calls them.
    volumes: Volume = PERSISTENT_VOLUMES, all(), volume_words;
    /// PersistentVolumeClaims.
    claims: Claim = PERSISTENT_VOLUME_CLAIMS, all(), no_words;
    /// ResourceClaims, by owner and by the pools of their devices.
    resource_claims: ResourceClaim = RESOURCE_CLAIMS, all(), claim_words;
    /// ResourceSlices, by pool.
    device_slices: DeviceSlice = RESOURCE_SLICES, all(), device_slice_words;
    /// StorageClasses.
    storage_classes: StorageClass = STORAGE_CLASSES, all(), no_words;
    /// VolumeAttributesClasses.
    attributes_classes: Bare = VOLUME_ATTRIBUTES_CLASSES, all(), no_words;
    /// CSIDrivers.
    storage_drivers: Driver = CSI_DRIVERS, all(), no_words;
    /// VolumeAttachments, by node and by volume.
    attachments: Attachment = VOLUME_ATTACHMENTS, all(), attachment_words;
}

/// Anybody may name any UID as an owner: only in the owner's own namespace does that count.
fn owner_word(namespace: &str, uid: &str) -> String {
    format!("owner/{namespace}/{uid}")
}

fn orphan_word(namespace: &str) -> String {
    format!("orphan/{namespace}")
}

fn owner_words<T: Object>(object: &T) -> Vec<String> {
    let meta = object.metadata();
    vec![meta.controller().map_or_else(|| orphan_word(&meta.namespace), |owner| owner_word(&meta.namespace, &owner.uid))]
}

fn service_words(slice: &Slice) -> Vec<String> {
    let service = slice.metadata.label(crate::endpoint_slice::SERVICE_NAME);
    vec![format!("service/{}/{service}", slice.metadata.namespace)]
}

fn pod_words(pod: &Pod) -> Vec<String> {
    let mut words = owner_words(pod);
    if !pod.spec.node_name.is_empty() {
        words.push(format!("node/{}", pod.spec.node_name));
    }
    words.extend(pod.claims().map(|claim| format!("claim/{claim}")));
    words
}

fn source_word(source: &DriverSource) -> String {
    format!("source/{}/{}", source.driver, source.volume_handle)
}

fn volume_words(volume: &Volume) -> Vec<String> {
    let claim = volume.spec.claim_ref.iter().map(|claim| format!("claim/{}/{}", claim.namespace, claim.name));
    claim.chain(volume.spec.csi.iter().map(source_word)).collect()
}

fn pool_word(driver: &str, pool: &str) -> String {
    format!("pool/{driver}/{pool}")
}

fn claim_words(claim: &ResourceClaim) -> Vec<String> {
    let mut words = owner_words(claim);
    words.extend(claim.devices().map(|device| pool_word(&device.driver, &device.pool)));
    words.sort_unstable();
    words.dedup();
    words
}

fn device_slice_words(slice: &DeviceSlice) -> Vec<String> {
    vec![pool_word(&slice.spec.driver, &slice.spec.pool.name)]
}

fn attachment_words(attachment: &Attachment) -> Vec<String> {
    let spec = &attachment.spec;
    vec![format!("node/{}", spec.node_name), format!("volume/{}", spec.source.persistent_volume_name)]
}

/// Objects that an owner manages, and those near it that nobody does.
pub fn near<T: Object + serde::de::DeserializeOwned>(reflector: &Reflector<T>, owner: &Meta) -> Vec<Arc<T>> {
    let mut found = owned(reflector, owner);
    found.extend(reflector.indexed(&orphan_word(&owner.namespace)));
    found
}

/// Objects that an owner manages.
pub fn owned<T: Object + serde::de::DeserializeOwned>(reflector: &Reflector<T>, owner: &Meta) -> Vec<Arc<T>> {
    reflector.indexed(&owner_word(&owner.namespace, &owner.uid))
}

impl Context {
    /// The API.
    pub fn client(&self) -> &Client {
        &self.options.client
    }

    /// Pods bound to a node.
    pub fn pods_on(&self, node: &str) -> Vec<Arc<Pod>> {
        self.pods.indexed(&format!("node/{node}"))
    }

    /// Pods that use a claim.
    pub fn pods_with(&self, claim: &Meta) -> Vec<Arc<Pod>> {
        self.pods.indexed(&format!("claim/{}", claim.key()))
    }

    /// Volumes that refer to a claim.
    pub fn volumes_for(&self, claim: &Meta) -> Vec<Arc<Volume>> {
        self.volumes.indexed(&format!("claim/{}", claim.key()))
    }

    /// Attachments of volumes to a node.
    pub fn attachments_to(&self, node: &str) -> Vec<Arc<Attachment>> {
        self.attachments.indexed(&format!("node/{node}"))
    }

    /// Attachments of a driver's volume to nodes, by whichever PersistentVolume names it.
    pub fn attachments_of(&self, source: &DriverSource) -> Vec<Arc<Attachment>> {
        let volumes = self.volumes.indexed(&source_word(source));
        volumes.iter().flat_map(|volume| self.attachments.indexed(&format!("volume/{}", volume.metadata.name))).collect()
    }

    /// Slices of a pool of devices.
    pub fn device_slices_of(&self, driver: &str, pool: &str) -> Vec<Arc<DeviceSlice>> {
        self.device_slices.indexed(&pool_word(driver, pool))
    }

    /// Claims that have devices of a pool.
    pub fn claims_of_pool(&self, driver: &str, pool: &str) -> Vec<Arc<ResourceClaim>> {
        self.resource_claims.indexed(&pool_word(driver, pool))
    }

    /// EndpointSlices that a Service's label is on.
    pub fn slices_of(&self, namespace: &str, service: &str) -> Vec<Arc<Slice>> {
        self.endpoint_slices.indexed(&format!("service/{namespace}/{service}"))
    }
}

/// Runs controllers until `cancel`.
pub async fn lead(options: Options, controllers: &[run::Controller], cancel: CancellationToken) {
    let context = Arc::new(Context::new(options, &cancel));
    // First, so that an owner who is woken by its pod waits for it no longer.
    unseen::listen(&context);
    let mut works = Vec::new();
    for controller in controllers {
        let work = (controller.start)(&context, cancel.clone());
        works.push(once_listed(&context, controller.reads, work, &cancel));
    }
    let mut lists = Vec::new();
    for kind in context.followed() {
        kind.start(cancel.clone());
        lists.push(listed_or_late(kind));
    }
    tokio::select! {
        _ = join_all(lists) => {}
        () = cancel.cancelled() => return,
    }
    join_all(works).await;
}

async fn listed_or_late(kind: &dyn Followed) {
    if tokio::time::timeout(TOGETHER, kind.synced()).await.is_err() {
        let resource = kind.key().plural;
        tracing::warn!(resource, "a kind is not listed yet; controllers that do not read it begin without it");
    }
}

/// Works once these kinds are listed: what is decided on half a picture would be wrong.
async fn once_listed(context: &Context, reads: &[ResourceKey], work: BoxFuture<'static, ()>, cancel: &CancellationToken) {
    for kind in context.followed() {
        if reads.contains(&kind.key()) {
            kind.synced().await;
        }
    }
    // The wait also ends where nothing is followed any more.
    if !cancel.is_cancelled() {
        work.await;
    }
}
