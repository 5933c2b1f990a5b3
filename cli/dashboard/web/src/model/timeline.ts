// Records how servers, nodes and pods change, so that the consequences of a fault can be read in order.

import { CORE, type Group, group } from "../api/cluster";
import type { Remote } from "../api/remote";
import type { Node, Pod } from "../api/types";
import { keyOf, watch } from "../api/watch";
import { Store } from "../store";
import { nodeState, podState, type Tone } from "./state";

export interface Entry {
  id: number;
  time: number;
  /** Milliseconds since the last fault or drain, if there was one. */
  offset?: number;
  text: string;
  tone: Tone | "cause";
}

const ENTRIES_MAX = 300;
/** Pods change all the time, so they are recorded only for this many milliseconds after a cause. */
const POD_WINDOW = 15 * 60_000;

/** Newest first. */
export const timeline = new Store<Entry[]>([]);
let lastCause: number | undefined;
let isRecording = false;

export function record(text: string, tone: Entry["tone"]) {
  const time = Date.now();
  if (tone === "cause") lastCause = time;
  const entry = { id: (timeline.value[0]?.id ?? 0) + 1, time, offset: lastCause && time - lastCause, text, tone };
  timeline.set([entry, ...timeline.value.slice(0, ENTRIES_MAX - 1)]);
}

type Facts = Map<string, [text: string, tone: Tone]>;

/** Records each fact whose text differs from the store's previous value, and each that disappears. */
function track<T>(store: Store<Remote<T>>, describe: (data: T, known?: Facts) => Facts, isEnabled = () => true) {
  let known: Facts | undefined;
  const update = () => {
    if (!store.value.data) return;
    const facts = describe(store.value.data, known);
    if (known && isEnabled()) {
      for (const [subject, [text, tone]] of facts) if (known.get(subject)?.[0] !== text) record(`${subject} ${text}`, tone);
      for (const subject of known.keys()) if (!facts.has(subject)) record(`${subject} removed`, "idle");
    }
    known = facts;
  };
  update();
  store.subscribe(update);
}

function memberFacts({ members, term }: Group, known?: Facts): Facts {
  const voters = members.filter(({ state }) => state !== "joining");
  const reached = voters.filter(({ state }) => state !== "unreachable");
  if (reached.length * 2 <= voters.length) {
    // The responding server may be the isolated one, so the state of those that it does not reach is unknown.
    const facts: Facts = new Map(known);
    for (const { name } of reached) facts.set(`Server ${name}`, ["cannot reach a majority of the servers", "bad"]);
    return facts;
  }
  const texts = {
    leader: [`is the leader${term ? ` in term ${term}` : ""}`, "good"],
    follower: ["is a follower", "good"],
    leaderless: ["has no leader", "busy"],
    joining: ["is joining", "busy"],
    unreachable: ["is unreachable", "bad"],
  } as const;
  return new Map(members.map(({ name, state }) => [`Server ${name}`, [...texts[state]]]));
}

function nodeFacts(nodes: Node[]): Facts {
  return new Map(nodes.map((node) => [`Node ${node.metadata.name}`, [`is ${nodeState(node).label}`, nodeState(node).tone]]));
}

function podFacts(pods: Pod[]): Facts {
  return new Map(
    pods.map((pod) => {
      const { label, tone } = podState(pod);
      const { nodeName } = pod.spec;
      // One entry for both steps of a normal start.
      const isStarting = label === "Pending" || label === "ContainerCreating";
      const text = isStarting ? "created" : `${label}${nodeName ? ` on ${nodeName}` : ""}`;
      return [`${keyOf(pod)}:`, [text, tone]];
    }),
  );
}

/** Records until the tab is closed. */
export function startRecording() {
  if (isRecording) return;
  isRecording = true;
  track(group(), memberFacts);
  track(watch<Node>(`${CORE}/nodes`), nodeFacts);
  track(watch<Pod>(`${CORE}/pods`), podFacts, () => Date.now() - (lastCause ?? 0) < POD_WINDOW);
}
