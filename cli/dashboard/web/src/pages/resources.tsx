// Any resource that discovery reports, as the API's table and as YAML.

import { useState } from "preact/hooks";
import { CORE } from "../api/cluster";
import { poll } from "../api/remote";
import { Failure } from "../api/socket";
import type { Event, Row } from "../api/types";
import { apiPath, keyOf, useObject, useWatch } from "../api/watch";
import { FailureNotice, Heading, Loaded, Section } from "../components/basics";
import { eventColumns, newestFirst, Yaml } from "../components/details";
import { NamespaceSelect, Search, useNamespace } from "../components/filters";
import { ageColumn, nameColumn, namespaceColumn } from "../components/pods";
import { type Column, fitted, Table } from "../components/table";
import { count } from "../model/format";
import { search } from "../model/state";
import { link, objectLink, useParameter } from "../router";
import { useStore } from "../store";

const DISCOVERY_INTERVAL = 30_000;

interface Resource {
  name: string;
  kind: string;
  namespaced: boolean;
  verbs: string[];
  shortNames?: string[];
}

/** The core group is `core` in addresses. */
interface GroupVersion {
  group: string;
  version: string;
}

interface ResourceAddress extends GroupVersion {
  resource: string;
}

const prefixOf = ({ group, version }: GroupVersion) => (group === "core" ? CORE : `/apis/${group}/${version}`);
const useResources = (of: GroupVersion) =>
  useStore(poll<{ resources: Resource[] }>({ type: "get", path: prefixOf(of) }, DISCOVERY_INTERVAL));

function GroupPanel({ group, version }: GroupVersion) {
  const query = useParameter("q")[0].toLowerCase();
  const { data, failure } = useResources({ group, version });
  const matches = ({ name, kind, shortNames = [] }: Resource) =>
    `${name}.${group} ${kind} ${shortNames}`.toLowerCase().includes(query);
  const listable = data?.resources.filter((one) => one.verbs.includes("list") && !one.name.includes("/") && matches(one)) ?? [];
  if (listable.length === 0 && !failure) return null;
  return (
    <Section title={group} note={version}>
      {failure && !data && <FailureNotice failure={failure} />}
      <ul>
        {listable.map(({ name, kind }) => (
          <li key={name}>
            <a href={link("resources", group, version, name)}>{kind}</a>
          </li>
        ))}
      </ul>
    </Section>
  );
}

export function ResourceIndex() {
  type Groups = { groups: { name: string; preferredVersion: { version: string } }[] };
  const groups = useStore(poll<Groups>({ type: "get", path: "/apis" }, DISCOVERY_INTERVAL));
  return (
    <>
      <Heading title="Resources">
        <Search />
      </Heading>
      <Loaded from={groups}>
        {({ groups }) => (
          <div class="index">
            <GroupPanel group="core" version="v1" />
            {groups.map(({ name, preferredVersion }) => (
              <GroupPanel key={name} group={name} version={preferredVersion.version} />
            ))}
          </div>
        )}
      </Loaded>
    </>
  );
}

/** The API's table of events has neither their order nor their exact times. */
function EventRows() {
  const all = useWatch<Event>(apiPath(CORE, "events", useNamespace()));
  const describe = ({ type, reason, message, involvedObject }: Event) => `${type} ${reason} ${message} ${involvedObject.kind}`;
  const rows = newestFirst(search(all.data ?? [], useParameter("q")[0], describe));
  const subject = (event: Event) => (
    <a
      href={objectLink(event, "resources", "core", "v1", "events")}
    >{`${event.involvedObject.kind} ${event.involvedObject.name}`}</a>
  );
  const columns = eventColumns(namespaceColumn, { title: "Object", width: 4, cell: subject });
  return (
    <Section title="events" note={all.data && count(rows.length, "object")}>
      <Loaded from={all}>{() => <Table columns={columns} rows={rows} rowKey={keyOf} empty="No events." />}</Loaded>
    </Section>
  );
}

function Rows({ address, kind, namespaced }: { address: ResourceAddress } & Resource) {
  const { group, version, resource } = address;
  const namespace = useNamespace();
  const [query] = useParameter("q");
  const all = useWatch<Row>(apiPath(prefixOf(address), resource, namespaced ? namespace : ""), {}, true);
  const rows = search(all.data ?? [], query, ({ cells }) => cells.join(" "));
  const served = (rows[0]?.columns ?? []).flatMap(({ name, priority }, index): Column<Row>[] => {
    if (priority || name === "Name") return [];
    // The server's age would not advance.
    if (name === "Age") return [ageColumn];
    return [{ title: name, cell: ({ cells }) => `${cells[index] ?? ""}` }];
  });
  const columns = [nameColumn("resources", group, version, resource), ...(namespaced ? [namespaceColumn] : []), ...served];
  return (
    <Section title={resource} note={all.data && count(rows.length, "object")}>
      <Loaded from={all}>
        {() => <Table columns={fitted(columns, rows)} rows={rows} rowKey={keyOf} empty={`No ${kind} objects.`} />}
      </Loaded>
    </Section>
  );
}

export function ResourceList(address: ResourceAddress) {
  const discovery = useResources(address);
  const found = discovery.data?.resources.find(({ name }) => name === address.resource);
  const List = address.resource === "events" && ["core", "events.k8s.io"].includes(address.group) ? EventRows : Rows;
  const missing = new Failure(404, `The server has no resource ${address.resource}.`);
  return (
    <>
      <Heading kind={`${address.group}/${address.version}`} title={found?.kind ?? address.resource}>
        {found?.namespaced && <NamespaceSelect />}
        <Search />
      </Heading>
      <Loaded from={discovery}>
        {() => (found ? <List address={address} {...found} /> : <FailureNotice failure={missing} />)}
      </Loaded>
    </>
  );
}

export function ResourcePage({ namespace, name, ...address }: ResourceAddress & { namespace: string; name: string }) {
  const [reveal, setReveal] = useState(false);
  const { group, resource } = address;
  const row = useObject<Row>(apiPath(prefixOf(address), resource, namespace), name, true);
  // A role may allow reading one object, but not watching it.
  const object = row.failure?.code === 403 ? { data: { metadata: { name } } } : row;
  return (
    <>
      <Heading kind={`${resource}${namespace && ` in ${namespace}`}`} title={name}>
        {group === "core" && resource === "secrets" && (
          <button type="button" onClick={() => setReveal(!reveal)}>
            {reveal ? "Hide values" : "Show values"}
          </button>
        )}
      </Heading>
      <Loaded from={object}>
        {(object) => (
          <Yaml key={reveal} path={apiPath(prefixOf(address), resource, namespace, name)} of={object} reveal={reveal} />
        )}
      </Loaded>
    </>
  );
}
