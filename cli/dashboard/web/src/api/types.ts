// The fields of API objects that the dashboard reads.

export type Labels = Record<string, string>;
export type Amounts = Record<string, string>;

export interface Metadata {
  name: string;
  namespace?: string;
  uid?: string;
  resourceVersion?: string;
  generation?: number;
  creationTimestamp?: string;
  deletionTimestamp?: string;
  labels?: Labels;
  annotations?: Labels;
  ownerReferences?: { apiVersion: string; kind: string; name: string; uid: string }[];
  managedFields?: unknown;
}

export interface ApiObject {
  metadata: Metadata;
}

export interface Condition {
  type: string;
  status: string;
  reason?: string;
  message?: string;
  lastTransitionTime?: string;
}

export interface Container {
  name: string;
  image: string;
  restartPolicy?: string;
  resources?: { requests?: Amounts; limits?: Amounts };
}

export interface ContainerState {
  running?: { startedAt?: string };
  waiting?: { reason?: string; message?: string };
  terminated?: { reason?: string; message?: string; exitCode: number };
}

export interface ContainerStatus {
  name: string;
  ready: boolean;
  restartCount: number;
  containerID?: string;
  state?: ContainerState;
  lastState?: ContainerState;
}

export interface PodSpec {
  nodeName?: string;
  containers: Container[];
  initContainers?: Container[];
  overhead?: Amounts;
  resources?: { requests?: Amounts };
}

export interface Pod extends ApiObject {
  spec: PodSpec;
  status?: {
    phase?: string;
    reason?: string;
    message?: string;
    podIP?: string;
    qosClass?: string;
    conditions?: Condition[];
    containerStatuses?: ContainerStatus[];
    initContainerStatuses?: ContainerStatus[];
  };
}

export interface Node extends ApiObject {
  spec?: { unschedulable?: boolean; taints?: { key: string; value?: string; effect: string }[] };
  status?: {
    allocatable?: Amounts;
    conditions?: Condition[];
    addresses?: { address: string }[];
    nodeInfo?: { kubeletVersion?: string };
  };
}

export interface Selector {
  matchLabels?: Labels;
  matchExpressions?: { key: string; operator: string; values?: string[] }[];
}

export interface PodTemplate {
  spec: PodSpec;
}

/** A Deployment, ReplicaSet, StatefulSet, DaemonSet or Job. */
export interface Workload extends ApiObject {
  spec: {
    replicas?: number;
    completions?: number;
    paused?: boolean;
    suspend?: boolean;
    selector?: Selector;
    template: PodTemplate;
  };
  status?: {
    observedGeneration?: number;
    replicas?: number;
    readyReplicas?: number;
    updatedReplicas?: number;
    desiredNumberScheduled?: number;
    currentNumberScheduled?: number;
    updatedNumberScheduled?: number;
    numberReady?: number;
    succeeded?: number;
    conditions?: Condition[];
  };
}

export interface ControllerRevision extends ApiObject {
  revision: number;
  data?: { spec?: { template?: PodTemplate } };
}

export interface Event extends ApiObject {
  involvedObject: { kind?: string; name?: string; uid?: string };
  type?: string;
  reason?: string;
  message?: string;
  count?: number;
  firstTimestamp?: string;
  lastTimestamp?: string;
  eventTime?: string;
  series?: { count: number; lastObservedTime: string };
}

export interface Service extends ApiObject {
  spec: {
    type: string;
    clusterIP?: string;
    externalName?: string;
    selector?: Labels;
    ports?: { port: number; nodePort?: number; protocol: string }[];
  };
  status?: { loadBalancer?: { ingress?: { ip?: string; hostname?: string }[] } };
}

export interface Endpoint {
  addresses: string[];
  nodeName?: string;
  conditions?: { ready?: boolean; terminating?: boolean };
  targetRef?: { kind?: string; namespace?: string; name?: string };
}

export interface EndpointSlice extends ApiObject {
  endpoints?: Endpoint[] | null;
}

export interface Column {
  name: string;
  priority?: number;
}

/** A row of the API's Table. */
export interface Row extends ApiObject {
  cells: unknown[];
  columns: Column[];
}
