// The first page: the nodes and the rankings, then problems that need a person, and then the activity of the application.

import { api } from "./api.js";
import { useApprovals } from "./approvals.js";
import { barChart } from "./charts.js";
import { whoSeesWhom } from "./cluster.js";
import { budgetName, budgetState, today, useBudgets, useCosts } from "./costs.js";
import { h } from "./dom.js";
import { executionTable } from "./execution.js";
import { noExecutions } from "./executions.js";
import { clock, compact, count, day, dollars, line, plural, shortId } from "./format.js";
import { backlog, groupProblem, useGroups } from "./groups.js";
import { clusterProblems, useTopology, useWarnings, warningText } from "./health.js";
import { whatWorksBest } from "./rankings.js";
import { href } from "./routes.js";
import { use, useList } from "./store.js";
import { badge, card, heading, invalid, link, problem, show, tabs, tile, tone, when } from "./ui.js";

const DAY_MS = 86_400_000;
/** The most entries of one kind in the list of problems. */
const SHOWN = 4;
const RANGES = [{ value: "minutes", text: "10 minutes" }, { value: "hour", text: "Hour" }, { value: "day", text: "Day" }, { value: "week", text: "Week" }];

const useActivity = ({ value }) => use(api`/api/activity`.with({ range: value }), { everyMs: 5_000 });
const sum = (activity, status) => activity?.intervals.reduce((total, interval) => total + interval[status], 0);

const started = (intervals) => intervals.reduce((total, one) => total + one.completed + one.failed + one.running + one.paused + one.cancelled, 0);

function entry(kind, colour, address, title, detail, time) {
  return h("li", { key: `${kind} ${address} ${title}` },
    h("a", { href: address }, badge(kind, colour), h("strong", {}, title), h("span.detail", {}, detail), when(time)));
}

/** The first entries of one kind, and a link to the others. */
function some(items, render, total, segments, query) {
  const more = `${total > items.length ? count(total) : "all"} ${segments[0] === "executions" ? `${query.status} executions` : segments[0]}`;
  return [items.slice(0, SHOWN).map(render), Math.max(total, items.length) > SHOWN && h("li.more", { key: href(segments, query) }, link(segments, `Show ${more}`, query))];
}

function attention(failedToday) {
  const failed = useList(api`/api/executions`.with({ status: "failed" }), { limit: SHOWN, everyMs: 3_000 });
  const paused = useList(api`/api/executions`.with({ status: "paused" }), { limit: 20, everyMs: 3_000 });
  const sources = [useTopology(), failed, useApprovals(), useGroups(), useBudgets(), paused];
  const [topology, executions = [], approvals = [], groups = [], budgets = []] = sources.map(({ data }) => data);
  const recent = executions.filter(({ completed_at }) => Date.now() - Date.parse(completed_at) < DAY_MS);
  const entries = [
    topology && clusterProblems(topology).map((text) => entry("cluster", "bad", href(["cluster"]), text)),
    topology && useWarnings(topology).map((warning) =>
      entry(warning.code.replace("_", " "), "warn", href(["cluster", warning.nodes[0]]),
        line([warning.tenant, warning.limit, `at ${warning.nodes.join(", ")}`].filter(Boolean).join(" "), 120), warningText(warning))),
    some(recent, (run) =>
      entry("failed", "bad", href(["executions", run.id]), `${line(run.name, 60)} ${shortId(run.id)}`, line(run.error?.message ?? ""), run.completed_at),
    recent.length && (failedToday ?? 0), ["executions"], { status: "failed" }),
    some((paused.data ?? []).filter(({ failure }) => failure), (run) =>
      entry("paused", "bad", href(["executions", run.id]), `${line(run.name, 60)} ${shortId(run.id)}`, line(run.failure.message)), 0, ["executions"], { status: "paused" }),
    some(approvals, (approval) =>
      entry(approval.kind, "warn", href(approval.execution_id ? ["approvals", approval.execution_id] : ["tasks", approval.task_id]),
        line(approval.name ?? `Task ${shortId(approval.task_id)}`, 60), line(approval.question), approval.asked_at), 0, ["approvals"]),
    some(groups.filter(groupProblem), (group) =>
      entry(backlog(group) ? "backlog" : "queue", "warn", href(["groups", group.group]), line(group.group, 60), groupProblem(group)), 0, ["groups"]),
    some(budgets.filter(budgetState), (budget) =>
      entry("budget", tone(budgetState(budget)), href(["costs"]), budgetName(budget), `The budget is ${budgetState(budget)}.`), 0, ["costs"]),
  ].flat(2).filter(Boolean);
  // A token that may not read one kind of object still sees the others.
  const error = sources.find((source) => source.error && source.error.status !== 403)?.error;
  const isLoaded = sources.every((source) => source.data || source.error);
  const unchecked = ["the nodes", "executions", "approvals", "queue groups", "budgets"].filter((_, at) => sources[at].error?.status === 403);
  const note = unchecked.length > 0 && h("p.note", {}, `Your token cannot read ${unchecked.join(", ")}.`);
  if (!entries.length && !error && !note) return show({ data: isLoaded || undefined }, () => h("p.calm", {}, "Nothing needs your attention."));
  return [error && problem(error), entries.length > 0 && h("ul.attention", {}, entries), note];
}

