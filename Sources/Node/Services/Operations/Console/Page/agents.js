// Agents: where they are connected, their manifests, their work, their success and their costs.

import { api } from "./api.js";
import { meter } from "./charts.js";
import { useCosts } from "./costs.js";
import { h } from "./dom.js";
import { count, dollars, line, percent, shortId } from "./format.js";
import { useList } from "./store.js";
import { logLines, taskTable } from "./tasks.js";
import {
  agentLink, badge, button, card, code, download, empty, executionLink, facts, fields, filters, guarded, heading, link, muted, outline, separated, show,
  table, when,
} from "./ui.js";

/** The most agents that are loaded, and the most rows that are shown. */
const [MAX_LOADED, MAX_SHOWN] = [5_000, 200];
/** The most capabilities in one row. */
const MAX_CAPABILITIES = 4;

/** All agents, whether they are registered, connected or have only done work. The connected ones come first, then the present ones. */
function useAgents() {
  const lists = [api`/api/agents`, api`/api/agents`.with({ alive: true }), api`/api/presence`, api`/api/activity/agents`];
  const [manifests, present, presence, activity] = lists.map((path) => useList(path, { limit: MAX_LOADED, everyMs: 3_000 }));
  const [claimed, costs] = [useList(api`/api/tasks`.with({ status: "claimed" }), { limit: 500, everyMs: 3_000 }), useCosts().data];
  if (!manifests.data || ![present, presence, activity].every(({ data, error }) => data || error)) return { error: manifests.error };
  const agents = new Map();
  const agent = (id) => agents.get(id) ?? agents.set(id, { id, nodes: [], steps: [], tasks: [], completed: 0, failed: 0 }).get(id);
  for (const manifest of manifests.data) agent(manifest.agent_id).manifest = manifest;
  for (const { agent_id } of present.data ?? []) agent(agent_id).isPresent = true;
  for (const { agent_id, sessions } of presence.data ?? []) agent(agent_id).nodes = [...new Set(sessions.map(({ node }) => node))].sort();
  for (const { agent_id, ...work } of activity.data ?? []) Object.assign(agent(agent_id), work);
  for (const task of claimed.data ?? []) agents.get(task.attempts.at(-1)?.agent_id)?.tasks.push(task);
  for (const one of agents.values()) {
    one.isOnline = one.nodes.length > 0 || one.manifest?.online_status === "online";
    // The node does not judge an agent that has not registered.
    one.isPresent ??= one.isOnline && !(one.manifest && present.data);
    one.spending = costs && Object.hasOwn(costs.by_agent, one.id) ? costs.by_agent[one.id] : null;
  }
  return { data: [...agents.values()].sort((a, b) => b.isOnline - a.isOnline || b.isPresent - a.isPresent || a.id.localeCompare(b.id)) };
}

const status = ({ isPresent }) => badge(isPresent ? "present" : "offline");
const nodeLinks = ({ nodes }) => separated(nodes.map((node) => link(["cluster", node], node)), ", ");
const capabilities = ({ manifest }) => (manifest?.capabilities ?? []).map((one) => one.name ?? one);

/** The first capabilities of an agent. Each is a link that filters the list. */
function capabilityChips(agent) {
  const all = capabilities(agent);
  return all.length === 0 ? muted("–") : h("ul.chips", {},
    all.slice(0, MAX_CAPABILITIES).map((name) => h("li", {}, link(["agents"], line(name, 24), { q: name }))),
    all.length > MAX_CAPABILITIES && h("li.muted", {}, `${count(all.length - MAX_CAPABILITIES)} more`));
}

const work = ({ steps, tasks }) => [
  ...steps.map(({ execution_id, name, step }) => executionLink(execution_id, `${line(name, 40)}: ${step}`, { step: step.split(".")[0], element: step.split(".")[1] })),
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
    "Capabilities.capabilities": capabilityChips,
    "Connected to.wide": nodeLinks,
    "Current work.fill.wide": (agent) => (work(agent).length ? separated(work(agent).slice(0, 3), ", ") : muted(line(agent.manifest?.current_activities[0] ?? (agent.isPresent ? "no task" : "")))),
    "Success.wide": successRate,
    "Cost.number.wide": ({ spending }) => (spending ? dollars(spending.cost) : muted("–")),
  });

