// The rankings of scopes, and then the signals with their trails: the strength of each over the last five minutes.

import { api } from "./api.js";
import { h } from "./dom.js";
import { eventList } from "./events.js";
import { line, percent } from "./format.js";
import { rankingCard, rankingCards } from "./rankings.js";
import { use, useList } from "./store.js";
import { card, empty, facts, filters, heading, link, show, table, when } from "./ui.js";

const [SPAN_MS, STEP_MS, MAX_SHOWN] = [300_000, 15_000, 100];
const keyOf = ({ scope, pattern }) => JSON.stringify([scope, pattern]);
/** The strengths in a response by signal, so that each response is indexed only once. */
const indexes = new WeakMap();

const signalLink = ({ scope, pattern }) => link(["signals", scope, pattern], [h("span.muted", {}, line(scope, 60)), " ", line(pattern, 60)]);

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
  const none = empty(query.scope ? "This scope has no signals." : "There are no signals.", "A signal shows recent activity. Proposals and rewards raise it, and it fades with time.");
  return [
    heading("Signals"),
    filters({ scope: ["Scope", "its exact name"] }),
    query.scope ? rankingCard(query.scope) : rankingCards(),
    card("Recent activity", show(signals, signalTable, none)),
  ];
}
