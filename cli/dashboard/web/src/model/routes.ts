// Ingresses and Gateway API routes as one list of addresses with their backends.

import type { ApiObject, Condition, Service } from "../api/types";
import { keyOf } from "../api/watch";
import type { State } from "./state";

interface Reference {
  name: string;
  namespace?: string;
  kind?: string;
  sectionName?: string;
  port?: number;
}

interface Backend {
  service?: { name: string };
}

export interface Ingress extends ApiObject {
  spec: {
    defaultBackend?: Backend;
    tls?: { hosts?: string[] }[];
    rules?: { host?: string; http?: { paths: { path?: string; backend: Backend }[] } }[];
  };
  status?: Service["status"];
}

export interface Gateway extends ApiObject {
  spec: { listeners: { name: string; hostname?: string; port: number; protocol: string }[] };
  status?: { addresses?: { value: string }[] };
}

/** An HTTPRoute or a GRPCRoute. */
export interface GatewayRoute extends ApiObject {
  spec: {
    parentRefs?: Reference[];
    hostnames?: string[];
    rules?: { matches?: { path?: { value?: string }; method?: { service?: string } }[]; backendRefs?: Reference[] }[];
  };
  status?: { parents?: { conditions?: Condition[] }[] };
}

export interface Route extends ApiObject {
  kind: "Ingress" | "HTTPRoute" | "GRPCRoute";
  /** Empty for any host. */
  host: string;
  path: string;
  /** Absent if the route's Gateway is unknown. */
  listener?: { isTls: boolean; port: number; address?: string };
  backends: Reference[];
  state: State;
}

const covers = (pattern: string, host: string) =>
  !pattern || pattern === host || (pattern.startsWith("*") && host.endsWith(pattern.slice(1)));

export function ofIngress({ metadata, spec, status }: Ingress): Route[] {
  const [first] = status?.loadBalancer?.ingress ?? [];
  const state: State = first ? { label: "Accepted", tone: "good" } : { label: "No address", tone: "busy" };
  const route = (host: string, path: string, { service }: Backend): Route => {
    const isTls = host !== "" && (spec.tls ?? []).some(({ hosts = [""] }) => hosts.some((pattern) => covers(pattern, host)));
    const listener = { isTls, port: isTls ? 443 : 80, address: first?.ip ?? first?.hostname };
    return { metadata, kind: "Ingress", host, path, listener, backends: service ? [service] : [], state };
  };
  const rules = (spec.rules ?? []).flatMap(
    ({ host = "", http }) => http?.paths.map(({ path = "/", backend }) => route(host, path, backend)) ?? [],
  );
  return spec.defaultBackend ? [...rules, route("", "/", spec.defaultBackend)] : rules;
}

function stateOf({ status }: GatewayRoute): State {
  const conditions = status?.parents?.flatMap(({ conditions = [] }) => conditions) ?? [];
  const failed = conditions.find(({ status }) => status === "False");
  if (failed) return { label: failed.reason ?? failed.type, tone: "bad", reason: failed.message };
  return conditions.length > 0 ? { label: "Accepted", tone: "good" } : { label: "Pending", tone: "busy" };
}

/** The hosts that a route has in common with each of its listeners. */
function attachments({ metadata, spec }: GatewayRoute, gateways: Gateway[]): Pick<Route, "host" | "listener">[] {
  const hosts = spec.hostnames?.length ? spec.hostnames : [""];
  const attached = (spec.parentRefs ?? []).flatMap((parent) => {
    const gateway = gateways.find((one) => keyOf(one) === `${parent.namespace ?? metadata.namespace}/${parent.name}`);
    return (gateway?.spec.listeners ?? []).flatMap(({ name, hostname = "", port, protocol }) => {
      if ((parent.sectionName ?? name) !== name || (parent.port ?? port) !== port || !protocol.startsWith("HTTP")) return [];
      const listener = { isTls: protocol === "HTTPS", port, address: gateway?.status?.addresses?.[0]?.value };
      const narrowed = hosts.map((host) => (covers(host, hostname) ? hostname : host));
      return narrowed.filter((host) => covers(hostname, host)).map((host) => ({ host, listener }));
    });
  });
  return attached.length > 0 ? attached : hosts.map((host) => ({ host }));
}

export function ofGatewayRoute(kind: Route["kind"], route: GatewayRoute, gateways: Gateway[]): Route[] {
  const common = { metadata: route.metadata, kind, state: stateOf(route) };
  const rules = (route.spec.rules ?? []).flatMap(({ matches, backendRefs = [] }) => {
    const paths = matches?.length ? matches.map(({ path, method }) => path?.value ?? `/${method?.service ?? ""}`) : ["/"];
    const backends = backendRefs.filter(({ kind = "Service" }) => kind === "Service");
    return [...new Set(paths)].map((path) => ({ path, backends }));
  });
  return attachments(route, gateways).flatMap((attachment) => rules.map((rule) => ({ ...common, ...attachment, ...rule })));
}

/** The URL that a browser can open, if there is one. `hostPorts` are the ports of a local cluster on this machine. */
export function urlOf({ kind, host, path, listener }: Route, hostPorts: Record<number, number> = {}): string | undefined {
  if (!listener || kind === "GRPCRoute") return undefined;
  const name = host || (hostPorts[listener.port] ? "localhost" : (listener.address ?? ""));
  if (!/^[\w.:-]+$/.test(name)) return undefined;
  const port = hostPorts[listener.port] ?? listener.port;
  const suffix = port === (listener.isTls ? 443 : 80) ? "" : `:${port}`;
  // Of a regular expression, only the literal beginning is a path.
  const literal = /^\/(?:[\w/~%:@,;=-]|\.(?![*+]))*/.exec(path)?.[0] ?? "/";
  return `${listener.isTls ? "https" : "http"}://${name.includes(":") ? `[${name}]` : name}${suffix}${literal}`;
}
