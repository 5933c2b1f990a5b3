// Follows a container's log, across restarts of the container and of servers.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { CORE } from "../api/cluster";
import type { Remote } from "../api/remote";
import { asFailure, streamLines } from "../api/socket";
import type { Pod } from "../api/types";
import { apiPath } from "../api/watch";
import { count } from "../model/format";
import { useParameter } from "../router";
import { backoff } from "../store";
import { FailureNotice, Section } from "./basics";
import { Search } from "./filters";

const LINES_MAX = 2000;
const LINE_LENGTH_MAX = 4000;
// biome-ignore lint/suspicious/noControlCharactersInRegex: terminal colours start with Escape
const TERMINAL_COLOR = /\x1b\[[\d;]*m/g;

/** Reads the end of a log, and reads it again after a failure or, while `isLive`, after its end. */
function useLog(path: string, isLive: boolean, instance = ""): Remote<string> {
  const [log, setLog] = useState<Remote<string>>({});
  // biome-ignore lint/correctness/useExhaustiveDependencies: a new container instance has a new log
  useEffect(() => {
    const cancel = new AbortController();
    let lines: string[] = [];
    let timer: ReturnType<typeof setTimeout> | undefined;
    const publish = (result?: Remote<string>) => {
      clearTimeout(timer);
      timer = undefined;
      if (!cancel.signal.aborted) setLog({ data: lines.join("\n"), ...result });
    };
    const follow = async () => {
      for (let attempt = 0; !cancel.signal.aborted; await backoff(attempt++)) {
        let received: string[] = [];
        const append = (more: string[]) => {
          const plain = more.map((line) => line.slice(0, LINE_LENGTH_MAX).replace(TERMINAL_COLOR, ""));
          received = received.concat(plain).slice(-LINES_MAX);
          lines = received;
          timer ??= setTimeout(publish, 100);
        };
        try {
          await streamLines({ type: "get", path }, append, cancel.signal);
          if (!isLive) return;
        } catch (error) {
          publish({ failure: asFailure(error) });
        }
      }
    };
    follow();
    return () => cancel.abort();
  }, [path, isLive, instance]);
  return log;
}

/** The lines that contain `query` in any case, each with its first match marked. */
function matchingLines(text: string, query: string) {
  const pattern = new RegExp(query.replace(/\W/g, "\\$&"), "i");
  return text.split("\n").flatMap((line) => {
    const start = line.search(pattern);
    const end = start + query.length;
    return start < 0 ? [] : [[line.slice(0, start), <mark key="match">{line.slice(start, end)}</mark>, `${line.slice(end)}\n`]];
  });
}

function Log({ path, isLive, instance }: { path: string; isLive: boolean; instance?: string }) {
  const { data, failure } = useLog(path, isLive, instance);
  const [query] = useParameter("q");
  const matches = data && query ? matchingLines(data, query) : undefined;
  const element = useRef<HTMLPreElement>(null);
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    if (isAtEnd.current) element.current?.scrollTo(0, element.current.scrollHeight);
  });
  const onScroll = () => {
    const { scrollTop = 0, scrollHeight = 0, clientHeight = 0 } = element.current ?? {};
    isAtEnd.current = scrollHeight - scrollTop - clientHeight < 20;
  };
  return (
    <>
      {failure && <FailureNotice failure={failure} />}
      {matches && <p class="muted">{count(matches.length, "matching line")}</p>}
      {data ? (
        <pre class="log" ref={element} onScroll={onScroll}>
          {matches ?? data}
        </pre>
      ) : (
        !failure && <p class="empty">{data === undefined ? "Loading…" : "The log is empty."}</p>
      )}
    </>
  );
}

export function Logs({ pod: { metadata, spec, status } }: { pod: Pod }) {
  const [chosen, choose] = useParameter("container");
  const [previous, setPrevious] = useParameter("previous");
  const names = [...spec.containers, ...(spec.initContainers ?? [])].map(({ name }) => name);
  const container = chosen || metadata.annotations?.["kubectl.kubernetes.io/default-container"] || names[0] || "";
  const statuses = [...(status?.containerStatuses ?? []), ...(status?.initContainerStatuses ?? [])];
  const current = statuses.find(({ name }) => name === container);
  const query = new URLSearchParams({ container, tailLines: `${LINES_MAX}`, [previous ? "previous" : "follow"]: "true" });
  const path = `${apiPath(CORE, "pods", metadata.namespace, metadata.name)}/log?${query}`;
  const isLive = !previous && current?.state?.running !== undefined;
  return (
    <Section title="Logs" note={isLive && "following"}>
      <div class="toolbar">
        <select aria-label="Container" value={container} onChange={(event) => choose(event.currentTarget.value)}>
          {names.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
        <label>
          <input type="checkbox" checked={previous !== ""} onChange={() => setPrevious(previous ? "" : "true")} /> Before the last
          restart
        </label>
        <Search />
      </div>
      <Log key={path} path={path} isLive={isLive} instance={current?.containerID} />
    </Section>
  );
}
