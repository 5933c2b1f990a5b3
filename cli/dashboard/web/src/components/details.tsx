// The views that objects of several kinds have: events, conditions and YAML.

import { useEffect, useState } from "preact/hooks";
import { CORE } from "../api/cluster";
import type { Remote } from "../api/remote";
import { asFailure, fetchText } from "../api/socket";
import type { ApiObject, Condition, Event } from "../api/types";
import { apiPath, keyOf, useWatch } from "../api/watch";
import { lastSeen } from "../model/state";
import { backoff } from "../store";
import { Age, Badge, Loaded, Section } from "./basics";
import { type Column, Table } from "./table";

const EVENTS_MAX = 100;

const subject: Column<Event> = {
  title: "Object",
  width: 2.5,
  cell: ({ involvedObject }) => `${involvedObject.kind} ${involvedObject.name}`,
};

/** Most timestamps have whole seconds. Within a second, resource versions give the order. */
export function newestFirst(events: Event[]): Event[] {
  const second = (event: Event) => Math.floor(Date.parse(lastSeen(event)) / 1000);
  const version = ({ metadata }: Event) => Number(metadata.resourceVersion);
  return events.toSorted((one, other) => second(other) - second(one) || version(other) - version(one));
}

/** `subjects` are the columns that identify each event's object. */
export function eventColumns(...subjects: Column<Event>[]): Column<Event>[] {
  return [
    { title: "Last seen", width: 1.3, cell: (event) => <Age of={lastSeen(event)} /> },
    {
      title: "Reason",
      width: 3.2,
      cell: ({ reason = "", type }) => <Badge state={{ label: reason, tone: type === "Warning" ? "bad" : "idle" }} />,
    },
    ...subjects,
    { title: "Message", width: 7, cell: ({ message }) => message },
    { title: "Count", width: 1, cell: ({ count, series }) => series?.count ?? count ?? 1 },
  ];
}

export function EventTable({
  events,
  withObject,
  empty = "No events.",
}: {
  events: Event[];
  withObject?: boolean;
  empty?: string;
}) {
  const columns = withObject ? eventColumns(subject) : eventColumns();
  return <Table wrap columns={columns} rows={newestFirst(events).slice(0, EVENTS_MAX)} rowKey={keyOf} empty={empty} />;
}

export function Events({ kind, of: { metadata } }: { kind: string; of: ApiObject }) {
  // A kubelet's events have the node's name as their UID.
  const identity = metadata.namespace ? `involvedObject.uid=${metadata.uid}` : `involvedObject.name=${metadata.name}`;
  const fieldSelector = `involvedObject.kind=${kind},${identity}`;
  const events = useWatch<Event>(apiPath(CORE, "events", metadata.namespace), { fieldSelector });
  return (
    <Section title="Events">
      <Loaded from={events}>{(events) => <EventTable events={events} />}</Loaded>
    </Section>
  );
}

export function Conditions({ conditions = [] }: { conditions?: Condition[] }) {
  const columns: Column<Condition>[] = [
    { title: "Type", width: 2.5, cell: ({ type }) => type },
    { title: "Status", cell: ({ status }) => status },
    { title: "Since", cell: ({ lastTransitionTime }) => <Age of={lastTransitionTime} /> },
    { title: "Reason", width: 6.5, cell: ({ reason, message }) => [reason, message].filter(Boolean).join(": ") },
  ];
  return (
    <Section title="Conditions">
      <Table wrap columns={columns} rows={conditions} rowKey={({ type }) => type} empty="No conditions." />
    </Section>
  );
}

/** The object at `path`, read again when the version of `of` changes. */
export function Yaml({ path, of, reveal = false }: { path: string; of: ApiObject; reveal?: boolean }) {
  const [yaml, setYaml] = useState<Remote<string>>({});
  // biome-ignore lint/correctness/useExhaustiveDependencies: a new version has new text
  useEffect(() => {
    const cancel = new AbortController();
    const load = async (failures: number) => {
      try {
        setYaml({ data: await fetchText({ type: "yaml", path, reveal }, cancel.signal) });
      } catch (error) {
        if (cancel.signal.aborted) return;
        setYaml({ failure: asFailure(error) });
        if (!asFailure(error).isRefusal) backoff(failures).then(() => load(failures + 1));
      }
    };
    load(0);
    return () => cancel.abort();
  }, [path, reveal, of.metadata.resourceVersion]);
  return (
    <Section title="YAML">
      <Loaded from={yaml}>{(text) => <pre>{text}</pre>}</Loaded>
    </Section>
  );
}
