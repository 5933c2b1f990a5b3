// Pods as a table and as tiles.

import type { ApiObject, Pod } from "../api/types";
import { keyOf } from "../api/watch";
import { podState, type Tone } from "../model/state";
import { link, objectLink } from "../router";
import { Age, Badge } from "./basics";
import { type Column, Table } from "./table";

const TILES_MAX = 60;
const URGENCY: Record<Tone, number> = { bad: 0, busy: 1, good: 2, idle: 3 };

export const namespaceColumn: Column<ApiObject> = { title: "Namespace", width: 1.5, cell: ({ metadata }) => metadata.namespace };
export const ageColumn: Column<ApiObject> = {
  title: "Age",
  width: 0.7,
  cell: ({ metadata }) => <Age of={metadata.creationTimestamp} />,
};

/** Links to the page below `segments`. */
export function nameColumn(...segments: string[]): Column<ApiObject> {
  return { title: "Name", width: 3, cell: (object) => <a href={objectLink(object, ...segments)}>{object.metadata.name}</a> };
}

export function nodeLink(name?: string) {
  return name && <a href={link("nodes", name)}>{name}</a>;
}

const COLUMNS: Column<Pod>[] = [
  nameColumn("pods"),
  namespaceColumn,
  { title: "State", width: 1.9, cell: (pod) => <Badge state={podState(pod)} /> },
  {
    title: "Ready",
    width: 0.7,
    cell: ({ spec, status }) =>
      `${status?.containerStatuses?.filter(({ ready }) => ready).length ?? 0}/${spec.containers.length}`,
  },
  {
    title: "Restarts",
    width: 0.9,
    cell: ({ status }) => status?.containerStatuses?.reduce((sum, one) => sum + one.restartCount, 0) ?? 0,
  },
  { title: "Node", width: 1.4, cell: ({ spec }) => nodeLink(spec.nodeName) },
  ageColumn,
];

export function PodTable({ pods }: { pods: Pod[] }) {
  return <Table columns={COLUMNS} rows={pods} rowKey={keyOf} empty="No pods." />;
}

/** Of too many pods, the unhealthy ones are shown. Each tone also has a shape, for users who cannot tell the colours apart. */
export function Tiles({ pods }: { pods: Pod[] }) {
  const all = pods.map((pod) => ({ pod, ...podState(pod) }));
  if (all.length > TILES_MAX) all.sort((one, other) => URGENCY[one.tone] - URGENCY[other.tone]);
  return (
    <div class="tiles">
      {all.slice(0, TILES_MAX).map(({ pod, label, tone }) => (
        <a key={keyOf(pod)} class={`tile ${tone}`} href={objectLink(pod, "pods")} title={`${keyOf(pod)}: ${label}`}>
          <span class="hidden">{`${keyOf(pod)}: ${label}`}</span>
        </a>
      ))}
      {all.length > TILES_MAX && <span class="muted">+{all.length - TILES_MAX}</span>}
      {all.length === 0 && <span class="muted">No pods</span>}
    </div>
  );
}
