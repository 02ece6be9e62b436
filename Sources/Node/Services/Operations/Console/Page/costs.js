// The costs of model calls, and budgets.

import { api } from "./api.js";
import { barChart, meter } from "./charts.js";
import { h } from "./dom.js";
import { compact, count, day, dollars, line } from "./format.js";
import { use, useGrant, useList, write } from "./store.js";
import { agentLink, badge, button, card, code, confirm, empty, facts, field, heading, link, muted, select, show, table, tone } from "./ui.js";

const [DAYS, MAX_ROWS] = [30, 25];
const PERIODS = [["total", "in total"], ["day", "per day"], ["month", "per month"], ["execution", "per execution"]];

export const useCosts = () => use(api`/api/costs/summary`, { everyMs: 5_000 });
export const useBudgets = () => useList(api`/api/budgets`, { limit: 500, everyMs: 3_000 });
/** A date in UTC, by which the nodes count costs. */
export const today = (daysAgo = 0) => new Date(Date.now() - daysAgo * 86_400_000).toISOString().slice(0, 10);
export const budgetName = ({ scope, name, locked }) => (scope === "cluster" ? (locked ? "The tenant's cap" : "The whole cluster") : `${scope} ${line(name, 60)}`);

/** The budget's limits, each with its `amount`, the `spent` part if there is one, a `format` and a `unit`. */
const limits = (budget) =>
  [
    { amount: budget.usd, spent: budget.usd_spent, reserved: budget.usd_reserved, format: dollars, unit: "" },
    { amount: budget.tokens, spent: budget.tokens_spent, reserved: budget.tokens_reserved, format: compact, unit: " tokens" },
  ].filter(({ amount }) => amount != null);

const usedShare = (budget) => Math.max(...limits(budget).map(({ amount, spent = 0 }) => (amount ? spent / amount : 1)));

/** Null unless the budget needs attention. A call is refused if its reservation does not fit, so a little always remains. */
export function budgetState(budget) {
  if (limits(budget).some(({ amount }) => amount === 0)) return "stopped";
  if (budget.unavailable && usedShare(budget) < 0.95) return "partly unavailable";
  return usedShare(budget) >= 0.95 ? "used up" : usedShare(budget) >= 0.8 ? "nearly used up" : null;
}

const budgetPath = ({ scope, name }) => (scope === "cluster" ? api`/api/budgets/cluster` : api`/api/budgets/${scope}/${name}`);

/** Changes a budget, or sets a new one, which must not replace any of `others`. */
function editBudget(budget, others = []) {
  const amount = (label, name, step) => field(label, h("input", { name, type: "number", min: 0, step, value: budget?.[name] ?? "" }));
  confirm({
    title: budget ? `Change the budget: ${budgetName(budget)}` : "Set a budget",
    body: [
      !budget && [field("Covers", select("scope", ["agent", "workflow", "execution", "cluster"], "agent")), field("Name or id", h("input", { name: "name", autocomplete: "off" }))],
      amount("Dollars", "usd", "any"), amount("Tokens", "tokens", 1), field("Period", select("per", PERIODS, budget?.per ?? "day")),
      h("p.muted", {}, "Set one amount or both. 0 stops all calls, including the running ones."),
    ],
    action: "Save",
    run({ usd, tokens, per, ...subject }) {
      if (!budget && (subject.scope === "cluster") === Boolean(subject.name)) throw new Error("Give a name, unless the budget covers the cluster.");
      if (others.some(({ scope, name = "", locked }) => !locked && scope === subject.scope && name === subject.name)) throw new Error("This budget exists. Close this dialog, and select Change.");
      return write("PUT", budgetPath(budget ?? subject), { per, ...(usd && { usd: Number(usd) }), ...(tokens && { tokens: Number(tokens) }) });
    },
  });
}

function removeBudget(budget) {
  const body = h("p", {}, "This removes the limit and resets the spending counted against it.");
  confirm({ title: `Remove the budget: ${budgetName(budget)}`, body, action: "Remove", kind: "danger", run: () => write("DELETE", budgetPath(budget)) });
}

function releaseShares() {
  const body = h("p", {}, "This applies to all budgets. Spending on record still counts, but a budget can be exceeded by the spending that was lost with a node.");
  confirm({ title: "Release the lost shares", body, action: "Release", kind: "danger", run: () => write("POST", api`/api/budgets/release`) });
}

function unavailableShare(share, mayWrite) {
  const amounts = limits(share).map(({ amount, format, unit }) => `${format(amount)}${unit}`);
  const message = share.message.split("`").map((part, at) => (at % 2 ? code(part) : part));
  return h("p.note", {}, `${amounts.join(" and ")} unavailable: `, message, ". ", mayWrite && share.reason === "lost" && button("Release lost shares", releaseShares));
}

