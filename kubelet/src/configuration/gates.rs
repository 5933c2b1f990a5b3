//! Validates the feature gates of a `KubeletConfiguration`. Pure.
//!
//! Every gate is fixed at its default in Kubernetes 1.36. Many files only restate those defaults,
//! and are accepted.
//!
//! <https://kubernetes.io/docs/reference/command-line-tools-reference/feature-gates/>

/// Enabled feature gates.
const ENABLED: &str = "\
    APIResponseCompression APIServerIdentity APIServerTracing AggregatedDiscoveryRemoveBetaType \
    AllowParsingUserUIDFromCertAuth AllowServiceExternalIPs AnonymousAuthConfigurableEndpoints \
    AnyVolumeDataSource AtomicFIFO AuthorizeNodeWithSelectors \
    AuthorizePodWebsocketUpgradeCreatePermission AuthorizeWithSelectors BtreeWatchCache \
    CPUManagerPolicyBetaOptions CPUManagerPolicyOptions CRDObservedGenerationTracking \
    CRDValidationRatcheting CSIServiceAccountTokenSecrets ClearingNominatedNodeNameAfterBinding \
    ClientsAllowCARotation ClientsAllowTLSCacheGC ComponentFlagz ComponentStatusz \
    ConsistentListFromCache ConstrainedImpersonation ContainerCheckpoint ContainerRestartRules \
    ContextualLogging CustomCPUCFSQuotaPeriod CustomResourceFieldSelectors DRAAdminAccess \
    DRAConsumableCapacity DRADeviceBindingConditions DRADeviceTaints DRAExtendedResource \
    DRAPartitionableDevices DRAPrioritizedList DRAResourceClaimDeviceStatus \
    DRAResourceClaimGranularStatusAuthorization DRASchedulerFilterTimeout DeclarativeValidation \
    DeclarativeValidationBeta DeploymentReplicaSetTerminatingReplicas DetectCacheInconsistency \
    DisableAllocatorDualWrite DisableCPUQuotaWithExclusiveCPUs DisableNodeKubeProxyVersion \
    DynamicResourceAllocation EnvFiles ExecProbeTimeout ExtendWebSocketsToKubelet \
    ExternalServiceAccountTokenSigner GracefulNodeShutdown GracefulNodeShutdownBasedOnPodPriority \
    HPAConfigurableTolerance HostnameOverride ImageMaximumGCAge ImageVolume InOrderInformers \
    InOrderInformersBatchProcess InPlacePodLevelResourcesVerticalScaling InPlacePodVerticalScaling \
    InPlacePodVerticalScalingInitContainers InformerResourceVersion JobBackoffLimitPerIndex \
    JobManagedBy JobPodReplacementPolicy JobSuccessPolicy KubeletCgroupDriverFromCRI \
    KubeletCrashLoopBackOffMax KubeletEnsureSecretPulledImages KubeletFineGrainedAuthz KubeletPSI \
    KubeletPodResourcesDynamicResources KubeletPodResourcesGet \
    KubeletPodResourcesListUseActivePods KubeletSeparateDiskGC \
    KubeletServiceAccountTokenForCredentialProviders KubeletTracing ListFromCacheSnapshot \
    LogarithmicScaleDown LoggingBetaOptions MatchLabelKeysInPodAffinity \
    MatchLabelKeysInPodTopologySpread MatchLabelKeysInPodTopologySpreadSelectorMerge \
    MultiCIDRServiceAllocator MutableCSINodeAllocatableCount MutablePodResourcesForSuspendedJobs \
    MutableSchedulingDirectivesForSuspendedJobs MutatingAdmissionPolicy NFTablesProxyMode \
    NodeDeclaredFeatures NodeInclusionPolicyInPodTopologySpread NodeLogQuery NodeSwap \
    NominatedNodeNameForExpectation OpenAPIEnums OpportunisticBatching OrderedNamespaceDeletion \
    PLEGOnDemandRelist PodDeletionCost PodLevelResources PodLifecycleSleepAction \
    PodLifecycleSleepActionAllowZero PodObservedGenerationTracking \
    PodReadyToStartContainersCondition PodSchedulingReadiness PodTopologyLabelsAdmission \
    PortForwardWebsockets PreferSameTrafficDistribution PreventStaticPodAPIReferences \
    ProcMountType RecoverVolumeExpansionFailure RecursiveReadOnlyMounts RelaxedDNSSearchValidation \
    RelaxedEnvironmentVariableValidation RelaxedServiceNameValidation ReloadKubeletClientCAFile \
    ReloadKubeletServerCertificateFile RemoteRequestHeaderUID ResilientWatchCacheInitialization \
    ResourceHealthStatus ResourceHealthStatusMessage RestartAllContainersOnContainerExits \
    RetryGenerateName RotateKubeletServerCertificate SELinuxChangePolicy \
    SELinuxMountReadWriteOncePod SchedulerAsyncPreemption SchedulerPopFromBackoffQ \
    SchedulerQueueingHints SeparateTaintEvictionController ServiceAccountNodeAudienceRestriction \
    ServiceAccountTokenJTI ServiceAccountTokenNodeBinding ServiceAccountTokenNodeBindingValidation \
    ServiceAccountTokenPodNodeInfo ServiceCIDRStatusFieldWiping SidecarContainers \
    SizeBasedListCostEstimate StaleControllerConsistencyDaemonSet StaleControllerConsistencyJob \
    StaleControllerConsistencyReplicaSet StaleControllerConsistencyStatefulSet \
    StatefulSetSemanticRevisionComparison StorageNamespaceIndex StorageVersionHash \
    StreamingCollectionEncodingToJSON StreamingCollectionEncodingToProtobuf StrictIPCIDRValidation \
    StructuredAuthenticationConfiguration StructuredAuthenticationConfigurationEgressSelector \
    StructuredAuthenticationConfigurationJWKSMetrics SupplementalGroupsPolicy SystemdWatchdog \
    TokenRequestServiceAccountUIDValidation TopologyManagerPolicyBetaOptions \
    TopologyManagerPolicyOptions TranslateStreamCloseWebsocketRequests \
    UnauthenticatedHTTP2DOSMitigation UnknownVersionInteroperabilityProxy \
    UnlockWhileProcessingFIFO UserNamespacesSupport VolumeAttributesClass \
    WatchCacheInitializationPostStartHook WatchList WatchListClient WinDSR WinOverlay \
    WindowsGracefulNodeShutdown";