function activityChart(activity, range) {
  const label = (time) => (range.value === "week" ? `${day(time)} ` : "") + clock(time).slice(-8, -3);
  const total = started(activity.intervals);
  if (total === 0) return h("p.loading", {}, `No execution has started in the last ${range.text.toLowerCase()}.`);
  return barChart({
    series: [{ name: "completed", tone: "good" }, { name: "failed", tone: "bad" }, { name: "running", tone: "info" }, { name: "cancelled", tone: "idle" }],
    bars: activity.intervals.map((one) => ({ label: label(one.start_at), values: [one.completed, one.failed, one.running + one.paused, one.cancelled] })),
    format: compact,
    summary: `${plural(total, "execution")} started in the last ${range.text.toLowerCase()}, and ${count(sum(activity, "failed"))} of them failed.`,
  });
}

/** The shortest range that shows all executions of the last day. */
function fittingRange(lastHour, lastDay) {
  if (!lastHour || !lastDay || started(lastDay.intervals.slice(0, -3))) return RANGES[2];
  return started(lastHour.intervals.slice(0, -10)) || !started(lastHour.intervals) ? RANGES[1] : RANGES[0];
}

export function overviewView({ query }) {
  const [lastHour, lastDay, costs] = [useActivity(RANGES[1]).data, useActivity(RANGES[2]).data, useCosts().data];
  const range = RANGES.find(({ value }) => value === query.range) ?? fittingRange(lastHour, lastDay);
  const online = useList(api`/api/presence`, { limit: 1_000, everyMs: 5_000 });
  return [
    heading("Overview"),
    invalid("range", query.range, range.value === query.range),
    h("div.columns.core", {}, whoSeesWhom(link(["cluster"], "Show the cluster")), whatWorksBest()),
    card("Needs attention", attention(sum(lastDay, "failed"))),
    h("div.tiles", {},
      tile("Running", lastDay && count(lastDay.totals.running), href(["executions"], { status: "running" }), "executions now"),
      tile("Completed", lastDay && count(sum(lastDay, "completed")), href(["executions"], { status: "completed" }), "in 24 hours"),
      tile("Failed", lastDay && count(sum(lastDay, "failed")), href(["executions"], { status: "failed" }), "in 24 hours"),
      tile("Agents", online.data && `${count(online.data.length)}${online.next ? "+" : ""}`, href(["agents"]), "connected now"),
      tile("Model costs", costs && dollars(costs.by_day[today()]?.cost ?? 0), href(["costs"]), "today, in UTC")),
    card("Executions over time", show(query.range || (lastHour && lastDay) || useActivity(range).error ? useActivity(range) : {}, (activity) => activityChart(activity, range)),
      tabs("Time range", "range", RANGES.map(({ value, text }) => [value, text]), range.value)),
    card("Newest executions", show(useList(api`/api/executions`, { limit: 6 }), executionTable, noExecutions()), link(["executions"], "Show all")),
  ];
}
