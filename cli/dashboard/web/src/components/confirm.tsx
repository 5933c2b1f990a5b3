// The dialog that confirms an action, runs it and shows its output.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { asFailure, type Failure, type Request, stream } from "../api/socket";
import { record } from "../model/timeline";
import { Store, useStore } from "../store";
import { Message, Notice } from "./basics";

interface Proposal {
  /** The text of the buttons. */
  label: string;
  question: string;
  explanation: string;
  isDangerous?: boolean;
  fields?: ComponentChildren;
  request(form: FormData): Request;
  /** An entry for the timeline, whose later entries count from it. */
  cause?: string;
  /** The dialog stays open after a success, so that the output can be read. */
  keepsOutput?: boolean;
}

const proposed = new Store<Proposal | undefined>(undefined);
const lastResult = new Store("");

export function ActionButton(proposal: Proposal) {
  return (
    <button type="button" class={proposal.isDangerous ? "danger" : ""} onClick={() => proposed.set(proposal)}>
      {proposal.label}
    </button>
  );
}

function Dialog({ label, question, explanation, isDangerous, fields, request, cause, keepsOutput }: Proposal) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [cancel] = useState(() => new AbortController());
  const [phase, setPhase] = useState<"asking" | "running" | "done">("asking");
  const [output, setOutput] = useState("");
  const [failure, setFailure] = useState<Failure>();
  useEffect(() => {
    dialog.current?.showModal();
    return () => cancel.abort();
  }, [cancel]);

  const run = async (form: HTMLFormElement) => {
    let text = "";
    setPhase("running");
    setOutput("");
    setFailure(undefined);
    if (cause) record(cause, "cause");
    const append = (chunk: string) => {
      text += chunk;
      setOutput(text);
    };
    try {
      await stream(request(new FormData(form)), append, cancel.signal);
      setPhase("done");
      if (keepsOutput) return;
      lastResult.set(text.trim() || cause || "");
      dialog.current?.close();
    } catch (error) {
      if (cause) record(`${label} failed: ${asFailure(error).message}`, "bad");
      setFailure(asFailure(error));
      setPhase("asking");
    }
  };
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    run(event.currentTarget as HTMLFormElement);
  };
  return (
    <dialog ref={dialog} aria-labelledby="question" onClose={() => proposed.set(undefined)}>
      <form onSubmit={submit}>
        <h2 id="question">{question}</h2>
        <p>{explanation}</p>
        {fields}
        {output && <pre role="log">{output}</pre>}
        {failure && (
          <Notice tone="bad">
            <Message text={failure.message} />
          </Notice>
        )}
        <div class="actions">
          <button type="button" onClick={() => dialog.current?.close()}>
            {{ asking: "Cancel", running: "Stop", done: "Close" }[phase]}
          </button>
          {phase !== "done" && (
            <button type="submit" class={isDangerous ? "primary danger" : "primary"} disabled={phase === "running"}>
              {label}
            </button>
          )}
        </div>
      </form>
    </dialog>
  );
}

/** Shows the dialog of an `ActionButton`, and then the result. It outlives the button's page. */
export function Confirmation() {
  const proposal = useStore(proposed);
  const result = useStore(lastResult);
  useEffect(() => {
    if (!result) return;
    const timer = setTimeout(() => lastResult.set(""), 4000);
    return () => clearTimeout(timer);
  }, [result]);
  return (
    <>
      {proposal && <Dialog {...proposal} />}
      <output class="toast">{result}</output>
    </>
  );
}
