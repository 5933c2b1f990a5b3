// The horizontal, vertical and cluster autoscalers, with their decisions over time.

import { useRef } from "preact/hooks";
import { CORE, useIsConfined } from "../api/cluster";
import type { Remote } from "../api/remote";
import type { Amounts, ApiObject, Condition, Event } from "../api/types";
import { apiPath, keyOf, useWatch } from "../api/watch";
import { Facts, Heading, Loaded, Notice, Section } from "../components/basics";
import { EventTable } from "../components/details";
import { NamespaceSelect, Search, useNamespace } from "../components/filters";
import { Plot } from "../components/plot";
import { nameColumn, namespaceColumn } from "../components/pods";
import { type Column, Table } from "../components/table";
import { bytes, cores, quantity } from "../model/format";
import { lastSeen, search } from "../model/state";
import { useParameter } from "../router";
import { clock, useStore } from "../store";

const PLOTS_MAX = 20;
const CHANGES_MAX = 1000;

interface Amount {
  averageUtilization?: number;
  averageValue?: string;
  value?: string;
}

interface MetricSource {
  name?: string;
  metric?: { name: string };
  target?: Amount;
  current?: Amount;
}

type Metric = Partial<Record<"resource" | "containerResource" | "pods" | "object" | "external", MetricSource>>;

interface Horizontal extends ApiObject {
  spec: { scaleTargetRef: { kind: string; name: string }; minReplicas?: number; maxReplicas: number; metrics?: Metric[] };
  status?: { currentReplicas?: number; desiredReplicas?: number; currentMetrics?: Metric[] | null; conditions?: Condition[] };
}

interface Vertical extends ApiObject {
  spec: { targetRef?: { kind: string; name: string }; updatePolicy?: { updateMode?: string } };
  status?: { recommendation?: { containerRecommendations?: { containerName: string; target: Amounts }[] } };
}

function describeMetrics({ spec, status }: Horizontal): string {
  const source = (metric: Metric = {}) =>
    metric.resource ?? metric.containerResource ?? metric.pods ?? metric.object ?? metric.external;
  const amount = ({ averageUtilization, averageValue, value }: Amount = {}) =>
    averageUtilization === undefined ? (averageValue ?? value ?? "unknown") : `${averageUtilization}%`;
  const describe = (metric: Metric, index: number) => {
    const { name, metric: custom, target } = source(metric) ?? {};
    return `${name ?? custom?.name} ${amount(source(status?.currentMetrics?.[index])?.current)} (target ${amount(target)})`;
  };
  return spec.metrics?.map(describe).join(", ") ?? "";
}

/** The desired replicas: from events before the page opened, and from the status since. */
function ReplicaPlot({ desired, events }: { desired?: number; events: Event[] }) {
  const now = useStore(clock);
  const observed = useRef<[number, number][]>([]);
  if (desired !== undefined && observed.current.at(-1)?.[1] !== desired) {
    observed.current = [...observed.current.slice(-CHANGES_MAX), [now, desired]];
  }
  const recorded = events.flatMap((event) => {
    const size = event.reason === "SuccessfulRescale" && /^New size: (\d+)/.exec(event.message ?? "")?.[1];
    const times = size ? [event.firstTimestamp ?? lastSeen(event), lastSeen(event)] : [];
    return times.map((time): [number, number] => [Date.parse(time), Number(size)]);
  });
  const start = observed.current[0]?.[0] ?? now;
  const byTime = new Map([...recorded.filter(([time]) => time < start), ...observed.current]);
  if (desired !== undefined) byTime.set(now, desired);
  const points = [...byTime].sort(([one], [other]) => one - other);
  if (points.length === 0) return <p class="empty">No decisions yet.</p>;
  const series = { "Desired replicas": points.map(([, replicas]) => replicas) };
  return <Plot times={points.map(([time]) => time / 1000)} series={series} format={String} unit="count" />;
}

