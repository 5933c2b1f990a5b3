// The overview: problems, the Raft group, and the nodes with their pods.

import { useState } from "preact/hooks";
import { CORE, group, type Member, type Problem, useDiagnosis, useIsConfined } from "../api/cluster";
import type { Node, Pod } from "../api/types";
import { apiPath, useWatch } from "../api/watch";
import { Badge, FailureNotice, Heading, Loaded, Message, Notice, Section } from "../components/basics";
import { NamespaceSelect, useNamespace } from "../components/filters";
import { Capacity, FaultButtons, Timeline } from "../components/nodes";
import { nodeLink, PodTable, Tiles } from "../components/pods";
import { count } from "../model/format";
import { nodeState, type State, type Tone } from "../model/state";
import { link } from "../router";
import { useStore } from "../store";

const NODES_AT_FIRST = 24;
const PROBLEMS_MAX = 10;
const LINKS_MAX = 10;
const TONES: Record<Member["state"], Tone> = {
  leader: "good",
  follower: "idle",
  leaderless: "busy",
  joining: "busy",
  unreachable: "bad",
};

function Server({ member: { name, address, state, revision, lag } }: { member: Member }) {
  const isPaused = useDiagnosis().data?.processes[name] === "paused";
  return (
    <article class={`panel server ${state}`} aria-label={name}>
      <header>
        <h3>{name}</h3>
        <Badge state={{ label: state, tone: TONES[state] }} />
      </header>
      <p class="muted position">
        {[address, revision !== null && `revision ${revision}`, lag !== null && `lag ${lag}`].filter(Boolean).join(" · ")}
      </p>
      <div class="actions small">
        <FaultButtons
          node={name}
          faults={["kill", isPaused ? "resume" : "pause", state === "unreachable" && !isPaused ? "rejoin" : "isolate"]}
        />
      </div>
    </article>
  );
}

function Servers() {
  const servers = useStore(group());
  const term = servers.data?.term;
  return (
    <Section title="Servers" note={typeof term === "number" && `Raft term ${term}`}>
      {servers.failure?.code === 404 ? (
        <p class="empty">This cluster was not formed with --cluster-init, and does not report its members.</p>
      ) : (
        <Loaded from={servers}>
          {({ members }) => (
            <div class="grid">
              {members.map((member) => (
                <Server key={member.name} member={member} />
              ))}
            </div>
          )}
        </Loaded>
      )}
    </Section>
  );
}

function Nodes() {
  const nodes = useWatch<Node>(`${CORE}/nodes`);
  const pods = useWatch<Pod>(`${CORE}/pods`);
  const processes = useDiagnosis().data?.processes;
  const [limit, setLimit] = useState(NODES_AT_FIRST);
  const byNode = Map.groupBy(pods.data ?? [], ({ spec }) => spec.nodeName);
  const unscheduled = byNode.get(undefined);
  const all = (nodes.data ?? []).map((node) => ({ node, state: nodeState(node, processes?.[node.metadata.name]) }));
  if (all.length > limit) all.sort((one, other) => Number(one.state.tone === "good") - Number(other.state.tone === "good"));
  return (
    <Section title="Nodes" note={nodes.data && pods.data && `${count(all.length, "node")}, ${count(pods.data.length, "pod")}`}>
      {pods.failure?.isRefusal && <FailureNotice failure={pods.failure} />}
      <Loaded from={nodes}>
        {() => (
          <div class="grid">
            {all.slice(0, limit).map(({ node, state }) => {
              const own = pods.data && (byNode.get(node.metadata.name) ?? []);
              return (
                <article key={node.metadata.name} class="panel" aria-label={node.metadata.name}>
                  <header>
                    <h3>{nodeLink(node.metadata.name)}</h3>
                    <Badge state={state} />
                  </header>
                  <Capacity nodes={[node]} pods={{ ...pods, data: own }} />
                  {own && <Tiles pods={own} />}
                </article>
              );
            })}
            {unscheduled && (
              <article class="panel">
                <header>
                  <h3>Not scheduled</h3>
                </header>
                <Tiles pods={unscheduled} />
              </article>
            )}
          </div>
        )}
      </Loaded>
      <div class="toolbar legend">
        <span>
          <i class="tile good" /> ready
        </span>
        <span>
          <i class="tile busy" /> starting or not ready
        </span>
        <span>
          <i class="tile bad" /> failing
        </span>
        <span>
          <i class="tile idle" /> completed or terminating
        </span>
        {all.length > limit && (
          <button type="button" onClick={() => setLimit(limit + 4 * NODES_AT_FIRST)}>
            Show more nodes
          </button>
        )}
      </div>
    </Section>
  );
}

