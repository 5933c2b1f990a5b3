//! Feature gates and `runtimeConfig`. Neither can be changed, so a file may only request what
//! Kubernetes 1.36 has by default.

use kontiki_api::registry;
use kontiki_kubelet::configuration::Configuration;
use serde_json::{Value, json};

use super::{report::Report, yaml};

/// Gates that Kubernetes removed after their feature became permanent.
const GRADUATED_GATES: &str = "\
    APIListChunking APIPriorityAndFairness APISelfSubjectReview AdmissionWebhookMatchConditions \
    AdvancedAuditing AggregatedDiscoveryEndpoint AppArmor AppArmorFields BlockVolume \
    BoundServiceAccountTokenVolume CPUManager CSIBlockVolume CSIDriverRegistry CSIInlineVolume \
    CSIMigration CSINodeExpandSecret CSINodeInfo CSIServiceAccountToken CSIStorageCapacity \
    CSIVolumeFSGroupPolicy ComponentSLIs ConfigurableFSGroupPolicy CronJobControllerV2 \
    CronJobTimeZone CronJobsScheduledAnnotation CustomResourceDefaulting \
    CustomResourcePublishOpenAPI CustomResourceSubresources CustomResourceValidation \
    CustomResourceValidationExpressions CustomResourceWebhookConversion DaemonSetUpdateSurge \
    DefaultPodTopologySpread DevicePluginCDIDevices DevicePlugins DownwardAPIHugePages DryRun \
    EfficientWatchResumption ElasticIndexedJob EndpointSlice EndpointSliceNodeName \
    EndpointSliceProxying EndpointSliceTerminatingCondition EphemeralContainers EvenPodsSpread \
    ExpandCSIVolumes ExpandInUsePersistentVolumes ExpandPersistentVolumes ExpandedDNSConfig \
    GRPCContainerProbe GenericEphemeralVolume HPAContainerMetrics HonorPVReclaimPolicy \
    HugePageStorageMediumSize IPv6DualStack ImmutableEphemeralVolumes IndexedJob \
    IngressClassNamespacedParams JobMutableNodeSchedulingDirectives JobPodFailurePolicy \
    JobReadyPods JobTrackingWithFinalizers KMSv2 KubeProxyDrainingTerminatingNodes \
    KubeletCredentialProviders KubeletPodResources KubeletPodResourcesGetAllocatable \
    LegacyServiceAccountTokenCleanUp LegacyServiceAccountTokenNoAutoGeneration \
    LegacyServiceAccountTokenTracking LoadBalancerIPMode LocalStorageCapacityIsolation \
    MemoryManager MinDomainsInPodTopologySpread MixedProtocolLBService MountPropagation \
    NetworkPolicyEndPort NodeLease NodeOutOfServiceVolumeDetach NonPreemptingPriority OpenAPIV3 \
    PDBUnhealthyPodEvictionPolicy PersistentVolumeLastPhaseTransitionTime \
    PodAffinityNamespaceSelector PodDisruptionConditions PodHostIPs PodIndexLabel PodOverhead \
    PodSecurity PodShareProcessNamespace ProbeTerminationGracePeriod ProxyTerminatingEndpoints \
    ReadWriteOncePod RemainingItemCount RemoveSelfLink RootCAConfigMap RunAsGroup RuntimeClass \
    SCTPSupport SeccompDefault ServerSideApply ServerSideFieldValidation \
    ServiceAccountIssuerDiscovery ServiceAppProtocol ServiceIPStaticSubrange \
    ServiceInternalTrafficPolicy ServiceLBNodePortControl ServiceLoadBalancerClass \
    ServiceNodePortStaticSubrange ServiceTrafficDistribution SetHostnameAsFQDN \
    SizeMemoryBackedVolumes StartupProbe StatefulSetAutoDeletePVC StatefulSetMinReadySeconds \
    StatefulSetStartOrdinal StructuredAuthorizationConfiguration SuspendJob Sysctls \
    TTLAfterFinished TokenRequest TokenRequestProjection TopologyAwareHints TopologyManager \
    ValidatingAdmissionPolicy VolumePVCDataSource VolumeSnapshotDataSource VolumeSubpath \
    VolumeSubpathEnvExpansion WarningHeaders WatchBookmark";

