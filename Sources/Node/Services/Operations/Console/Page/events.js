// Events: their history with a live tail, one event, and traces as trees.

import { api, currentNode, onLeave, parse, request, token } from "./api.js";
import { span } from "./charts.js";
import { describe, topicOf } from "./describe.js";
import { h } from "./dom.js";
import { clock, duration, line, shortId } from "./format.js";
import { href, hrefWith } from "./routes.js";
import { invalidate, list, use, useCostly, useHandle, useResource } from "./store.js";
import { agentLink, badge, code, empty, executionLink, facts, filters, guarded, heading, invalid, json, link, muted, pager, show } from "./ui.js";

/** The rows of one page, and the events of each kind that are searched for one page if there are words to match. */
const [PAGE, SEARCHED] = [100, 1_000];
const KINDS = [["", "All"], ["bus", "Bus events"], ["semp", "Signal events (SEMP)"]];
/** The most nodes of a trace that are shown, and the most levels that are indented. */
const [MAX_TRACE_NODES, MAX_INDENT] = [1_000, 8];

/** Stamps have a fixed width, so their text has the order of time. */
const newestFirst = (a, b) => (a.stamp < b.stamp ? 1 : -1);

/** Follows new events over a WebSocket, and keeps the newest page of them. It resumes at any node without a gap. */
class Tail {
  events = [];
  #cursor = "";
  #connection;
  #timer;
  #pauseMs = 500;

  constructor(subscriptions, matches) {
    Object.assign(this, { subscriptions, matches });
    this.#connect();
  }

