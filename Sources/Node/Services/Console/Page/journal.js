// The durable side of a task: its recorded steps, its streamed output, a failure and the cleanup.

import { api, request } from "./api.js";
import { h } from "./dom.js";
import { clock, elapsed, line } from "./format.js";
import { currentRoute, hrefWith } from "./routes.js";
import { useList, useResource } from "./store.js";
import { badge, button, executionLink, facts, json, muted, pager, table } from "./ui.js";

const STEPS_PER_PAGE = 50;
/** The newest chunks of output that are kept, the characters of each, and the pages of events that one refresh reads. */
const [MAX_CHUNKS, MAX_CHUNK_LENGTH, MAX_EVENT_PAGES] = [500, 4_000, 5];

export const failureDetail = ({ type, message, fields, traceback }, label = "Traceback") => [
  h("p.problem", {}, type && !message.startsWith(type) && `${line(type, 100)}: `, line(message, 2_000)),
  traceback && json(traceback, label),
  fields && Object.keys(fields).length > 0 && json(fields, "Fields of the error"),
];

const CLEANUP_TEXTS = {
  pending: "Its cleanup waits for a worker.",
  running: "Its cleanup is running.",
  completed: "Its cleanup has completed.",
  skipped: "Its cleanup was skipped.",
  timed_out: "Its cleanup has timed out.",
  failed: "Its cleanup has failed.",
};

export const isCleaningUp = ({ cleanup }) => ["pending", "running"].includes(cleanup?.status);

export const cleanupNote = ({ cleanup }) =>
  cleanup && [h("p.note", {}, CLEANUP_TEXTS[cleanup.status]), cleanup.error && failureDetail(cleanup.error, "Traceback of the cleanup")];

/** The dialog that ends cancelled work at once, without its `run`. */
export const SKIP_CLEANUP = {
  title: "Skip the cleanup",
  body: h("p", {}, "The work ends now. Anything that its cleanup would have undone stays in effect."),
  action: "Skip the cleanup",
  kind: "danger",
};

// Steps

const keyOf = ({ name, superseded, recorded_at }) => (superseded ? `${name} ${recorded_at}` : name);
const statusOf = ({ status, superseded }) => (superseded ? badge("superseded") : badge(status));

function stepDetail(step, fork) {
  return h("section.stack", { key: keyOf(step), "aria-label": `Recorded step ${line(step.name, 80)}` },
    facts({
      Name: line(step.name, 1_024),
      Kind: step.kind,
      Status: badge(step.status),
      Started: clock(step.started_at),
      Arguments: step.preview,
      Topic: step.topic && line(step.topic),
      Execution: step.execution_id && executionLink(step.execution_id),
    }),
    step.error && failureDetail(step.error, "Traceback of the step"),
    step.input != null && json(step.input, step.kind === "question" ? "Question" : "Input of the step"),
    step.value != null && json(step.value, "Value of the step"),
    fork && !step.superseded && h("div", {}, button("Fork from this step", () => fork(step.name))));
}

/** A page of a task's journal, and the selected step in detail. `fork` is set if the viewer can fork from a step. */
export function recordedSteps(task, everyMs, fork) {
  const { query } = currentRoute();
  const state = useList(api`/api/tasks/${task.id}/steps`, { limit: STEPS_PER_PAGE, cursor: query.steps, everyMs });
  if (state.error) return h("p.muted", {}, `The recorded steps cannot be read: ${state.error.message}`);
  const steps = state.data ?? [];
  if (steps.length === 0 && !query.steps) return null;
  const selected = steps.find((step) => keyOf(step) === query.operation);
  return h("section.stack", { "aria-label": "Recorded steps" },
    h("h3", {}, "Recorded steps"),
    selected && stepDetail(selected, fork),
    table(steps, keyOf, {
      Status: statusOf,
      Step: (step) => [h("a", { href: hrefWith({ operation: keyOf(step) }) }, line(step.name, 60)), (step.cleanup || step.shielded) && [" ", muted(step.cleanup ? "cleanup" : "shielded")]],
      "Outcome.fill.wide": ({ error, value }) => (error ? h("span.error", {}, line(error.message)) : value != null && muted(line(value))),
      "Duration.number.wide": ({ status, started_at, recorded_at }) => status !== "open" && elapsed(started_at, recorded_at),
    }),
    steps.some(({ superseded }) => superseded) && h("p.note", {}, "Superseded steps ran on the losing side of a partition. Their outcomes do not count, but they may have had effects."),
    pager(state, "steps", ["First steps", "Later steps"]));
}

// Output

/** Adds the chunks that were published since the last call. */
async function readChunks(id, { data: chunks = [], cursor, isCut }) {
  for (let [pages, more] = [0, true]; more && pages < MAX_EVENT_PAGES; pages += 1) {
    const page = (await request("GET", api`/api/tasks/${id}/events`.with({ cursor }))).data;
    const added = page.events.filter(({ topic, type }) => topic.endsWith(".output") && type === "chunk").map(({ data }) => {
      const text = data.text ?? `${line(data.data, MAX_CHUNK_LENGTH - 2)}\n`;
      return { step: data.step, token: Number(JSON.stringify(data.token)), try: data.try ?? 0, text: text.length > MAX_CHUNK_LENGTH ? `${text.slice(0, MAX_CHUNK_LENGTH)}…` : text };
    });
    isCut ||= chunks.length + added.length > MAX_CHUNKS;
    [chunks, cursor, more] = [chunks.concat(added).slice(-MAX_CHUNKS), page.cursor, page.more];
  }
  return { data: chunks, cursor, isCut };
}

/** A later attempt or try of a step supersedes its chunks. Any later attempt supersedes those outside steps. */
function supersedes(later, chunk) {
  if (chunk.step === undefined) return later.token > chunk.token;
  return later.step === chunk.step && (later.token - chunk.token || later.try - chunk.try) > 0;
}

export function streamedOutput(task, everyMs) {
  const { data: chunks = [], isCut, error } = useResource(`output ${task.id} ${task.created_at}`, (last) => readChunks(task.id, last), everyMs);
  if (error) return h("p.muted", {}, `The streamed output cannot be read: ${error.message}`);
  const superseded = new Set(chunks.filter((chunk) => chunks.some((later) => supersedes(later, chunk))));
  const [text, oldText] = [chunks.filter((chunk) => !superseded.has(chunk)), [...superseded]].map((some) => some.map((chunk) => chunk.text).join(""));
  return [
    text !== "" && json(text, isCut ? "End of the streamed text" : "Streamed text"),
    oldText !== "" && h("details", { key: "superseded" }, h("summary", {}, "Text of earlier tries"), json(oldText, "Superseded text")),
  ];
}