function HorizontalCard({ autoscaler, events }: { autoscaler: Horizontal; events: Remote<Event[]> }) {
  const { metadata, spec, status } = autoscaler;
  const own = events.data?.filter(({ involvedObject }) => involvedObject.uid === metadata.uid) ?? [];
  const obstacle = status?.conditions?.find(
    ({ type, status }) => ["AbleToScale", "ScalingActive"].includes(type) && status === "False",
  );
  const facts = {
    Target: `${spec.scaleTargetRef.kind} ${spec.scaleTargetRef.name}`,
    Replicas: `${status?.currentReplicas ?? 0} current, ${status?.desiredReplicas ?? 0} desired`,
    Range: `${spec.minReplicas ?? 1} to ${spec.maxReplicas}`,
    Metrics: describeMetrics(autoscaler),
  };
  return (
    <Section title={keyOf(autoscaler)} note="HorizontalPodAutoscaler">
      {obstacle && <Notice tone="busy">{obstacle.message}</Notice>}
      <div class="columns equal">
        <Facts facts={facts} />
        <ReplicaPlot desired={status?.desiredReplicas || undefined} events={own} />
      </div>
      <Loaded from={events}>{() => <EventTable events={own} empty="No recent decisions." />}</Loaded>
    </Section>
  );
}

const VERTICAL_COLUMNS: Column<Vertical>[] = [
  nameColumn("resources", "autoscaling.k8s.io", "v1", "verticalpodautoscalers"),
  namespaceColumn,
  { title: "Target", width: 2, cell: ({ spec }) => `${spec.targetRef?.kind} ${spec.targetRef?.name}` },
  { title: "Mode", width: 1.5, cell: ({ spec }) => spec.updatePolicy?.updateMode },
  {
    title: "Recommendation",
    width: 3,
    cell: ({ status }) =>
      status?.recommendation?.containerRecommendations
        ?.map(
          ({ containerName, target }) =>
            `${containerName}: ${cores(quantity(target.cpu))} CPU, ${bytes(quantity(target.memory))}`,
        )
        .join("; "),
  },
];

function Decisions({ source, namespace }: { source: string; namespace?: string }) {
  const events = useWatch<Event>(apiPath(CORE, "events", namespace), { fieldSelector: `source=${source}` });
  return <Loaded from={events}>{(events) => <EventTable withObject events={events} empty="No recent decisions." />}</Loaded>;
}

export function Autoscalers() {
  const namespace = useNamespace();
  const [query] = useParameter("q");
  const horizontal = useWatch<Horizontal>(apiPath("/apis/autoscaling/v2", "horizontalpodautoscalers", namespace));
  const vertical = useWatch<Vertical>(apiPath("/apis/autoscaling.k8s.io/v1", "verticalpodautoscalers", namespace));
  const events = useWatch<Event>(apiPath(CORE, "events", namespace), {
    fieldSelector: "involvedObject.kind=HorizontalPodAutoscaler",
  });
  const isConfined = useIsConfined();
  const found = search(horizontal.data ?? [], query);
  return (
    <>
      <Heading title="Autoscalers">
        <NamespaceSelect />
        <Search />
      </Heading>
      {found.slice(0, PLOTS_MAX).map((autoscaler) => (
        <HorizontalCard key={autoscaler.metadata.uid} autoscaler={autoscaler} events={events} />
      ))}
      {found.length > PLOTS_MAX && <Notice tone="idle">Search to see the other {found.length - PLOTS_MAX}.</Notice>}
      {found.length === 0 && (
        <Section title="Horizontal autoscalers">
          <Loaded from={horizontal}>{() => <p class="empty">No HorizontalPodAutoscalers.</p>}</Loaded>
        </Section>
      )}
      {vertical.failure?.code !== 404 && (
        <Section title="Vertical autoscalers">
          <Loaded from={vertical}>
            {(all) => (
              <>
                <Table columns={VERTICAL_COLUMNS} rows={search(all, query)} rowKey={keyOf} empty="No VerticalPodAutoscalers." />
                {all.length > 0 && <Decisions source="vpa-updater" namespace={namespace} />}
              </>
            )}
          </Loaded>
        </Section>
      )}
      {!isConfined && (
        <Section title="Cluster autoscaler">
          <Decisions source="cluster-autoscaler" />
        </Section>
      )}{" "}
    </>
  );
}
