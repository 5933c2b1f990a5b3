// What the overview and a node's page share: capacity, faults and the timeline.

import { useEffect } from "preact/hooks";
import { useInfo, useNodeMetrics } from "../api/cluster";
import type { Remote } from "../api/remote";
import type { Fault } from "../api/socket";
import type { Node, Pod } from "../api/types";
import { bytes, cores, quantity, timeOfDay } from "../model/format";
import { requested } from "../model/state";
import { startRecording, timeline } from "../model/timeline";
import { useStore } from "../store";
import { Gauge, Section } from "./basics";
import { ActionButton } from "./confirm";

const RESOURCES = [
  { resource: "cpu", title: "CPU", format: cores },
  { resource: "memory", title: "Memory", format: bytes },
];

const sum = <T,>(items: T[], amount: (item: T) => number) => items.reduce((total, item) => total + amount(item), 0);
const whyMissing = ({ failure }: Remote<unknown>) => (failure?.code === 403 ? "forbidden" : "no data");

/** What `pods` request and `nodes` use, out of what the nodes can allocate. */
export function Capacity({ nodes, pods }: { nodes: Node[]; pods: Remote<Pod[]> }) {
  const metrics = useNodeMetrics();
  const names = new Set(nodes.map(({ metadata }) => metadata.name));
  const samples = metrics.failure ? [] : (metrics.data?.items.filter(({ metadata }) => names.has(metadata.name)) ?? []);
  return (
    <div class="gauges">
      {RESOURCES.flatMap(({ resource, title, format }) => {
        const total = sum(nodes, ({ status }) => quantity(status?.allocatable?.[resource]));
        const reserved = pods.data && sum(pods.data, (pod) => (pod.spec.nodeName ? requested(pod, resource) : 0));
        const used = samples.length > 0 ? sum(samples, ({ usage }) => quantity(usage[resource])) : undefined;
        return [
          <Gauge
            key={title}
            label={`${title} requested`}
            value={reserved}
            total={total}
            format={format}
            missing={whyMissing(pods)}
          />,
          <Gauge
            key={resource}
            label={`${title} used`}
            value={used}
            total={total}
            format={format}
            missing={whyMissing(metrics)}
          />,
        ];
      })}
    </div>
  );
}

const FAULTS: Record<Fault, { label: string; done: string; explanation: string }> = {
  kill: { label: "Kill", done: "Killed", explanation: "Every process dies, as in a power cut. The node restarts immediately." },
  pause: { label: "Pause", done: "Paused", explanation: "Every process stops, including containers, until you resume the node." },
  resume: { label: "Resume", done: "Resumed", explanation: "The node's processes continue." },
  isolate: { label: "Isolate", done: "Isolated", explanation: "All packets to and from the node are dropped until it rejoins." },
  rejoin: { label: "Rejoin", done: "Reconnected", explanation: "If the node is isolated, its packets pass again." },
};

/** Renders nothing unless the cluster is local. */
export function FaultButtons({ node, faults }: { node: string; faults: Fault[] }) {
  if (!useInfo().data?.local) return null;
  return (
    <>
      {faults.map((fault) => (
        <ActionButton
          key={fault}
          label={FAULTS[fault].label}
          question={`${FAULTS[fault].label} ${node}?`}
          explanation={FAULTS[fault].explanation}
          isDangerous={fault !== "resume" && fault !== "rejoin"}
          cause={`${FAULTS[fault].done} ${node}`}
          request={() => ({ type: "fault", node, fault })}
        />
      ))}
    </>
  );
}

export function Timeline() {
  useEffect(startRecording, []);
  const entries = useStore(timeline);
  return (
    <Section title="Timeline" note="as seen by this tab, newest first">
      {entries.length === 0 && <p class="empty">No server or node has changed since this tab was opened.</p>}
      <ol class="timeline">
        {entries.map(({ id, time, offset, text, tone }) => (
          <li key={id} class={tone}>
            <time>{timeOfDay(time)}</time>
            <span class="number muted">{offset ? `+${(offset / 1000).toFixed(1)}s` : ""}</span>
            <span class="text">{text}</span>
          </li>
        ))}
      </ol>
    </Section>
  );
}
