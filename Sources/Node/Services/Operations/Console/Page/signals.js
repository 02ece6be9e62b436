// Signals with their trails: the strength of each over the last five minutes. Beside them, the rankings of their scopes.

import { api } from "./api.js";
import { meter } from "./charts.js";
import { h } from "./dom.js";
import { eventList } from "./events.js";
import { line, percent } from "./format.js";
import { useTopology } from "./health.js";
import { use, useList } from "./store.js";
import { card, empty, facts, filters, heading, link, show, staleNote, table, when } from "./ui.js";

const [SPAN_MS, STEP_MS, MAX_SHOWN] = [300_000, 15_000, 100];
/** The number of signals on the overview. */
const STRONGEST = 5;
/** The number of scopes whose rankings are shown without a filter, and of the patterns in each. */
const [RANKED_SCOPES, RANKED_PATTERNS] = [3, 10];
const keyOf = ({ scope, pattern }) => JSON.stringify([scope, pattern]);
/** The strengths in a response by signal, so that each response is indexed only once. */
const indexes = new WeakMap();

const signalLink = ({ scope, pattern }) => link(["signals", scope, pattern], [h("span.muted", {}, line(scope, 60)), " ", line(pattern, 60)]);
const noSignals = () =>
  empty("There are no signals.", "A signal is a shared score for an approach. Rewards raise it, and it fades with time. Send one:",
    "hypha emit --type reward --scope ui.login --agent ada --pattern fast --value 0.5");

/** The overview's card. It names its node, because the sides of a partition have different strengths. */
export function strongestSignals() {
  const [signals, node] = [use(api`/api/signals`.with({ strongest: STRONGEST }), { everyMs: 1_000 }), useTopology().data?.name];
  const ranking = (all) => [
    h("ol.ranking", {}, all.map((signal) => h("li", { key: keyOf(signal) }, signalLink(signal), meter(signal.strength, 1), h("span.number", {}, signal.strength.toFixed(2))))),
    node && h("p.caption", {}, `Strengths from 0 to 1, as ${line(node, 60)} sees them. They show recent activity; the rankings under Signals show success rates.`),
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

/** The patterns of a scope by their estimated success rates. */
function rankingCard(scope) {
  const ranking = use(api`/api/rankings/${scope}`.with({ limit: RANKED_PATTERNS }));
  const row = ({ pattern, successes, failures, success_rate, success_rate_low, success_rate_high }) =>
    h("li", { key: pattern },
      h("span.name", {}, line(pattern, 60), " ",
        h("span.muted", {}, `${successes.toFixed(0)} of ${(successes + failures).toFixed(0)}, likely ${percent(success_rate_low)} to ${percent(success_rate_high)}`)),
      meter(success_rate, 1), h("span.number", {}, percent(success_rate)));
  const rows = (all) => [h("ol.ranking", {}, all.map(row)), h("p.caption", {}, "Estimated success rates. Older outcomes weigh less.")];
  const none = empty("This scope has no outcomes.", "A reward counts as a success of its pattern, and a penalty as a failure.");
  return card(`Ranking of ${line(scope, 60)}`, show(ranking, rows, none));
}

function signalView(scope, pattern) {
  const path = api`/api/signals`.with({ scope, pattern });
  const [signals, trail] = [use(path, { everyMs: 1_000 }), useTrails(path)];
  const detail = ([signal]) => [facts({ Strength: signal.strength.toFixed(3), "Last changed": when(signal.last_updated), "Fades per minute": percent(1 - signal.lambda) }), trail(signal)];
  return [
    heading(line(pattern, 120), { section: [link(["signals"], "Signals"), link(["signals"], line(scope, 80), { scope })] }),
    card("The last five minutes", h("div.stack.large", {}, show(signals, detail, empty("This signal has faded.", "A reward brings it back.")))),
    rankingCard(scope),
    card("Newest events of the scope", show(useList(api`/api/events`.with({ scope }), { limit: 20 }), eventList, empty("The scope's events are no longer kept."))),
  ];
}

export function signalsView({ segments: [scope, pattern], query }) {
  if (pattern) return signalView(scope, pattern);
  const path = api`/api/signals`.with({ scope: query.scope, strongest: MAX_SHOWN + 1 });
  // A signal that is strong now may have been weaker than many others.
  const [signals, trail] = [use(path, { everyMs: 1_000 }), useTrails(api`/api/signals`.with({ scope: query.scope, strongest: 1_000 }))];
  const byName = (a, b) => (keyOf(a) < keyOf(b) ? -1 : 1);
  const signalTable = (all) => [
    // The rows are ordered by name, so that they do not move while the strengths change.
    table(all.slice(0, MAX_SHOWN).sort(byName), keyOf, {
      "Signal.name": signalLink,
      "Last five minutes.fill": trail,
      "Strength.number": ({ strength }) => strength.toFixed(2),
    }),
    all.length > MAX_SHOWN && h("p.muted", {}, `Only the ${MAX_SHOWN} strongest signals are shown.`),
  ];
  const none = query.scope ? empty("No signal matches.", "Change or clear the filter.") : noSignals();
  const ranked = query.scope ? [query.scope] : [...new Set(signals.data?.map((signal) => signal.scope))].slice(0, RANKED_SCOPES).sort();
  return [heading("Signals"), filters({ scope: ["Scope", "its exact name"] }), h("div.card", {}, show(signals, signalTable, none)), ...ranked.map(rankingCard)];
}
