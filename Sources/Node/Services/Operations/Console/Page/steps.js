// The recorded steps of a task as a timeline, with the selected one in detail (docs/reference/journal.md, "Steps").
//
// The node does not validate `metadata.span`, so each of its fields may hold any JSON value.

import { api, parse } from "./api.js";
import { files } from "./blobs.js";
import { h } from "./dom.js";
import { clock, count, duration, excerpt, line, plural } from "./format.js";
import { costOf, failureDetail, usageFacts } from "./journal.js";
import { currentRoute, href, hrefWith } from "./routes.js";
import { list, useList, useResource } from "./store.js";
import { badge, button, download, executionLink, facts, guarded, icon, json, muted, pager, separated, tone } from "./ui.js";

/** The steps on one page, the pages that are searched for a linked step, and the levels of indentation. */
const [STEPS_PER_PAGE, MAX_SEARCHED_PAGES, MAX_DEPTH] = [100, 100, 4];
/** The newest messages of a prompt that are shown, and the characters of each. */
const [MAX_MESSAGES, MAX_MESSAGE_LENGTH] = [30, 4_000];

/** By the type of a step's span, or else by its kind: a noun, the colour of its bar, and an icon as an SVG path. */
const TYPES = new Map(Object.entries({
  model: ["model call", "model", "M12 3l2.4 6.6L21 12l-6.6 2.4L12 21l-2.4-6.6L3 12l6.6-2.4z"],
  tool: ["tool call", "good", "M20 7l-3 3-3-3 3-3a5.5 5.5 0 0 0-7 7l-6 6 3 3 6-6a5.5 5.5 0 0 0 7-7z"],
  handoff: ["handoff", "info", "M4 5v5a4 4 0 0 0 4 4h12M15 9l5 5-5 5"],
  guardrail: ["guardrail", "info", "M12 3l8 3v6c0 4-3 7-8 9-5-2-8-5-8-9V6z"],
  node: ["graph node", "info", "M12 3l9 9-9 9-9-9z"],
  internal: ["internal step", "idle", "M5 12h1M11 12h1M17 12h1"],
  step: ["step", "good", "M8 5l11 7-11 7z"],
  marker: ["marker", "idle", "M6 21V4h13l-3 4 3 5H6"],
  call: ["call", "info", "M6 18 18 6M8 6h10v10"],
  approval: ["approval", "idle", "M4 4h16v16H4zM8 12l3 3 5-6"],
  question: ["question", "idle", "M4 4h16v12H9l-5 4z"],
  receive: ["message", "idle", "M3 5h18v14H3zM3 6l9 7 9-7"],
  event: ["event", "idle", "M13 2 4 14h7l-1 8 10-13h-7z"],
  sleep: ["sleep", "idle", "M6 3h12M6 21h12M7 3c0 9 10 9 10 18M17 3c0 9-10 9-10 18"],
}));
const WAITS = ["approval", "question", "receive", "event", "sleep"];
/** The values of these steps may hold a model's responses. The journal keeps them for replays even if prompts are not recorded. */
const WITH_MESSAGES = ["model", "node", "handoff", "internal"];
/** By `span.outcome`: the state of a tool call that is recorded without a result. */
const OUTCOMES = new Map(Object.entries({ approval_required: "asked for approval", deferred: "deferred", denied: "denied", delegated: "delegated", resumed: "resumed" }));
/** In the address, it closes the failed step, which is selected by default. */
const NONE = " ";

const keyOf = ({ name, superseded, recorded_at }) => (superseded ? `${name} ${recorded_at}` : name);

function typeOf({ kind, metadata, preview }) {
  if (TYPES.has(metadata?.span?.type)) return metadata.span.type;
  // The Python SDK marks the calls that wait for a person or an event.
  if (kind === "call" && metadata?.listens) return preview?.startsWith("approve(") ? "approval" : "event";
  return TYPES.has(kind) ? kind : "step";
}

function stateOf(step, type, task) {
  if (step.superseded) return "superseded";
  if (step.status === "completed") return OUTCOMES.get(step.metadata?.span?.outcome) ?? "completed";
  if (step.status !== "open") return step.status;
  if (!["open", "claimed", "waiting"].includes(task.status)) return "unfinished";
  return step.error ? "retrying" : WAITS.includes(type) || (step.kind === "step" && task.status === "open") ? "waiting" : "running";
}

/** A step with the fields that its row needs. Times are in milliseconds. */
function describe(step, task) {
  const span = Object(step.metadata?.span);
  const type = typeOf(step);
  const [state, start] = [stateOf(step, type, task), Date.parse(step.started_at)];
  const end = step.status === "open" && !["unfinished", "superseded"].includes(state) ? Date.now() : Date.parse(step.recorded_at);
  // A copy was recorded when its fork began, so its end is unknown.
  return { ...step, span, type, state, start, end: step.run === 0 ? start : Math.max(start, end), key: keyOf(step) };
}

