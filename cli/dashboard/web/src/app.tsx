// The entry point: navigation, the connection's state, and the page that the address selects.

import { render } from "preact";
import { useEffect, useErrorBoundary, useRef } from "preact/hooks";
import { group, useInfo } from "./api/cluster";
import { outages } from "./api/remote";
import { storeToken } from "./api/socket";
import { Badge, Heading, Message, Notice, TabLinks } from "./components/basics";
import { Confirmation } from "./components/confirm";
import { timeOfDay } from "./model/format";
import { Autoscalers } from "./pages/autoscalers";
import { NodePage } from "./pages/node";
import { Overview } from "./pages/overview";
import { PodPage } from "./pages/pod";
import { ResourceIndex, ResourceList, ResourcePage } from "./pages/resources";
import { Routes } from "./pages/routes";
import { ServiceList, ServicePage } from "./pages/services";
import { WorkloadPage } from "./pages/workload";
import { KINDS, PodList, WorkloadList } from "./pages/workloads";
import { link, route } from "./router";
import { useStore } from "./store";
import { theme, toggleTheme } from "./theme";

/** Each title with the first segments of its pages; the first is the link's target. */
const NAVIGATION = {
  Overview: ["", "nodes"],
  Workloads: [...KINDS.map(({ resource }) => resource), "pods"],
  Autoscalers: ["autoscalers"],
  Services: ["services"],
  Routes: ["routes"],
  Resources: ["resources"],
};

function resourcePage([group, version, resource, namespace, name]: string[]) {
  if (!group || !version || !resource) return <ResourceIndex />;
  const address = { group, version, resource };
  return namespace && name ? (
    <ResourcePage {...address} namespace={namespace === "-" ? "" : namespace} name={name} />
  ) : (
    <ResourceList {...address} />
  );
}

function Page({ segments: [first, ...rest] }: { segments: string[] }) {
  const [error] = useErrorBoundary(console.error);
  if (error)
    return (
      <Notice tone="bad" title="This page cannot be shown.">
        {String(error)}
      </Notice>
    );
  const [namespace, name] = rest;
  const object = namespace && name ? { namespace, name } : undefined;
  const kind = KINDS.find(({ resource }) => resource === first);
  if (kind) return object ? <WorkloadPage {...kind} {...object} /> : <WorkloadList {...kind} />;
  switch (first) {
    case undefined:
      return <Overview />;
    case "nodes":
      return rest[0] ? <NodePage name={rest[0]} /> : <Overview />;
    case "pods":
      return object ? <PodPage {...object} /> : <PodList />;
    case "autoscalers":
      return <Autoscalers />;
    case "services":
      return object ? <ServicePage {...object} /> : <ServiceList />;
    case "routes":
      return <Routes />;
    case "resources":
      return resourcePage(rest);
    default:
      return <Heading title="No such page" />;
  }
}

/** Why the data may be out of date, if it may be. */
function useStaleness(): string | undefined {
  const [outage] = useStore(outages).values();
  const members = useStore(group()).data?.members;
  if (outage) return `Reconnecting since ${timeOfDay(outage.since)}: ${outage.failure.message}`;
  return members?.every(({ state }) => state !== "leader") ? "The store has no leader." : undefined;
}

function TopBar({ section }: { section: string }) {
  const staleness = useStaleness();
  const tabs = Object.entries(NAVIGATION).map(([title, pages]) => ({
    title,
    href: link(pages[0] ?? ""),
    isCurrent: pages.includes(section),
  }));
  return (
    <header class="top">
      <div class="bar-row">
        <span class="brand">
          <img src="/icon.svg" alt="" width={24} height={24} /> Kontiki
        </span>
        <TabLinks label="Main" tabs={tabs} />
        <span class="muted context">{useInfo().data?.context}</span>
        <Badge state={staleness ? { label: "Stale", tone: "bad" } : { label: "Live", tone: "good" }} />
        <button type="button" onClick={toggleTheme}>
          {useStore(theme) === "dark" ? "Light theme" : "Dark theme"}
        </button>
      </div>
      <div role="alert">
        {staleness && (
          <Notice tone="bad" title="The data may be out of date.">
            <Message text={staleness} />
          </Notice>
        )}
      </div>
    </header>
  );
}

function App() {
  const { path, segments } = useStore(route);
  const main = useRef<HTMLElement>(null);
  // biome-ignore lint/correctness/useExhaustiveDependencies: each new page takes the focus, as after a page load
  useEffect(() => {
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [path]);
  return (
    <>
      <TopBar section={segments[0] ?? ""} />
      <main ref={main} tabIndex={-1}>
        <Page key={path} segments={segments} />
      </main>
      <footer>
        <a href="/licenses.txt">Third-party licences</a>
      </footer>
      <Confirmation />
    </>
  );
}

addEventListener("keydown", (event) => {
  const field = document.querySelector<HTMLInputElement>("input[type=search]");
  if (event.key !== "/" || !field || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  field.focus();
});
storeToken();
render(<App />, document.body.appendChild(document.createElement("div")));
