// The durable side of a task: its warnings, its streamed output, a failure and the cleanup.

import { api, request } from "./api.js";
import { h } from "./dom.js";
import { count, dollars, line, plural } from "./format.js";
import { hrefWith } from "./routes.js";
import { useResource } from "./store.js";
import { badge, executionLink, json, link, traceback } from "./ui.js";

/** The newest chunks of output that are kept, the characters of each, and the pages of events that one refresh reads. */
const [MAX_CHUNKS, MAX_CHUNK_LENGTH, MAX_EVENT_PAGES] = [500, 4_000, 5];

export const failureDetail = ({ type, message, fields, traceback: lines }, label = "Traceback") => [
  h("p.problem", {}, type && !message.startsWith(type) && `${line(type, 100)}: `, line(message, 2_000)),
  lines && traceback(lines, label),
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

// Warnings and totals of a task or an execution

/** Work with warnings is never shown as a plain success. */
export const workBadge = ({ status, warnings }) =>
  status === "completed" && warnings ? badge(`completed with ${plural(warnings.length, "warning")}`, "warn") : badge(status);

/** `shownTask` is the id of the task whose steps are in the same view. */
export function warningList({ warnings }, shownTask) {
  const source = ({ execution_id, task_id, step }) => {
    if (execution_id) return executionLink(execution_id, "Open the execution");
    if (task_id === shownTask) return step && h("a", { href: hrefWith({ operation: step, steps: null }) }, "Show the step");
    return link(["tasks", task_id], step ? "Show the step" : "Open the task", { operation: step });
  };
  return warnings && h("ul.plain.note", { "aria-label": "Warnings" }, warnings.map((warning) => h("li", {}, line(warning.message, 1_200), ". ", source(warning))));
}

export const costOf = ({ cost }) => cost !== undefined && dollars(cost);
export const usageFacts = (work) => ({ Tokens: work.token_usage && count(work.token_usage.total_tokens), Cost: costOf(work) });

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
