// Summarizes pods, nodes and workloads as a state with a reason.

import type { ApiObject, Condition, ContainerState, Event, Node, Pod, Selector, Workload } from "../api/types";
import { quantity } from "./format";

export type Tone = "good" | "busy" | "bad" | "idle";

export interface State {
  label: string;
  tone: Tone;
  /** Why the object is not healthy. */
  reason?: string;
}

export function condition(object: { status?: { conditions?: Condition[] } }, type: string): Condition | undefined {
  return object.status?.conditions?.find((candidate) => candidate.type === type);
}

export function describeExit({ terminated }: ContainerState = {}): string | undefined {
  if (!terminated) return undefined;
  return `exited with code ${terminated.exitCode} (${[terminated.reason, terminated.message].filter(Boolean).join(": ")})`;
}

/** Whether a container waits for a reason other than a normal start. */
export function isStuck(reason = ""): boolean {
  return !["", "ContainerCreating", "PodInitializing"].includes(reason);
}

export function podState(pod: Pod): State {
  const { phase, reason, message, initContainerStatuses = [], containerStatuses = [] } = pod.status ?? {};
  if (pod.metadata.deletionTimestamp) return { label: "Terminating", tone: "idle" };
  if (phase === "Succeeded") return { label: "Completed", tone: "idle" };
  if (phase === "Failed" && reason) return { label: reason, tone: "bad", reason: message };
  const scheduled = condition(pod, "PodScheduled");
  if (scheduled?.status === "False") return { label: scheduled.reason ?? "Pending", tone: "bad", reason: scheduled.message };
  for (const { name, state = {}, lastState } of [...initContainerStatuses, ...containerStatuses]) {
    const { waiting, terminated } = state;
    if (waiting?.reason && isStuck(waiting.reason)) {
      const exit = describeExit(lastState);
      const details = [exit, waiting.message].filter(Boolean).join("; ");
      return { label: waiting.reason, tone: "bad", reason: `Container ${name}${exit ? "" : ":"} ${details}` };
    }
    if (terminated && terminated.exitCode !== 0) {
      return { label: terminated.reason ?? "Error", tone: "bad", reason: `Container ${name} ${describeExit(state)}` };
    }
  }
  if (phase === "Failed") return { label: "Failed", tone: "bad", reason: message };
  const ready = condition(pod, "Ready");
  if (ready?.status === "True") return { label: "Running", tone: "good" };
  if (phase === "Running") return { label: "NotReady", tone: "busy", reason: ready?.message ?? "Its node reports no status." };
  const initialized = condition(pod, "Initialized");
  if (initialized?.status === "False") return { label: "Initializing", tone: "busy", reason: initialized.message };
  return { label: pod.spec.nodeName ? "ContainerCreating" : "Pending", tone: "busy" };
}

/** The amount of `resource` that the scheduler reserves for a pod. */
export function requested({ spec, status }: Pod, resource: string): number {
  if (status?.phase === "Succeeded" || status?.phase === "Failed") return 0;
  let sidecars = 0;
  let peak = 0;
  for (const { resources, restartPolicy } of spec.initContainers ?? []) {
    const amount = quantity(resources?.requests?.[resource]);
    peak = Math.max(peak, sidecars + amount);
    if (restartPolicy === "Always") sidecars += amount;
  }
  const running = spec.containers.reduce((sum, { resources }) => sum + quantity(resources?.requests?.[resource]), sidecars);
  return (quantity(spec.resources?.requests?.[resource]) || Math.max(peak, running)) + quantity(spec.overhead?.[resource]);
}

/** `process` is the state of a local node's processes, which is known before its Lease expires. */
export function nodeState(node: Node, process = "running"): State {
  if (process !== "running") return { label: process.charAt(0).toUpperCase() + process.slice(1), tone: "bad" };
  const ready = condition(node, "Ready");
  if (ready?.status !== "True") return { label: "NotReady", tone: "bad", reason: ready?.message };
  return node.spec?.unschedulable ? { label: "Cordoned", tone: "busy" } : { label: "Ready", tone: "good" };
}

/** For a Job, `ready` counts completions. */
export function replicas(resource: string, { spec, status = {} }: Workload) {
  if (resource === "jobs") return { desired: spec.completions ?? 1, ready: status.succeeded ?? 0, updated: 0, total: 0 };
  return {
    desired: spec.replicas ?? status.desiredNumberScheduled ?? 0,
    ready: status.readyReplicas ?? status.numberReady ?? 0,
    updated: status.updatedReplicas ?? status.updatedNumberScheduled ?? 0,
    total: status.replicas ?? status.currentNumberScheduled ?? 0,
  };
}

export function workloadState(resource: string, workload: Workload): State {
  const holds = (type: string) => condition(workload, type)?.status === "True";
  if (resource === "jobs") {
    if (holds("Failed")) return { label: "Failed", tone: "bad", reason: condition(workload, "Failed")?.message };
    if (holds("Complete")) return { label: "Complete", tone: "good" };
    return workload.spec.suspend ? { label: "Suspended", tone: "idle" } : { label: "Running", tone: "busy" };
  }
  const progress = condition(workload, "Progressing");
  if (workload.spec.paused) return { label: "Paused", tone: "idle" };
  if (holds("ReplicaFailure")) return { label: "Failing", tone: "bad", reason: condition(workload, "ReplicaFailure")?.message };
  if (progress?.status === "False") return { label: "Stuck", tone: "bad", reason: progress.message };
  const { desired, ready, updated, total } = replicas(resource, workload);
  const isObserved = workload.status?.observedGeneration === workload.metadata.generation;
  if (!isObserved || updated < desired || total > desired) return { label: "Rolling out", tone: "busy" };
  if (ready < desired) return { label: "Not ready", tone: "busy" };
  if (holds("RolledBack")) return { label: "Rolled back", tone: "busy" };
  return desired === 0 ? { label: "Scaled to zero", tone: "idle" } : { label: "Available", tone: "good" };
}

export function selectorText({ matchLabels = {}, matchExpressions = [] }: Selector = {}): string {
  const expressions = matchExpressions.map(({ key, operator, values = [] }) => {
    if (operator === "Exists") return key;
    return operator === "DoesNotExist" ? `!${key}` : `${key} ${operator.toLowerCase()} (${values.join(",")})`;
  });
  return [...Object.entries(matchLabels).map(([key, value]) => `${key}=${value}`), ...expressions].join(",");
}

export function isOwnedBy({ metadata }: ApiObject, owner: ApiObject): boolean {
  return metadata.ownerReferences?.some(({ uid }) => uid === owner.metadata.uid) ?? false;
}

export function lastSeen(event: Event): string {
  return event.series?.lastObservedTime ?? event.lastTimestamp ?? event.eventTime ?? event.metadata.creationTimestamp ?? "";
}

/** Keeps the objects whose namespace, name, labels or `extra` text contain every word of `query`. */
export function search<T extends ApiObject>(objects: T[], query: string, extra?: (object: T) => string): T[] {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return objects;
  return objects.filter((object) => {
    const { namespace = "", name, labels } = object.metadata;
    const text = `${namespace}/${name} ${selectorText({ matchLabels: labels })} ${extra?.(object) ?? ""}`.toLowerCase();
    return words.every((word) => text.includes(word));
  });
}
