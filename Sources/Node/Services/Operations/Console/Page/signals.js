// Signals with their trails: the strength of each over the last five minutes.

import { api, request } from "./api.js";
import { meter } from "./charts.js";
import { h } from "./dom.js";
import { eventList } from "./events.js";
import { count, line, percent } from "./format.js";
import { useTopology } from "./health.js";
import { use, useList, useResource } from "./store.js";
import { card, empty, facts, filters, heading, link, show, staleNote, table, when } from "./ui.js";

const [SPAN_MS, STEP_MS, MAX_SHOWN] = [300_000, 15_000, 100];
/** The number of signals on the overview. */
const STRONGEST = 5;
const keyOf = ({ scope, pattern }) => JSON.stringify([scope, pattern]);
/** The strengths in a response by signal, so that each response is indexed only once. */
const indexes = new WeakMap();

const strongest = (signals, limit) => signals.toSorted((a, b) => b.strength - a.strength).slice(0, limit);
const signalLink = ({ scope, pattern }) => link(["signals", scope, pattern], [h("span.muted", {}, line(scope, 60)), " ", line(pattern, 60)]);
const noSignals = () =>
  empty("There are no signals.", "A signal is a shared score for an approach. Rewards raise it, and it fades with time. Send one:",
    "hypha emit --type reward --scope ui.login --agent ada --pattern fast --value 0.5");

/** The `min_strength` of the overview's next request. */
let threshold = 0;

/**
 * The API cannot sort by strength, and a cluster may have many signals. So this requests only those that are nearly as
 * strong as the last result, and all of them if that returns too few.
 */
async function fetchStrongest() {
  const atLeast = async (strength) => (await request("GET", api`/api/signals`.with({ min_strength: strength }))).data;
  const found = await atLeast(threshold);
  const data = strongest(found.length < STRONGEST && threshold > 0 ? await atLeast(0) : found, STRONGEST);
  threshold = data.length < STRONGEST ? 0 : 0.95 * data.at(-1).strength;
  return { data };
}

/** The overview's card. It names its node, because the sides of a partition have different strengths. */
export function strongestSignals() {
  const [signals, node] = [useResource("strongest signals", fetchStrongest, 1_000), useTopology().data?.name];
  const ranking = (all) => [
    h("ol.ranking", {}, all.map((signal) => h("li", { key: keyOf(signal) }, signalLink(signal), meter(signal.strength, 1), h("span.number", {}, signal.strength.toFixed(2))))),
    node && h("p.caption", {}, `Strengths from 0 to 1, as ${line(node, 60)} sees them.`),
  ];
  return card("Strongest signals", [staleNote(signals), show(signals, ranking, noSignals())], link(["signals"], "Show all"));
}

/** Returns a function that draws the trail of a signal. The past strengths come from the node's own history. */
function useTrails(path) {
  const now = Date.now();
  const samples = [];
  for (let at = Math.ceil((now - SPAN_MS) / STEP_MS) * STEP_MS; at < now - 1_000; at += STEP_MS) {
    const { data } = use(path.with({ at }), { everyMs: Infinity });
    if (data && !indexes.has(data)) indexes.set(data, new Map(data.map((signal) => [keyOf(signal), signal.strength])));
    if (data) samples.push([at, indexes.get(data)]);
  }
  return (signal) => {
    const points = [...samples.map(([at, strengths]) => [at, strengths.get(keyOf(signal)) ?? 0]), [now, signal.strength]];
    const edge = (sign) => ([at, strength]) => `${(300 - (300 * (now - at)) / SPAN_MS).toFixed(1)},${(12 + sign * 11 * Math.max(0, strength)).toFixed(1)}`;
    return h("svg.trail", { viewBox: "0 0 300 24", preserveAspectRatio: "none", "aria-hidden": "true" },
      h("line", { x1: 0, x2: 300, y1: 12, y2: 12 }), h("path", { d: `M${points.map(edge(-1)).join("L")}L${points.reverse().map(edge(1)).join("L")}Z` }));
  };
}

function signalView(scope, pattern) {
  const path = api`/api/signals`.with({ scope, pattern });
  const [signals, trail] = [use(path, { everyMs: 1_000 }), useTrails(path)];
  const detail = ([signal]) => [facts({ Strength: signal.strength.toFixed(3), "Last changed": when(signal.last_updated), "Fades per minute": percent(1 - signal.lambda) }), trail(signal)];
  return [
    heading(line(pattern, 120), { section: [link(["signals"], "Signals"), link(["signals"], line(scope, 80), { scope })] }),
    card("The last five minutes", h("div.stack.large", {}, show(signals, detail, empty("This signal has faded.", "A reward brings it back.")))),
    card("Newest events of the scope", show(useList(api`/api/events`.with({ scope }), { limit: 20 }), eventList, empty("The scope's events are no longer kept."))),
  ];
}

export function signalsView({ segments: [scope, pattern], query }) {
  if (pattern) return signalView(scope, pattern);
  const path = api`/api/signals`.with({ scope: query.scope });
  const [signals, trail] = [use(path, { everyMs: 1_000 }), useTrails(path)];
  const signalTable = (all) => [
    // The rows keep the order of their names, so that they do not move while the strengths change.
    table(all.filter(Set.prototype.has, new Set(strongest(all, MAX_SHOWN))), keyOf, {
      "Signal.name": signalLink,
      "Last five minutes.fill": trail,
      "Strength.number": ({ strength }) => strength.toFixed(2),
    }),
    all.length > MAX_SHOWN && h("p.muted", {}, `${count(all.length - MAX_SHOWN)} weaker signals are not shown.`),
  ];
  const none = query.scope ? empty("No signal matches.", "Change or clear the filter.") : noSignals();
  return [heading("Signals"), filters({ scope: ["Scope", "its exact name"] }), h("div.card", {}, show(signals, signalTable, none))];
}