function titleOf({ name, span, type }) {
  if (type === "handoff" && span.to) return `${line(span.agent ?? "", 40)} → ${line(span.to, 40)}`;
  if (type === "approval") return "approval";
  if (type === "sleep" && /\.retry\d+$/.test(name)) return "pause before a retry";
  return line((type === "model" && span.model) || span.name || name.replace(/^.*#\d+\/(?=.)/s, ""), 60);
}

/** Removes the type tags with which the LangGraph integration stores values, and reduces a message to its content. */
function untagged(value) {
  if (Array.isArray(value)) return value.map(untagged);
  if (!value || Object.getPrototypeOf(value) !== Object.prototype) return value;
  if (value.$ === "message") return untagged(value.value?.content || value.value?.tool_calls);
  if (typeof value.$ === "string" && "value" in value) return untagged(value.value);
  return Object.fromEntries(Object.entries(value).map(([name, part]) => [name, untagged(part)]));
}

/** The value that the application's code has returned. The integrations record it among the data that a replay needs. */
function valueOf({ value, metadata, type, span }) {
  const record = metadata?.has_state || metadata?.wrapped ? value?.value : value;
  if (!["tool", "guardrail", "node"].includes(type)) return record;
  if (OUTCOMES.has(span.outcome)) return null;
  const field = ["output", "text", "result", "command"].find((name) => record?.[name] !== undefined);
  if (!field) return span.error ? null : record;
  return untagged(record[field]?.kind === "tool-return" ? record[field].return_value : record[field]);
}

/** A delegated call is recorded when it begins, and lasts as long as the steps of its agent. */
function withInnerTime(step, _, all) {
  const inner = ["delegated", "resumed"].includes(step.state) && step.run !== 0 ? all.filter(({ name }) => name.startsWith(`${step.name}/`)) : [];
  return { ...step, end: Math.max(step.end, ...inner.map(({ end }) => end)) };
}

/** The steps with their `depth`, each followed by those inside it. In the journal, those of parallel steps are interleaved. */
function nested(steps) {
  const isInside = (inner, outer) => inner.superseded === outer.superseded && ["/", ".retry"].some((mark) => inner.name.startsWith(outer.name + mark));
  const parents = new Map(steps.map((step) => [step, steps.filter((outer) => isInside(step, outer)).sort((a, b) => b.name.length - a.name.length)[0]]));
  const below = (parent, depth) => steps.filter((step) => parents.get(step) === parent).flatMap((step) => [{ ...step, depth }, ...below(step, depth + 1)]);
  return below(undefined, 0);
}

/**
 * Maps the start and end of each step to a percentage of the timeline's width. A period in which no step works gets at most
 * a fifth of the working time, because an approval that takes an hour would otherwise shrink all other bars to dots.
 */
function timeScale(steps) {
  const times = [...new Set(steps.flatMap(({ start, end }) => [start, end]))].sort((a, b) => a - b);
  const periods = times.slice(1).map((to, at) => {
    const active = steps.filter(({ start, end }) => start < to && end >= to);
    const isWorking = active.some(({ type, name }) => !WAITS.includes(type) && !active.some((inner) => inner.name !== name && inner.name.startsWith(name)));
    return { to, ms: to - times[at], isWorking };
  });
  const longestWaitMs = Math.max(200, periods.reduce((sum, { ms, isWorking }) => sum + (isWorking ? ms : 0), 0) / 5);
  let width = 0;
  const offsets = new Map(periods.map(({ to, ms, isWorking }) => [to, (width += isWorking ? ms : Math.min(ms, longestWaitMs))]));
  return { place: (time) => (100 * (offsets.get(time) ?? 0)) / (width || 1), isShortened: width + 1 < times.at(-1) - times[0] };
}

// The selected step

function message(given) {
  const { role, ...rest } = typeof given?.role === "string" ? given : { role: "message", content: given };
  const content = Object.keys(rest).join() === "content" ? rest.content : rest;
  const text = excerpt(content, MAX_MESSAGE_LENGTH, "  ");
  return h("li", {}, h("b", {}, line(role, 20)), h("div.value", {}, h("p", {}, text, text.length > MAX_MESSAGE_LENGTH && "…"), files(content, json)));
}

/** A recorded model call. The whole or its prompt may have been moved to a blob, which is loaded on request. */
function recording(input) {
  if (input?.prompt === undefined) return files(input, recording);
  const prompt = (messages) =>
    Array.isArray(messages)
      ? h("div.value", {},
        h("h3", {}, "Prompt", messages.length > MAX_MESSAGES && `: the last ${MAX_MESSAGES} of ${count(messages.length)} messages`),
        h("div.prompt.tail", { tabindex: 0, role: "group", "aria-label": "Prompt" }, h("ol", {}, messages.slice(-MAX_MESSAGES).map(message))),
        h("div", {}, button("Download the prompt", () => download(messages), "plain")))
      : json(messages, "Prompt");
  return [prompt(input.prompt), input.response != null && json(input.response, "Response")];
}

function stepDetail(step, { fork, retry, showsMessages }) {
  const { span, token_usage: tokens } = step;
  const value = step.type === "model" || (WITH_MESSAGES.includes(step.type) && !showsMessages) ? null : valueOf(step);
  return h("section.stack", { "aria-label": `Recorded step ${line(step.name, 80)}` },
    facts({
      Name: h("code", {}, line(step.name, 1_024)),
      Kind: TYPES.get(step.type)[0],
      Status: badge(step.state),
      Agent: span.agent && line(span.agent, 60),
      Started: clock(step.started_at),
      "Recorded in": step.run === 0 ? "the original execution" : `run ${step.run}`,
      "Written by": step.written_by && line(step.written_by, 60),
      Tokens: tokens && separated([`${count(tokens.prompt_tokens)} in`, span.cached_tokens && `${line(span.cached_tokens, 12)} cached`, `${count(tokens.completion_tokens)} out`]),
      Cost: costOf(step),
      Arguments: step.preview,
      Topic: step.topic && line(step.topic),
      Execution: step.execution_id && executionLink(step.execution_id),
    }),
    step.warning && h("p.note", {}, line(step.warning.message, 1_200), "."),
    step.error && failureDetail(step.error, "Traceback of the step"),
    span.error && h("p.problem", {}, "The agent has received this error: ", line(span.error, 2_000)),
    span.recorded ? recording(step.input) : step.input != null && json(step.input, step.kind === "question" ? "Question" : "Input of the step"),
    step.type === "model" && !span.recorded && step.status === "completed" && h("p.muted", {}, "To see prompts and responses, set ", h("code", {}, "record_prompts=True"), " on the function's decorator."),
    value != null && json(value, "Value of the step"),
    !step.superseded && h("div.actions", {},
      retry?.from === step.name && button("Retry from this step", retry.start, "primary"),
      fork && button("Fork from this step", () => fork(step.name))));
}

// The timeline

const tags = (step) => [
  // The row's first cell announces the state.
  step.state !== "completed" && h("span", { "aria-hidden": "true" }, badge(step.state)),
  step.type === "approval" && step.state === "completed" && badge(step.value?.approved ? "approved" : "rejected"),
  step.tries > 1 && badge(step.tries === 2 ? "ran again" : `ran ${count(step.tries)} times`, "warn"),
  step.warning && step.state !== "abandoned" && badge("warning", "warn"),
  step.run === 0 ? badge("copied") : step.replayed && badge("replayed"),
  (step.cleanup || step.shielded) && badge(step.cleanup ? "cleanup" : "shielded"),
  step.type === "approval" && step.state === "waiting" && h("a.button", { href: href(["approvals", step.execution_id]) }, "Review"),
];

/** The arguments in a preview such as `refund({"order": "B42"})`. */
function argumentsOf({ preview = "", type }) {
  const text = preview.replace(/^[^\s(]*\((.*?)\)?$/s, "$1");
  try {
    const given = parse(text);
    if (type === "approval" && given.tool) return line(given.tool, 60);
    return text.startsWith("{") ? Object.entries(given).map(([name, value]) => `${name}: ${line(value, 60)}`).join(", ") : text;
  } catch {
    // It was cut, or has several arguments.
    return text;
  }
}

function gist(step) {
  const [{ type, span }, error] = [step, step.error?.message ?? step.span.error];
  if (error) return h("span.gist.error", {}, line(error));
  const result = type === "approval" || WITH_MESSAGES.includes(type) ? null : valueOf(step);
  return h("span.gist.muted", {}, type === "model" ? line(span.agent ?? "", 60) : separated([argumentsOf(step), result != null && line(result)], " → "));
}

function row(step, { place, address, isSelected, hasUsage }) {
  const [noun, ownColour, path] = TYPES.get(step.type);
  const colour = step.state !== "completed" ? tone(step.state) : step.span.error ? "bad" : step.warning ? "warn" : ownColour;
  const usage = usageFacts(step);
  const bar = { "--from": `${place(step.start)}%`, width: `${place(step.end) - place(step.start)}%` };
  return h("tr.step", { key: step.key, class: colour },
    h("td", {}, h("div.label", { style: { "--depth": Math.min(step.depth, MAX_DEPTH) } },
      h("span.symbol", { role: "img", "aria-label": noun, title: noun }, icon(path)), h("span.unseen", {}, step.state),
      h("a", { href: address, "aria-expanded": String(isSelected) }, titleOf(step)), tags(step), gist(step))),
    h("td.when", {}, h("span.track", {}, h("i", { style: bar, class: WAITS.includes(step.type) && "is-wait" }))),
    h("td.number", {}, step.run !== 0 && step.state !== "unfinished" && duration(step.end - step.start)),
    hasUsage && [h("td.number.usage", {}, usage.Tokens), h("td.number.usage", {}, usage.Cost || (usage.Tokens && muted("no price")))]);
}

/** The cursor of the page that has the step `key`. */
async function findPage(path, key) {
  for (let [pages, cursor] = [0]; pages === 0 || (cursor && pages < MAX_SEARCHED_PAGES); pages += 1) {
    const { data, next } = await list(path, { limit: STEPS_PER_PAGE, cursor });
    if (data.some((step) => keyOf(step) === key)) return { data: cursor };
    cursor = next;
  }
  return {};
}

/**
 * A page of a task's steps; null if it has none. `fork` and `retry` are set if the viewer can use them. A second timeline in
 * one view needs a `prefix` for its parameters in the address.
 */
export function recordedSteps(task, everyMs, { fork, retry, prefix = "", isCard = false } = {}) {
  const [{ query }, path] = [currentRoute(), api`/api/tasks/${task.id}/steps`];
  const [operation, page, internal] = ["operation", "steps", "internal"].map((name) => prefix + name);
  const state = useList(path, { limit: STEPS_PER_PAGE, cursor: query[page], everyMs });
  if (state.error) return h("p.muted", {}, `The recorded steps cannot be read: ${state.error.message}`);
  const all = (state.data ?? []).map((step) => describe(step, task)).map(withInnerTime);
  if (all.length === 0 && !query[page]) return null;
  const selected = query[operation] ?? (task.status === "failed" && task.failure?.step);
  const isElsewhere = selected && selected !== NONE && state.next && !query[page] && !all.some(({ key }) => key === selected);
  const itsPage = isElsewhere && useResource(`page ${path.text} ${selected}`, () => findPage(path, selected), Infinity).data;
  const routine = all.filter((step) => step.type === "internal" && step.state === "completed" && step.key !== selected);
  const steps = query[internal] ? all : all.filter((step) => !routine.includes(step));
  const [{ place, isShortened }, hasUsage] = [timeScale(steps), steps.some((step) => step.token_usage)];
  const counts = [...TYPES].map(([type, [noun]]) => [steps.filter((step) => step.type === type && !["approval_required", "resumed"].includes(step.span.outcome)).length, noun]).map(([number, noun]) => number && plural(number, noun));
  const showsMessages = all.some(({ span }) => span.recorded) || !(state.next || query[page] || all.some(({ type }) => type === "model"));
  const rows = nested(steps).map((step) => {
    const isSelected = step.key === selected;
    const detail = () => stepDetail(step, { fork, showsMessages, retry: retry && { from: task.failure?.step, start: retry } });
    return [
      row(step, { place, isSelected, hasUsage, address: hrefWith({ [operation]: isSelected ? NONE : step.key }) }),
      isSelected && h("tr.opened", { key: step.key }, h("td", { colspan: hasUsage ? 5 : 3 }, guarded(detail))),
    ];
  });
  const header = (text, classes = "") => h(`th${classes}`, { scope: "col" }, text);
  return h("section.steps", { "aria-label": "Recorded steps", class: isCard && "card" },
    h("header", {}, h(isCard ? "h2" : "h3", {}, "Recorded steps"), muted(separated(counts), (state.next || query[page]) && " on this page")),
    itsPage && h("p.note", {}, h("a", { href: hrefWith({ [page]: itsPage }) }, `Go to the page of ${line(selected, 200)}`)),
    h("table", {},
      h("thead", {}, h("tr", {}, header("Step"), header(isShortened ? "Timeline, with waits shortened" : "Timeline", ".when"), header("Duration", ".number"),
        hasUsage && [header("Tokens", ".number.usage"), header("Cost", ".number.usage")])),
      h("tbody", {}, rows)),
    steps.some(({ superseded }) => superseded) && h("p.note", {}, "Superseded steps ran on the losing side of a partition. Their outcomes do not count, but they may have had effects."),
    h("p.caption", {},
      steps.some(({ replayed, run }) => replayed && run > 0) && "The function has started again. Replayed steps returned their recorded outcomes without running. ",
      routine.length > 0 && h("a", { href: hrefWith({ [internal]: query[internal] ? null : "shown" }) }, `${query[internal] ? "Hide" : "Show"} ${plural(routine.length, "internal step")}`)),
    pager(state, page, ["First steps", "Later steps"]));
}