function TotalCapacity() {
  const nodes = useWatch<Node>(`${CORE}/nodes`);
  const pods = useWatch<Pod>(`${CORE}/pods`);
  return (
    <Section title="Capacity" note="sum of all nodes">
      <Loaded from={nodes}>{(nodes) => <Capacity nodes={nodes} pods={pods} />}</Loaded>
    </Section>
  );
}

function ProblemNotice({ kind, text, objects }: Problem) {
  const links = objects.slice(0, LINKS_MAX).map(({ resource, key }) => {
    const segments = key.split("/");
    if (["nodes", "pods", "jobs"].includes(resource)) return [key, link(resource, ...segments)];
    return [key, link("resources", "core", "v1", resource, ...["-", ...segments].slice(-2))];
  });
  if (kind === "Autoscaler") links.push(["Autoscalers", link("autoscalers")]);
  return (
    <Notice tone="bad">
      <Message text={text} />
      {links.map(([title, href]) => (
        <a key={href} class="subject" href={href}>
          {title}
        </a>
      ))}
    </Notice>
  );
}

function NamespaceOverview() {
  const namespace = useNamespace();
  const pods = useWatch<Pod>(apiPath(CORE, "pods", namespace));
  const hint =
    "You may not list the pods here. Enter your namespace above; `kontiki config set-context --current -n NAME` saves it.";
  return (
    <>
      <Heading kind="Namespace" title={namespace}>
        <NamespaceSelect />
      </Heading>
      <Section title="Pods" note={pods.data && count(pods.data.length, "pod")}>
        {pods.failure?.code === 403 ? (
          <Notice tone="idle">
            <Message text={hint} />
          </Notice>
        ) : (
          <Loaded from={pods}>{(pods) => <PodTable pods={pods} />}</Loaded>
        )}
      </Section>
    </>
  );
}

export function Overview() {
  const isConfined = useIsConfined();
  // Without a quorum the probes take long to fail, and the members' state is needed at once.
  const seesMembers = useStore(group()).data !== undefined;
  return (
    <Loaded from={{ data: seesMembers ? false : isConfined }}>
      {(confined) => (confined ? <NamespaceOverview /> : <ClusterOverview />)}
    </Loaded>
  );
}

function ClusterOverview() {
  const { data, failure } = useDiagnosis();
  const problems = failure ? undefined : data?.problems;
  const state: State | undefined =
    problems && (problems.length > 0 ? { label: "Unhealthy", tone: "bad" } : { label: "Healthy", tone: "good" });
  return (
    <>
      <Heading title="Overview" state={state} />
      {failure && failure.code !== 404 && <FailureNotice failure={failure} />}
      {problems && problems.length > 0 && (
        <section aria-label="Problems" class="problems">
          {problems.slice(0, PROBLEMS_MAX).map((problem) => (
            <ProblemNotice key={problem.text} {...problem} />
          ))}
          {problems.length > PROBLEMS_MAX && (
            <Notice tone="bad">
              <Message text={`\`kontiki status\` lists ${problems.length - PROBLEMS_MAX} more.`} />
            </Notice>
          )}
        </section>
      )}
      <div class="columns">
        <div>
          <Servers />
          <Nodes />
        </div>
        <div>
          <TotalCapacity />
          <Timeline />
        </div>
      </div>
    </>
  );
}