/// API versions that Kubernetes 1.36 cannot serve, whatever `--runtime-config` is.
const REMOVED_API_VERSIONS: &str = "\
    apiextensions.k8s.io/v1beta1 apiregistration.k8s.io/v1beta1 apps/v1beta1 apps/v1beta2 \
    auditregistration.k8s.io/v1alpha1 autoscaling/v2beta1 autoscaling/v2beta2 batch/v1beta1 \
    batch/v2alpha1 discovery.k8s.io/v1alpha1 discovery.k8s.io/v1beta1 events.k8s.io/v1beta1 \
    extensions/v1beta1 flowcontrol.apiserver.k8s.io/v1beta1 flowcontrol.apiserver.k8s.io/v1beta2 \
    flowcontrol.apiserver.k8s.io/v1beta3 node.k8s.io/v1beta1 policy/v1beta1 \
    rbac.authorization.k8s.io/v1beta1 settings.k8s.io/v1alpha1";

/// Parses a flag value such as `A=true,B=false` into the map that `check_gates` and
/// `check_runtime_config` take. A name without a value means true.
pub fn parse_flag_map(list: &str) -> Value {
    let entries = yaml::split(list).map(|entry| entry.split_once('=').unwrap_or((entry, "true")));
    Value::Object(
        entries.map(|(name, value)| (name.trim().to_owned(), json!(value.trim()))).collect(),
    )
}

pub fn check_gates(field: &str, gates: &Value, report: &mut Report) {
    for (gate, value) in report.fields(field, gates) {
        let field = format!("{field} {gate}");
        let enabled = report.boolean(&field, value);
        let default = [true, false].into_iter().find(|state| is_default(gate, *state));
        match default.or_else(|| {
            GRADUATED_GATES.split(' ').any(|graduated| graduated == gate).then_some(true)
        }) {
            Some(default) if default == enabled => {}
            _ if gate == "KubeletInUserNamespace" => {
                report.ignore(&field, "nodes do not run in a user namespace");
            }
            Some(default) => {
                let state = if default { "on" } else { "off" };
                report.reject(
                    &field,
                    format!("it is always {state}, as by default in Kubernetes 1.36; remove it"),
                );
            }
            None => report.reject(
                &field,
                "Kubernetes 1.36 has no such feature gate; check its spelling or remove it",
            ),
        }
    }
}

/// Whether `enabled` is the gate's default state. Uses the kubelet's configuration parser, which
/// lists all gates and accepts only their default states.
fn is_default(gate: &str, enabled: bool) -> bool {
    Configuration::parse(&json!({ "featureGates": { gate: enabled } }).to_string()).is_ok()
}

pub fn check_runtime_config(field: &str, entries: &Value, report: &mut Report) {
    for (api, value) in report.fields(field, entries) {
        let field = format!("{field} {api}");
        let enabled = report.boolean(&field, value);
        let matches_default = match api {
            "api/all" => false,
            "api/ga" => enabled,
            "api/alpha" | "api/beta" => {
                let level = api.trim_start_matches("api/");
                !enabled
                    && !registry::all().iter().any(|resource| resource.key.version.contains(level))
            }
            _ => enabled == is_served(api),
        };
        if matches_default {
            continue;
        }
        if REMOVED_API_VERSIONS.split(' ').any(|removed| api.starts_with(removed)) {
            report.ignore(&field, "Kubernetes 1.36 has removed this version");
        } else {
            report.reject(
                &field,
                "exactly the APIs that Kubernetes 1.36 serves by default are served; remove it",
            );
        }
    }
}

/// Whether `GROUP/VERSION` or `GROUP/VERSION/RESOURCE` is served.
fn is_served(api: &str) -> bool {
    let api = api.strip_prefix("api/").unwrap_or(api).trim_start_matches('/');
    registry::all().iter().any(|resource| {
        let version = resource.key.api_version();
        api == version || api == format!("{version}/{}", resource.key.plural)
    })
}
