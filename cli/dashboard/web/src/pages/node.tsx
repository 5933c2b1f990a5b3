// A node, with the actions and faults that apply to it.

import { CORE, useDiagnosis } from "../api/cluster";
import type { Node, Pod } from "../api/types";
import { apiPath, useObject, useWatch } from "../api/watch";
import { Facts, Heading, Loaded, metadataFacts, Notice, Section, Tabs } from "../components/basics";
import { ActionButton } from "../components/confirm";
import { Conditions, Events, Yaml } from "../components/details";
import { Capacity, FaultButtons, Timeline } from "../components/nodes";
import { PodTable } from "../components/pods";
import { nodeState } from "../model/state";

function Maintenance({ node: { metadata, spec } }: { node: Node }) {
  const node = metadata.name;
  const label = spec?.unschedulable ? "Uncordon" : "Cordon";
  return (
    <>
      <ActionButton
        label={label}
        question={`${label} ${node}?`}
        explanation={
          spec?.unschedulable ? "The node accepts new pods again." : "The node keeps its pods and accepts no new ones."
        }
        request={() => ({ type: "action", action: { verb: spec?.unschedulable ? "uncordon" : "cordon", node } })}
      />
      <ActionButton
        label="Drain"
        question={`Drain ${node}?`}
        explanation="The node is cordoned and its pods are evicted, as their disruption budgets allow. Pods of DaemonSets stay."
        isDangerous
        keepsOutput
        cause={`Draining ${node}`}
        fields={
          <>
            <label>
              <input type="checkbox" name="force" /> Also evict pods without a controller, which nothing recreates
            </label>
            <label>
              <input type="checkbox" name="emptyDir" /> Also evict pods with emptyDir volumes, whose data is lost
            </label>
          </>
        }
        request={(form) => ({
          type: "action",
          action: { verb: "drain", node, force: form.has("force"), deleteEmptyDirData: form.has("emptyDir") },
        })}
      />
    </>
  );
}

function Summary({ node }: { node: Node }) {
  const pods = useWatch<Pod>(`${CORE}/pods`, { fieldSelector: `spec.nodeName=${node.metadata.name}` });
  const facts = {
    Addresses: node.status?.addresses?.map(({ address }) => address).join(", "),
    Version: node.status?.nodeInfo?.kubeletVersion,
    Taints: node.spec?.taints?.map(({ key, value, effect }) => `${key}${value ? `=${value}` : ""}:${effect}`).join(", "),
  };
  return (
    <div class="columns">
      <div>
        <Section title="Pods">
          <Loaded from={pods}>{(pods) => <PodTable pods={pods} />}</Loaded>
        </Section>
        <Section title="Details">
          <Facts facts={{ ...facts, ...metadataFacts(node.metadata) }} />
        </Section>
        <Conditions conditions={node.status?.conditions} />
        <Events kind="Node" of={node} />
      </div>
      <div>
        <Section title="Capacity">
          <Capacity nodes={[node]} pods={pods} />
        </Section>
        <Timeline />
      </div>
    </div>
  );
}

export function NodePage({ name }: { name: string }) {
  const node = useObject<Node>(`${CORE}/nodes`, name);
  const process = useDiagnosis().data?.processes[name];
  const state = node.data && nodeState(node.data, process);
  return (
    <>
      <Heading kind="Node" title={name} state={state}>
        {node.data && <Maintenance node={node.data} />}
        {process && (
          <FaultButtons node={name} faults={["kill", process === "paused" ? "resume" : "pause", "isolate", "rejoin"]} />
        )}
      </Heading>
      {state?.reason && <Notice tone={state.tone}>{state.reason}</Notice>}
      <Loaded from={node}>
        {(node) => (
          <Tabs views={{ Summary: <Summary node={node} />, YAML: <Yaml path={apiPath(CORE, "nodes", "", name)} of={node} /> }} />
        )}
      </Loaded>
    </>
  );
}