/** The capabilities that are only names, and then the described ones. */
function capabilityList(all) {
  const hasDetails = (one) => one.metadata || one.input_schema || one.output_schema;
  const isDescribed = (one) => one.description || hasDetails(one);
  const names = all.filter((one) => !isDescribed(one)).map((one) => one.name ?? one);
  const described = all.filter(isDescribed).map(({ name, ...about }) => [name, hasDetails(about) ? about : about.description]);
  return [(names.length > 0 || all.length === 0) && outline(names), described.length > 0 && outline(Object.fromEntries(described))];
}

/** The fields of a manifest. A name becomes a link if it is one of the agent's chats, or one of the `tasks`. */
function manifestFields(manifest, tasks) {
  // The top of the page already shows the id, the presence and the time last seen.
  const {
    agent_id, online_status, status, agent_type, description, current_activities, current_focus, room_participation: rooms, available_resources,
    capabilities, price, reputation, public_profile, metadata, last_seen_at, updated_at, ...others
  } = manifest;
  // The rooms include all of the agent's chats, so this limit misses none.
  const chats = (rooms.length && useList(api`/api/chats`.with({ agent_id }), { limit: rooms.length, everyMs: 10_000 }).data) || [];
  const linkTo = (...sections) => (name) => {
    const section = sections.find((one) => ({ chats, tasks })[one].some(({ id }) => id === name));
    return section ? link([section, name], line(name)) : line(name);
  };
  const rows = {
    Status: outline(status),
    Type: agent_type && outline(agent_type),
    Description: description && outline(description),
    Activities: outline(current_activities, linkTo("tasks", "chats")),
    Focus: current_focus && outline(current_focus, linkTo("chats", "tasks")),
    Rooms: outline(rooms, linkTo("chats")),
    Resources: outline(available_resources),
    Capabilities: capabilityList(capabilities),
    Price: price !== null && `${line(price)} ${price === 1 ? "credit" : "credits"} for a task`,
    Reputation: outline(reputation),
    Profile: outline(public_profile),
    Metadata: outline(metadata),
    Changed: when(updated_at),
  };
  return fields([...Object.entries(rows).filter(([, content]) => content), ...Object.entries(others).map(([name, value]) => [name, outline(value)])]);
}

function agentDetail(agent) {
  const { id, manifest, spending } = agent;
  const tasks = useList(api`/api/tasks`.with({ agent_id: id }), { limit: 8, everyMs: 5_000 });
  const logs = useList(api`/api/logs`.with({ agent_id: id }), { limit: 30, maxPages: 1, everyMs: 5_000 });
  return [
    h("div.card.stack", {},
      facts({
        "Connected to": agent.nodes.length ? nodeLinks(agent) : "no node",
        "Last seen": !agent.isOnline && when(manifest?.last_seen_at),
        "Success rate": successRate(agent),
        "Model calls": count(spending?.count ?? 0),
        Tokens: count(spending?.tokens ?? 0),
        Cost: dollars(spending?.cost ?? 0),
        Runs: link(["executions"], "Show its runs", { agent_id: id }),
      })),
    manifest && card("Manifest", guarded(() => manifestFields(manifest, [...agent.tasks, ...(tasks.data ?? [])])), button("Download", () => download(manifest), "plain")),
    card("Current work", work(agent).length ? h("ul.plain", {}, work(agent).map((one) => h("li", {}, one))) : h("p.muted", {}, "It holds no task or step.")),
    card("Logs", show(logs, logLines, h("p.muted", {}, "It has logged nothing recently."))),
    tasks.data?.length > 0 && card("Recent tasks", taskTable(tasks.data), link(["tasks"], "Show all", { agent_id: id })),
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
  const found = agents.data?.filter((agent) => [agent.id, ...capabilities(agent)].some((name) => name.toLowerCase().includes(q.toLowerCase())));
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
