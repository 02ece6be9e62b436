// Rankings: how often each pattern of a scope succeeds (docs/reference/rankings.md).

import { api } from "./api.js";
import { estimate, percentAxis } from "./charts.js";
import { h } from "./dom.js";
import { count, line, percent } from "./format.js";
import { useTopology } from "./health.js";
import { useList } from "./store.js";
import { card, empty, link, problem, show, staleNote } from "./ui.js";

/** The most scopes that are loaded. */
const MAX_LOADED = 1_000;
/** Scopes with an outcome in this time count as equally recent, so that busy ones do not keep replacing each other. */
const RECENT_MS = 600_000;
/** The limits of the overview's card: its scopes, and the patterns of all of them. */
const OVERVIEW = { scopes: 4, patterns: 8 };
/** The limits of the view Signals without a filter: its charts, the patterns in each, and its links to further scopes. */
const UNFILTERED = { scopes: 6, patterns: 10, links: 100 };
/** The most patterns in a chart that is shown alone. */
const MAX_PATTERNS = 100;
/** With a lower weight of outcomes, a rate says little. Agents avoid a failing pattern, so its counts fade and its rate nears 50%. */
const FEW_OUTCOMES = 2.5;

const scopeLink = (scope) => link(["signals"], line(scope, 60), { scope });
const useRanking = (scope, limit) => useList(api`/api/rankings/${scope}`, { limit, everyMs: 1_000 });
const interval = ({ success_rate_low: low, success_rate_high: high }) => `${Math.round(100 * low)}–${Math.round(100 * high)}%`;
const weight = (sum) => (sum < 9.95 ? String(Number(sum.toFixed(1))) : count(Math.round(sum)));
const isUncertain = ({ successes, failures }) => successes + failures < FEW_OUTCOMES;
const uncertainNote = (patterns) => patterns.some(isUncertain) && " Grey patterns have too few recent outcomes to judge.";
const noRankings = () =>
  empty("No outcome has been reported.", "Agents report whether an approach has worked, and the nodes rank the approaches. Report one:",
    "hypha signal report dates parser success --agent ada");

/** The names of the scopes that have a ranking: the `chosen` ones with the most recent outcomes, and the `others`. */
function useScopes(most) {
  const { data, ...state } = useList(api`/api/rankings`, { limit: MAX_LOADED });
  const recentSince = Date.now() - RECENT_MS;
  const recency = ({ updated_at }) => Math.min(Date.parse(updated_at), recentSince);
  const names = data?.toSorted((a, b) => recency(b) - recency(a)).map(({ scope }) => scope);
  return { ...state, data: names, chosen: names?.slice(0, most).sort() ?? [], others: names?.slice(most).sort() ?? [] };
}

/** The cells that every chart has for a pattern. The best one has the `rank` 0. */
const patternCells = (one, rank) => [
  h("th.pattern", { scope: "row", title: line(one.pattern, 200) }, line(one.pattern, 60)),
  h("td.plot", {},
    estimate(one.success_rate, one.success_rate_low, one.success_rate_high, isUncertain(one) ? "idle" : rank === 0 ? "good" : "info"),
    h("span.unseen", {}, interval(one))),
  h("td.number.mean", {}, percent(one.success_rate)),
];

/** A table that is also a chart, with the patterns on one axis and their success rates on the other. */
function chart(kind, headers, groups) {
  return h("figure.rates", { class: kind },
    h("table", {},
      h("thead", {}, h("tr", {},
        h("th.pattern", { scope: "col" }, "Pattern"),
        h("th.plot", { scope: "col" }, h("span.unseen", {}, "Likely success rates")),
        ["Rate", ...headers].map((header) => h("th.number", { scope: "col" }, header)))),
      groups),
    percentAxis("Success rate, with its 95% interval"));
}

/** Compares the patterns of one scope. */
export function rankingCard(scope, limit = MAX_PATTERNS) {
  const ranking = useRanking(scope, limit);
  const row = (one, rank) =>
    h("tr", { key: one.pattern }, patternCells(one, rank),
      h("td.number.muted", {}, interval(one)),
      [one.successes, one.failures].map((sum) => h("td.number", {}, weight(sum))));
  const compare = (all) => [
    staleNote(ranking),
    chart("with-counts", ["Interval", "Successes", "Failures"], h("tbody", {}, all.map(row))),
    h("p.caption", {},
      "Older outcomes weigh less in the counts.", uncertainNote(all),
      ranking.next && [` Only the best ${limit} patterns are shown. `, limit < MAX_PATTERNS && link(["signals"], "Show more", { scope })]),
  ];
  const none = empty("This scope has no outcomes.", "A reward counts as a success of its pattern, and a penalty as a failure.");
  return card(`Ranking of ${line(scope, 60)}`, show(ranking, compare, none));
}

/** A chart for each of the scopes with the most recent outcomes, and links to the others. */
export function rankingCards() {
  const { chosen, others, ...scopes } = useScopes(UNFILTERED.scopes);
  if (chosen.length === 0) return card("Rankings", show(scopes, noRankings));
  return [
    chosen.map((scope) => rankingCard(scope, UNFILTERED.patterns)),
    others.length > 0 && card("Other rankings", [
      h("ul.chips", {}, others.slice(0, UNFILTERED.links).map((scope) => h("li", { key: scope }, scopeLink(scope)))),
      others.length > UNFILTERED.links && h("p.caption", {}, "There are more scopes. Enter one in the filter."),
    ]),
  ];
}

/** The overview's card. It names its node, because the sides of a partition count different outcomes. */
export function whatWorksBest() {
  const [{ chosen, others, ...scopes }, node] = [useScopes(OVERVIEW.scopes), useTopology().data?.name];
  // A pattern that agents avoid nears 50%, and would pass for the runner-up.
  const leaders = (all) => all?.filter((one, rank) => rank === 0 || !isUncertain(one)).slice(0, Math.floor(OVERVIEW.patterns / chosen.length));
  const rankings = chosen.map((scope) => {
    const { data, error } = useRanking(scope, MAX_PATTERNS);
    return { scope, data: leaders(data), error };
  });
  const group = ({ scope, data, error }) =>
    h("tbody", { key: scope, "aria-busy": !data && !error && "true" },
      h("tr", {}, h("th.scope", { scope: "rowgroup", colspan: 3 }, scopeLink(scope))),
      error && h("tr", {}, h("td.scope", { colspan: 3 }, problem(error))),
      data?.map((one, rank) => h("tr", { key: one.pattern }, patternCells(one, rank))));
  const compare = () => [
    chart("by-scope", [], rankings.map(group)),
    h("p.caption", {},
      `The best patterns of ${others.length ? "the most recent scopes" : "each scope"}, as ${line(node ?? "this node", 60)} sees them.`,
      uncertainNote(rankings.flatMap(({ data }) => data ?? []))),
  ];
  return card("What works best", [staleNote(scopes), show(scopes, compare, noRankings())], link(["signals"], "Show all"));
}
