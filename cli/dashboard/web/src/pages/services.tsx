// Services, with their endpoints and the readiness of each.

import { CORE } from "../api/cluster";
import type { Endpoint, EndpointSlice, Service } from "../api/types";
import { apiPath, keyOf, useObject, useWatch } from "../api/watch";
import { Badge, chips, Facts, FailureNotice, Heading, Loaded, metadataFacts, Section, Tabs } from "../components/basics";
import { Events, Yaml } from "../components/details";
import { NamespaceSelect, Search, useNamespace } from "../components/filters";
import { ageColumn, nameColumn, namespaceColumn, nodeLink } from "../components/pods";
import { type Column, fitted, Table } from "../components/table";
import { count } from "../model/format";
import { type State, search } from "../model/state";
import { link, useParameter } from "../router";

const DISCOVERY = "/apis/discovery.k8s.io/v1";
const SERVICE_NAME = "kubernetes.io/service-name";

const isReady = ({ conditions }: Endpoint) => conditions?.ready !== false;
const endpointKey = ({ targetRef, addresses }: Endpoint) => targetRef?.name ?? addresses.join();
const ports = ({ spec }: Service) =>
  spec.ports?.map(({ port, nodePort, protocol }) => `${port}${nodePort ? `:${nodePort}` : ""}/${protocol}`).join(", ");
const external = ({ spec, status }: Service) =>
  spec.externalName ?? status?.loadBalancer?.ingress?.map(({ ip, hostname }) => ip ?? hostname).join(", ");

/** A dual-stack pod is in two slices, and counts once. */
function endpointsOf(slices: EndpointSlice[] = []): Endpoint[] {
  const all = slices.flatMap(({ endpoints }) => endpoints ?? []);
  return [...Map.groupBy(all, endpointKey).values()].map((same) => ({
    ...same[0],
    addresses: same.flatMap((one) => one.addresses),
  }));
}

function readiness(service: Service, endpoints: Endpoint[]): State {
  if (service.spec.type === "ExternalName") return { label: "External", tone: "idle" };
  const ready = endpoints.filter(isReady).length;
  if (endpoints.length === 0)
    return service.spec.selector ? { label: "No endpoints", tone: "bad" } : { label: "No selector", tone: "idle" };
  return {
    label: `${ready} of ${endpoints.length} ready`,
    tone: ready === 0 ? "bad" : ready < endpoints.length ? "busy" : "good",
  };
}

export function ServiceList() {
  const namespace = useNamespace();
  const [query] = useParameter("q");
  const services = useWatch<Service>(apiPath(CORE, "services", namespace));
  const slices = useWatch<EndpointSlice>(apiPath(DISCOVERY, "endpointslices", namespace));
  const byService = Map.groupBy(slices.data ?? [], ({ metadata }) => `${metadata.namespace}/${metadata.labels?.[SERVICE_NAME]}`);
  const rows = search(services.data ?? [], query, ({ spec }) => `${spec.type} ${spec.clusterIP}`);
  const columns: Column<Service>[] = [
    nameColumn("services"),
    namespaceColumn,
    {
      title: "Endpoints",
      cell: (service) => slices.data && <Badge state={readiness(service, endpointsOf(byService.get(keyOf(service))))} />,
    },
    { title: "Type", cell: ({ spec }) => spec.type },
    { title: "Cluster IP", cell: ({ spec }) => spec.clusterIP },
    { title: "External", cell: external },
    { title: "Ports", cell: ports },
    ageColumn,
  ];
  return (
    <>
      <Heading title="Services">
        <NamespaceSelect />
        <Search />
      </Heading>
      {services.data && slices.failure?.isRefusal && <FailureNotice failure={slices.failure} />}
      <Section title="Services" note={services.data && count(rows.length, "Service")}>
        <Loaded from={services}>
          {() => <Table columns={fitted(columns, rows)} rows={rows} rowKey={keyOf} empty="No Services." />}
        </Loaded>
      </Section>
    </>
  );
}

function endpointState(endpoint: Endpoint): State {
  if (endpoint.conditions?.terminating) return { label: "Terminating", tone: "idle" };
  return isReady(endpoint) ? { label: "Ready", tone: "good" } : { label: "NotReady", tone: "bad" };
}

const ENDPOINT_COLUMNS: Column<Endpoint>[] = [
  { title: "Address", width: 2, cell: ({ addresses }) => addresses.join(", ") },
  { title: "State", cell: (endpoint) => <Badge state={endpointState(endpoint)} /> },
  {
    title: "Pod",
    width: 3,
    cell: ({ targetRef: { kind, namespace = "", name = "" } = {} }) =>
      kind === "Pod" && <a href={link("pods", namespace, name)}>{name}</a>,
  },
  { title: "Node", width: 2, cell: ({ nodeName }) => nodeLink(nodeName) },
];

export function ServicePage({ namespace, name }: { namespace: string; name: string }) {
  const service = useObject<Service>(apiPath(CORE, "services", namespace), name);
  const slices = useWatch<EndpointSlice>(apiPath(DISCOVERY, "endpointslices", namespace), {
    labelSelector: `${SERVICE_NAME}=${name}`,
  });
  const endpoints = endpointsOf(slices.data);
  const summary = (service: Service) => {
    const { type, clusterIP, selector } = service.spec;
    const facts = {
      Type: type,
      "Cluster IP": clusterIP,
      External: external(service),
      Ports: ports(service),
      Selector: chips(selector),
    };
    return (
      <>
        <Section title="Details">
          <Facts facts={{ ...facts, ...metadataFacts(service.metadata) }} />
        </Section>
        <Section title="Endpoints">
          <Loaded from={slices}>
            {() => <Table columns={ENDPOINT_COLUMNS} rows={endpoints} rowKey={endpointKey} empty="No endpoints." />}
          </Loaded>
        </Section>
        <Events kind="Service" of={service} />
      </>
    );
  };
  return (
    <>
      <Heading
        kind={`Service in ${namespace}`}
        title={name}
        state={service.data && slices.data && readiness(service.data, endpoints)}
      />
      <Loaded from={service}>
        {(service) => (
          <Tabs
            views={{ Summary: summary(service), YAML: <Yaml path={apiPath(CORE, "services", namespace, name)} of={service} /> }}
          />
        )}
      </Loaded>
    </>
  );
}
