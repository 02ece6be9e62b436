// Agents: where they are connected, their work, their success and their costs.

import { api } from "./api.js";
import { meter } from "./charts.js";
import { useCosts } from "./costs.js";
import { h } from "./dom.js";
import { count, dollars, line, percent, shortId } from "./format.js";
import { useList } from "./store.js";
import { logLines, taskTable } from "./tasks.js";
import { agentLink, badge, card, code, empty, executionLink, facts, filters, heading, json, link, muted, separated, show, table, when } from "./ui.js";

/** The most agents that are loaded, and the most rows that are shown. */
const [MAX_LOADED, MAX_SHOWN] = [5_000, 200];

/** All agents, whether they are registered, connected or have only done work. The connected ones come first. */
function useAgents() {
  const [manifests, presence, activity] = [api`/api/agents`, api`/api/presence`, api`/api/activity/agents`].map((path) => useList(path, { limit: MAX_LOADED, everyMs: 3_000 }));
  const [claimed, costs] = [useList(api`/api/tasks`.with({ status: "claimed" }), { limit: 500, everyMs: 3_000 }), useCosts().data];
  if (!manifests.data || ![presence, activity].every(({ data, error }) => data || error)) return { error: manifests.error };
  const agents = new Map();
  const agent = (id) => agents.get(id) ?? agents.set(id, { id, nodes: [], steps: [], tasks: [], completed: 0, failed: 0 }).get(id);
  for (const manifest of manifests.data) agent(manifest.agent_id).manifest = manifest;
  for (const { agent_id, sessions } of presence.data ?? []) agent(agent_id).nodes = [...new Set(sessions.map(({ node }) => node))].sort();
  for (const { agent_id, ...work } of activity.data ?? []) Object.assign(agent(agent_id), work);
  for (const task of claimed.data ?? []) agents.get(task.attempts.at(-1)?.agent_id)?.tasks.push(task);
  for (const one of agents.values()) {
    one.isOnline = one.nodes.length > 0 || one.manifest?.online_status === "online";
    one.spending = costs && Object.hasOwn(costs.by_agent, one.id) ? costs.by_agent[one.id] : null;
  }
  return { data: [...agents.values()].sort((a, b) => b.isOnline - a.isOnline || a.id.localeCompare(b.id)) };
}

const status = ({ isOnline }) => badge(isOnline ? "online" : "offline");
const nodeLinks = ({ nodes }) => separated(nodes.map((node) => link(["cluster", node], node)), ", ");
const capabilities = ({ manifest }) => line((manifest?.capabilities ?? []).map((one) => one.name ?? one).join(", "), 200);

const work = ({ steps, tasks }) => [
  ...steps.map(({ execution_id, workflow, step }) => executionLink(execution_id, `${line(workflow, 40)}: ${step}`, { step: step.split(".")[0], element: step.split(".")[1] })),
  ...tasks.map(({ id, description }) => link(["tasks", id], line(description, 60) || shortId(id))),
];

function successRate({ completed, failed }) {
  if (completed + failed === 0) return muted("–");
  const rate = completed / (completed + failed);
  return h("span.rate", {}, meter(rate, 1, rate < 0.8 ? "warn" : "good"), h("b", {}, percent(rate)), " ", h("span.muted.wide", {}, `of ${count(completed + failed)}`));
}

const agentTable = (agents) =>
  table(agents, ({ id }) => id, {
    Agent: ({ id }) => agentLink(id),
    Status: status,
    "Connected to.wide": nodeLinks,
    "Current work.fill.wide": (agent) => (work(agent).length ? separated(work(agent).slice(0, 3), ", ") : muted(line(agent.manifest?.current_activities[0] ?? (agent.isOnline ? "idle" : "")))),
    Success: successRate,
    "Cost.number": ({ spending }) => (spending ? dollars(spending.cost) : muted("–")),
  });

function agentDetail(agent) {
  const { id, manifest, spending } = agent;
  const tasks = useList(api`/api/tasks`.with({ agent_id: id }), { limit: 8, everyMs: 5_000 });
  const logs = useList(api`/api/logs`.with({ agent_id: id }), { limit: 30, maxPages: 1, everyMs: 5_000 });
  return [
    h("div.card.stack", {},
      manifest?.description && h("p", {}, line(manifest.description, 1_000)),
      facts({
        "Connected to": agent.nodes.length ? nodeLinks(agent) : "no node",
        "Last seen": !agent.isOnline && when(manifest?.last_seen_at),
        Capabilities: capabilities(agent),
        "Success rate": successRate(agent),
        "Model calls": count(spending?.count ?? 0),
        Tokens: count(spending?.tokens ?? 0),
        Cost: dollars(spending?.cost ?? 0),
      })),
    card("Current work", work(agent).length ? h("ul.plain", {}, work(agent).map((one) => h("li", {}, one))) : h("p.muted", {}, "It holds no task or step.")),
    card("Logs", show(logs, logLines, h("p.muted", {}, "It has logged nothing recently."))),
    tasks.data?.length > 0 && card("Posted tasks", taskTable(tasks.data), link(["tasks"], "Show all", { agent_id: id })),
    manifest && h("div.card", {}, json(manifest, "Manifest")),
  ];
}

export function agentsView({ segments: [id], query: { q = "" } }) {
  const agents = useAgents();
  if (id) {
    const agent = agents.data?.find((one) => one.id === id);
    const unknown = empty("This agent is not registered or connected.", link(["events"], "Show its events", { q: id }));
    return [
      heading(line(id, 120), { section: [link(["agents"], "Agents")], status: agent && status(agent) }),
      show(agents, () => (agent ? agentDetail(agent) : h("div.card", {}, unknown))),
    ];
  }
  const found = agents.data?.filter((agent) => `${agent.id} ${capabilities(agent)}`.toLowerCase().includes(q.toLowerCase()));
  const none = q
    ? empty("No agent matches.", "Change or clear the filter.")
    : empty("No agent has connected yet.", ["Run a folder of agents with ", code("hypha run FOLDER"), ", or the sample agents:"], "hypha demo");
  return [
    heading("Agents"),
    filters({ q: ["Name or capability", "a part of it"] }),
    h("div.card", {}, show({ ...agents, data: found }, (all) => [
      agentTable(all.slice(0, MAX_SHOWN)),
      all.length > MAX_SHOWN && h("p.muted", {}, `${count(all.length - MAX_SHOWN)} more agents are not shown. Use the filter to find them.`),
    ], none)),
  ];
}