  #connect() {
    const { signal } = (this.#connection = new AbortController());
    const socket = new WebSocket(`${currentNode().replace(/^http/, "ws")}/ws${token && `?apiKey=${encodeURIComponent(token)}`}`);
    const reconnect = () => {
      this.close();
      this.#timer = setTimeout(() => this.#connect(), this.#pauseMs);
      this.#pauseMs = Math.min(2 * this.#pauseMs, 30_000);
    };
    signal.addEventListener("abort", () => socket.close());
    onLeave(reconnect, signal);
    socket.addEventListener("close", reconnect, { signal });
    socket.addEventListener("open", () => socket.send(JSON.stringify({ type: "subscribe", cursor: this.#cursor, filters: this.subscriptions })), { signal });
    socket.addEventListener("message", ({ data }) => this.#receive(parse(data)), { signal });
  }

  #receive(frame) {
    this.#cursor = frame.cursor ?? this.#cursor;
    if (frame.type === "error") this.error = frame;
    if (frame.type === "subscribed") [this.error, this.isLive] = [null, true];
    if (frame.type === "subscribed") this.#pauseMs = 500;
    if (["subscribed", "error"].includes(frame.type)) invalidate();
    // Until its subscription begins, a connection receives all signal events.
    if (frame.type !== "event" || !this.isLive || !this.matches(frame.data)) return;
    if (this.events.push(frame.data) > PAGE) this.events.shift();
    // A busy tail is drawn with the page's other updates, about once a second.
    if (this.events.length < 5) invalidate();
  }

  close() {
    this.isLive = false;
    this.#connection.abort();
    clearTimeout(this.#timer);
  }
}

/** The newest matching events before a stamp. `next` continues below the part that all lists have covered. */
async function history(subscriptions, matches, before, limit) {
  const pages = await Promise.all(subscriptions.map(({ topic, scope }) => list(api`/api/events`.with({ topic, scope: scope === ">" ? null : scope, before }), { limit })));
  const covered = pages.filter(({ next, data }) => next && data.length).map(({ data }) => data.at(-1).stamp).sort().at(-1);
  const found = pages.flatMap(({ data }) => data).filter((event) => event.stamp >= (covered ?? "") && matches(event)).sort(newestFirst);
  return { data: found.slice(0, PAGE), next: found.length > PAGE ? found[PAGE - 1].stamp : covered };
}

export const eventList = (events) =>
  h("ol.events", { "aria-label": "Events" }, events.map((event) =>
    h("li", { key: event.id },
      h("a.time", { href: href(["events", event.id]) }, clock(event.timestamp)),
      h("span.sentence", {}, guarded(() => describe(event))),
      h("span.address", {}, line(topicOf(event) ?? event.scope, 80)))));

function eventView(id) {
  const detail = (event) => {
    const topic = topicOf(event);
    const trace = topic ? event.correlation_id : event.trace_id;
    const parents = !topic && Array.isArray(event.parent_ids) ? event.parent_ids.slice(0, 20) : [];
    return h("div.card.stack", {},
      h("p.question", {}, describe(event)),
      facts({
        Time: clock(event.timestamp),
        Topic: topic && link(["events"], line(topic), { kind: "bus", topic }),
        Scope: !topic && link(["events"], line(event.scope), { kind: "semp", topic: event.scope }),
        Type: line(event.type ?? "", 100),
        "Accepted by": link(["cluster", event.origin], event.origin),
        Trace: typeof trace === "string" && link(["traces", trace], shortId(trace)),
        Parents: parents.length > 0 && parents.map((parent) => [link(["events", line(parent)], shortId(line(parent))), " "]),
      }),
      json(event, "The whole event"));
  };
  return [heading(`Event ${shortId(id)}`, { section: [link(["events"], "Events")] }), show(use(api`/api/events/${id}`, { everyMs: 30_000 }), detail)];
}

export function eventsView({ segments: [id], query: { kind, topic, q = "", before } }) {
  if (id) return eventView(id);
  // A token may be allowed to read a name only as a topic, or only as a scope.
  const isDenied = (name) => topic && use(api`/api/access/check`.with({ grant: `read ${name} ${topic}` }), { everyMs: 30_000 }).data?.allowed === false;
  const names = kind === "bus" ? ["topic"] : kind === "semp" ? ["scope"] : isDenied("scope") ? ["topic"] : isDenied("topic") ? ["scope"] : ["topic", "scope"];
  const subscriptions = names.map((name) => ({ [name]: topic || ">" }));
  const wanted = q.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (event) => !wanted.length || wanted.every(String.prototype.includes, JSON.stringify(event).toLowerCase());
  const key = JSON.stringify([subscriptions, wanted, before]);
  const tail = before ? null : useHandle(`tail ${key}`, () => new Tail(subscriptions, matches));
  // The history is read again once the subscription has begun, so that no event falls between the two.
  const read = (phase) => useResource(`history ${phase} ${key}`, () => history(subscriptions, matches, before, wanted.length ? SEARCHED : PAGE), Infinity);
  const [first, second] = [read(1), tail?.isLive ? read(2) : {}];
  const past = second.data ? second : first;
  const all = past.data && [...new Map([...past.data, ...(tail?.events ?? [])].map((event) => [event.id, event])).values()].sort(newestFirst);
  const none = topic || q || before
    ? empty("No event matches.", past.next ? "Older events have not been searched yet." : "Change or clear the filters.")
    : empty("No event has been published.", "Publish one:", "hypha event publish greetings hello --agent ada");
  const pause = h("a.button", { href: hrefWith({ before: before ? null : new Date().toISOString() }), onclick: pauseNow }, before ? "Resume" : "Pause");
  return [
    heading("Events", { status: tail ? badge(tail.isLive ? "live" : tail.error ? "not live" : "connecting", tail.isLive ? "good" : "idle") : badge("paused"), actions: pause }),
    filters({ kind: ["Kind", KINDS], topic: ["Topic or scope", "jobs.*.done"], q: ["Words", "an agent, a type, a text"] }),
    invalid("kind", kind, KINDS.some(([value]) => value === kind)),
    h("div.card", {},
      show({ error: past.error ?? tail?.error, data: all?.slice(0, PAGE) }, eventList, none),
      pager({ next: all?.length > PAGE ? all[PAGE - 1].stamp : past.next }, "before")),
  ];
}

/** The link's address is as old as the last render, which would hide the newest events. */
function pauseNow({ currentTarget }) {
  if (currentTarget.textContent === "Pause") currentTarget.href = hrefWith({ before: new Date().toISOString() });
}

function traceTree({ id, root_node, execution_id }) {
  const endOf = (node) => Math.max(Date.parse(node.completed_at ?? node.started_at), ...node.children.map(endOf));
  const start = Date.parse(root_node.started_at);
  let [total, left] = [Math.max(1, endOf(root_node) - start), MAX_TRACE_NODES];
  const branch = (node, depth) => {
    const from = Date.parse(node.started_at) - start;
    const isEvent = !execution_id && /^[\da-f-]{36}$/.test(node.id);
    return (left -= 1) >= 0 && h("li", { key: node.id },
      h("div.row", {},
        h("span.sentence", {},
          h("strong", {}, isEvent ? link(["events", node.id], line(node.name, 60)) : line(node.name, 60)), " ", node.address && [code(line(node.address, 60)), " "],
          agentLink(node.agent_id), " ", node.error ? h("span.error", {}, line(node.error)) : node.input != null && muted(line(node.input, 100))),
        h("span.track", {}, span(from, from + (node.duration_ms ?? 0), total, node.error ? "bad" : "info")),
        h("span.offset", {}, `+${duration(from)}`)),
      node.children.length > 0 && h("ul", { class: depth >= MAX_INDENT && "is-deep" }, node.children.map((child) => branch(child, depth + 1))));
  };
  // Unless one event began the trace, the root only groups the others.
  const hasOwnRoot = execution_id || root_node.name !== id || !root_node.children.length;
  return [
    execution_id && h("p", {}, executionLink(execution_id, "Open the execution")),
    h("ul.tree", { "aria-label": "Trace" }, (hasOwnRoot ? [root_node] : root_node.children).map((node) => branch(node, 0))),
    left < 0 && h("p.muted", {}, `Only the first ${MAX_TRACE_NODES} events are shown.`),
  ];
}

/** The trace of an execution has the details of all its descendants, so it is rarely refreshed. */
const useTrace = (id) => useCostly(`trace ${id}`, () => request("GET", api`/api/traces/${id}`), ({ execution_id }) => execution_id, 3_000);

export const traceView = ({ segments: [id = ""] }) => [
  heading(`Trace ${shortId(id)}`, { section: [link(["events"], "Events")] }),
  h("div.card.stack", {}, show(useTrace(id), traceTree)),
];