function budgetList(budgets, mayWrite) {
  return h("ul.budgets", {}, budgets.toSorted((a, b) => usedShare(b) - usedShare(a)).slice(0, 100).map((budget) => {
    const state = budgetState(budget);
    const amounts = limits(budget).map(({ amount, spent, format, unit }) => `${spent === undefined ? "" : `${format(spent)} of `}${format(amount)}${unit}`);
    return h("li", { key: `${budget.scope} ${budget.name} ${budget.locked}` },
      h("p", {}, h("strong", {}, budgetName(budget)), " ", budget.locked && [badge("locked"), " "], state && badge(state)),
      meter(usedShare(budget), 1, state ? tone(state) : "good"),
      h("p.muted", {}, `${amounts.join(", ")} ${PERIODS.find(([name]) => name === budget.per)[1]}`),
      limits(budget).filter(({ reserved }) => reserved).map(({ reserved, format, unit }) => h("p.muted", {}, `${format(reserved)}${unit} reserved by running calls`)),
      (budget.unavailable ?? []).map((share) => unavailableShare(share, mayWrite)),
      budget.locked ? h("p.muted", {}, "Only the cluster's operator can change it.") : mayWrite && h("div.actions", {}, [["Change", editBudget], ["Remove", removeBudget]].map(([verb, act]) =>
        h("button", { type: "button", "aria-label": `${verb} the budget: ${budgetName(budget)}`, onclick: () => act(budget) }, verb))));
  }));
}

function breakdown(title, sums, render) {
  const rows = Object.entries(sums).map(([name, sum]) => ({ name, ...sum })).sort((a, b) => b.cost - a.cost || b.tokens - a.tokens);
  const shown = table(rows.slice(0, MAX_ROWS), ({ name }) => name, {
    [`${title}.fill`]: ({ name }) => (name ? render(name) : muted("others")),
    "Calls.number": (row) => compact(row.count),
    "Tokens.number": ({ tokens }) => compact(tokens),
    "Cost.number": ({ cost }) => dollars(cost),
  });
  const more = rows.length > MAX_ROWS && h("p.muted", {}, `${count(rows.length - MAX_ROWS)} cheaper ones are not shown.`);
  return card(`By ${title.toLowerCase()}`, rows.length ? [shown, more] : h("p.muted", {}, `No call belongs to a ${title.toLowerCase()}.`));
}

function spending(costs) {
  const dates = Array.from({ length: DAYS }, (_, at) => today(DAYS - 1 - at));
  // Local models have no price, so without any costs the chart shows tokens.
  const [unit, format] = costs.total > 0 ? ["cost", dollars] : ["tokens", compact];
  const sum = (name) => dates.reduce((total, date) => total + (costs.by_day[date]?.[name] ?? 0), 0);
  return card("By day", h("div.stack", {},
    facts({ Today: dollars(costs.by_day[today()]?.cost ?? 0), [`Last ${DAYS} days`]: dollars(sum("cost")), "All time": dollars(costs.total), Tokens: count(costs.total_tokens) }),
    costs.unpriced_tokens > 0 && h("p.note", {}, `${count(costs.unpriced_tokens)} tokens are of models without a price. Set one with `, code("PUT /api/prices/MODEL"), "."),
    barChart({
      series: [{ name: unit === "cost" ? "spent" : unit, tone: "info" }],
      bars: dates.map((date) => ({ label: day(`${date}T12:00`), values: [costs.by_day[date]?.[unit] ?? 0] })),
      format,
      summary: `${format(sum(unit))} ${unit === "cost" ? "spent" : unit} in the last ${DAYS} days.`,
    })));
}

export function costsView() {
  const [costs, budgets, mayWrite] = [useCosts(), useBudgets(), useGrant("write cluster budgets")];
  const hasCalls = Object.keys(costs.data?.by_model ?? {}).length > 0;
  const noCalls = empty("No model has been called.", "Start a gateway, and use any node's address with /v1 as the base URL of your SDK:", "hypha llm");
  const noBudgets = empty("No budget is set.", "A budget limits the dollars or tokens of an agent, a workflow, an execution or the cluster.");
  return [
    heading("Costs"),
    show(costs, (all) => (hasCalls ? spending(all) : h("div.card", {}, noCalls))),
    card("Budgets", show(budgets, (all) => budgetList(all, mayWrite), noBudgets), mayWrite && button("Set a budget", () => editBudget(null, budgets.data))),
    hasCalls && show(costs, (all) =>
      h("div.columns.costs", {},
        breakdown("Agent", all.by_agent, agentLink),
        breakdown("Model", all.by_model, (model) => line(model)),
        breakdown("Workflow", all.by_workflow, (workflow) => link(["executions"], line(workflow), { workflow })),
        breakdown("Payer", all.by_payer, (payer) => line(payer)))),
  ];
}
