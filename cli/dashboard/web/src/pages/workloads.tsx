// The lists of workloads and of pods.

import { APPS, CORE } from "../api/cluster";
import type { Pod, PodTemplate, Workload } from "../api/types";
import { apiPath, keyOf, useWatch } from "../api/watch";
import { Badge, Heading, Loaded, Section, TabLinks } from "../components/basics";
import { NamespaceSelect, Search, useNamespace } from "../components/filters";
import { ageColumn, nameColumn, namespaceColumn, PodTable } from "../components/pods";
import { type Column, Table } from "../components/table";
import { count } from "../model/format";
import { podState, replicas, search, workloadState } from "../model/state";
import { link, useParameter } from "../router";

export interface WorkloadKind {
  kind: string;
  resource: string;
  prefix: string;
}

export const KINDS: WorkloadKind[] = [
  { kind: "Deployment", resource: "deployments", prefix: APPS },
  { kind: "StatefulSet", resource: "statefulsets", prefix: APPS },
  { kind: "DaemonSet", resource: "daemonsets", prefix: APPS },
  { kind: "Job", resource: "jobs", prefix: "/apis/batch/v1" },
];

export function images(template?: PodTemplate): string {
  return template?.spec.containers.map(({ image }) => image).join(", ") ?? "";
}

function Header({ current }: { current: string }) {
  const tabs = [...KINDS, { kind: "Pod", resource: "pods" }].map(({ kind, resource }) => ({
    title: `${kind}s`,
    href: link(resource),
    isCurrent: resource === current,
  }));
  return (
    <>
      <Heading title="Workloads">
        <NamespaceSelect />
        <Search />
      </Heading>
      <TabLinks label="Kinds" tabs={tabs} />
    </>
  );
}

export function WorkloadList({ kind, resource, prefix }: WorkloadKind) {
  const [query] = useParameter("q");
  const all = useWatch<Workload>(apiPath(prefix, resource, useNamespace()));
  const rows = search(all.data ?? [], query, (one) => `${workloadState(resource, one).label} ${images(one.spec.template)}`);
  const columns: Column<Workload>[] = [
    nameColumn(resource),
    namespaceColumn,
    { title: "State", width: 1.5, cell: (workload) => <Badge state={workloadState(resource, workload)} /> },
    {
      title: resource === "jobs" ? "Completed" : "Ready",
      cell: (workload) => `${replicas(resource, workload).ready}/${replicas(resource, workload).desired}`,
    },
    { title: "Images", width: 3, cell: ({ spec }) => images(spec.template) },
    ageColumn,
  ];
  return (
    <>
      <Header current={resource} />
      <Section title={`${kind}s`} note={all.data && count(rows.length, kind)}>
        <Loaded from={all}>{() => <Table columns={columns} rows={rows} rowKey={keyOf} empty={`No ${kind}s.`} />}</Loaded>
      </Section>
    </>
  );
}

export function PodList() {
  const [query] = useParameter("q");
  const all = useWatch<Pod>(apiPath(CORE, "pods", useNamespace()));
  const pods = search(all.data ?? [], query, (pod) => `${podState(pod).label} ${pod.spec.nodeName ?? ""}`);
  return (
    <>
      <Header current="pods" />
      <Section title="Pods" note={all.data && count(pods.length, "pod")}>
        <Loaded from={all}>{() => <PodTable pods={pods} />}</Loaded>
      </Section>
    </>
  );
}