/// Disabled feature gates.
const DISABLED: &str = "\
    APIServingWithRoutine AllAlpha AllBeta AllowDNSOnlyNodeCSR \
    AllowInsecureKubeletCertificateSigningRequests AllowOverwriteTerminationGracePeriodSeconds \
    AllowUnsafeMalformedObjectDeletion CBORServingAndStorage CPUManagerPolicyAlphaOptions \
    CRIListStreaming CSIVolumeHealth ChangeContainerStatusOnKubeletRestart ClientsAllowCBOR \
    ClientsPreferCBOR CloudControllerManagerWatchBasedRoutesReconciliation \
    CloudControllerManagerWebhook ClusterTrustBundle ClusterTrustBundleProjection \
    ConcurrentWatchObjectDecode ContainerStopSignals \
    ControllerManagerReleaseLeaderElectionLockOnExit CoordinatedLeaderElection \
    CrossNamespaceVolumeDataSource DRADeviceTaintRules DRAListTypeAttributes \
    DRANodeAllocatableResources DRAResourcePoolStatus DRAWorkloadResourceClaims \
    DeclarativeValidationTakeover EventedPLEG GangScheduling GenericWorkload GitRepoVolumeDriver \
    HPAScaleToZero ImageVolumeWithDigest InPlacePodVerticalScalingExclusiveCPUs \
    InPlacePodVerticalScalingExclusiveMemory KMSv1 KubeletInUserNamespace \
    KubeletRegistrationGetOnExistsOnly LocalStorageCapacityIsolationFSQuotaMonitoring \
    LoggingAlphaOptions ManifestBasedAdmissionControlConfig MaxUnavailableStatefulSet MemoryQoS \
    MutablePVNodeAffinity NativeHistograms PersistentVolumeClaimUnusedSinceTime \
    PodAndContainerStatsFromCRI PodCertificateRequest PodLevelResourceManagers \
    PodLogsQuerySplitStreams PodsAPI QOSReserved ReduceDefaultCrashLoopBackOffDecay \
    RuntimeClassInImageCriApi SELinuxMount SchedulerAsyncAPICalls SeparateCacheWatchRPC \
    ShardedListAndWatch StorageCapacityScoring StorageVersionAPI StorageVersionMigrator \
    TaintTolerationComparisonOperators TopologyAwareWorkloadScheduling \
    TopologyManagerPolicyAlphaOptions UserNamespacesHostNetworkSupport VolumeLimitScaling \
    WindowsCPUAndMemoryAffinity WindowsHostNetwork WorkloadAwarePreemption WorkloadWithJob";

/// Returns an error message if the gate is unknown or the requested value differs from its fixed
/// one.
pub fn validation_error(gate: &str, is_enabled: bool) -> Option<&'static str> {
    let is_listed_in = |gates: &str| gates.split(' ').any(|name| name == gate);
    match (is_listed_in(ENABLED), is_listed_in(DISABLED)) {
        (false, false) => Some("unrecognized feature gate"),
        (true, _) if !is_enabled => {
            Some("always enabled in this kubelet, which is the default in Kubernetes 1.36")
        }
        (_, true) if is_enabled => {
            Some("always disabled in this kubelet, which is the default in Kubernetes 1.36")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_gate_accepts_only_its_default() {
        assert_eq!(
            (validation_error("GracefulNodeShutdown", true), validation_error("AllAlpha", false)),
            (None, None)
        );
        assert!(
            validation_error("GracefulNodeShutdown", false).is_some()
                && validation_error("AllAlpha", true).is_some()
        );
        assert_eq!(validation_error("Graceful", true), Some("unrecognized feature gate"));
    }
}
