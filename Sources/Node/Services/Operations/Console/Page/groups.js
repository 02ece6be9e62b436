// Queue groups: their backlogs, consumers and dead letters.

import { api, currentNode, newId, parseExactly, request } from "./api.js";
import { topicOf } from "./describe.js";
import { h } from "./dom.js";
import { bytes, count, duration, line, plural } from "./format.js";
import { useTopology } from "./health.js";
import { list, use, useGrant, useList, useResource, write } from "./store.js";
import { badge, button, card, code, confirm, empty, facts, heading, json, link, muted, notify, pager, show, table, when } from "./ui.js";

/** The fields that each node counts only for itself (docs/reference/queue-groups.md). */
const NODE_COUNTS = ["pending", "in_flight", "archived_bytes", "acked", "redelivered", "dead_lettered"];
const GROUPS = api`/api/groups`;
const [MAX_GROUPS, LONG_BACKLOG] = [1_000, 100];

/** The groups, with the counts of all nodes that this page can reach. */
export function useGroups() {
  const topology = useTopology();
  const others = topology.data?.nodes.filter(({ name, sees, url }) => name !== topology.data.name && sees && url) ?? [];
  const fetchAll = async () => {
    const replies = Promise.allSettled(others.map(({ url }) => request("GET", GROUPS.with({ limit: MAX_GROUPS }), { at: url, timeoutMs: 1_000 })));
    const groups = new Map((await list(GROUPS, { limit: MAX_GROUPS })).data.map((group) => [group.group, group]));
    for (const part of (await replies).flatMap(({ value }) => value?.data ?? [])) {
      const group = groups.get(part.group) ?? {};
      for (const name of NODE_COUNTS) group[name] = (group[name] ?? 0) + (part[name] ?? 0);
      group.has_more ||= part.has_more;
    }
    return { data: [...groups.values()], isPartial: (await replies).some(({ reason }) => reason) };
  };
  return topology.data || topology.error ? useResource("groups", fetchAll, 3_000) : {};
}

export const backlog = ({ pending, has_more }) => (pending || has_more ? `${count(pending)}${has_more ? "+" : ""}` : "");

/** A sentence if the group needs attention. */
export function groupProblem(group) {
  if (group.waits_for_majority) return "Waits for a majority of the nodes. Start the absent ones, or repair the network.";
  if (backlog(group) && !group.consumers) return `Backlog of ${backlog(group)}, and no consumer is connected.`;
  if (group.pending >= LONG_BACKLOG) return `Backlog of ${backlog(group)}, with ${plural(group.consumers, "consumer")}.`;
  return group.dropped ? `${plural(group.dropped, "event")} dropped before delivery.` : null;
}

const subject = ({ filter }) => line(filter.topic ?? filter.scope ?? "all signal events", 100);

function matchesPattern(pattern, name) {
  const [wanted, found] = [pattern.split("."), name.split(".")];
  const length = wanted.at(-1) === ">" ? found.length >= wanted.length : found.length === wanted.length;
  return length && wanted.every((segment, at) => ["*", ">", found[at]].includes(segment));
}

/** The id of a dead letter's new copy. It is fixed, so that a dead letter is redelivered once, whoever clicks. */
const copyId = ({ id }) => id.replace(/[\da-f]{8}$/, (digits) => (~parseInt(digits, 16) >>> 0).toString(16).padStart(8, "0"));

/**
 * Publishes the failed event again. Any agent can forge a dead letter, so the copy is made from the stored event, and only
 * if that belongs to the group.
 */
async function redeliver(group, letter, id) {
  const stored = parseExactly((await request("GET", api`/api/events/${letter.correlation_id}`)).text);
  const kind = topicOf(stored) ? "topic" : "scope";
  if (kind !== (group.filter.topic ? "topic" : "scope") || !matchesPattern(group.filter[kind] ?? ">", stored[kind])) throw new Error("the event is not one of this group");
  const { timestamp, origin, replica, seq, stamp, signals, ...event } = stored;
  confirm({
    title: "Redeliver this event",
    body: () => [h("p", {}, "It is published again under a new id, so all subscribers of ", code(line(stored[kind])), " receive it, not only this group."), json(event, "Event")],
    action: "Redeliver",
    run: () => write("POST", api`/api/events`, { ...event, id }),
  });
}

function redelivery(group, letter, mayPublish) {
  if (letter.source !== "hypha") return badge(`sent by ${line(letter.source, 30)}`, "warn");
  const copy = use(api`/api/events/${copyId(letter)}`, { everyMs: 30_000 });
  const isCopy = copy.data && ["topic", "scope", "source", "agent_id"].every((name) => !letter.data.event || line(copy.data[name]) === line(letter.data.event[name]));
  if (isCopy) return link(["events", copy.data.id], badge("redelivered", "good"));
  // Another event may have taken the copy's id.
  const onclick = () => redeliver(group, letter, copy.data ? newId() : copyId(letter)).catch((error) => notify(`Not redelivered: ${error.message}`, true));
  return mayPublish && (copy.data || copy.error) && button("Redeliver", onclick);
}

function deadLetters(group, cursor) {
  const topic = group.dead_letter_topic ?? `hypha.dead_letters.${group.group}`;
  const letters = useList(api`/api/events`.with({ topic }), { limit: 20, cursor, everyMs: 3_000 });
  const mayPublish = useGrant(group.filter.topic ? `write topic ${group.filter.topic}` : `write scope ${group.filter.scope ?? ">"}`);
  const letterTable = (all) =>
    table(all, ({ id }) => id, {
      "Event.fill": ({ id, data }) => link(["events", id], line(data?.event?.data ?? data?.event?.payload ?? data?.event ?? "too large to show")),
      "Reason.wide": ({ data }) => muted(line(data?.reason ?? "", 60)),
      "Attempts.number.wide": ({ data }) => line(data?.attempts ?? "", 10),
      "Failed.number": ({ timestamp }) => when(timestamp),
      "Action.number": (letter) => redelivery(group, letter, mayPublish),
    });
  const none = empty("There are no dead letters.", `An event becomes one after ${plural(group.max_attempts, "failed attempt")}.`);
  return [show({ ...letters, data: letters.data?.filter(({ data }) => data?.group === group.group) }, letterTable, none), pager(letters)];
}

function groupDetail(group, cursor) {
  const total = (sessions, name) => count(sessions.reduce((sum, session) => sum + (session[name] ?? 0), 0));
  const consumers = (sessions) =>
    table([...Map.groupBy(sessions, ({ node }) => node)].sort(), ([node]) => node, {
      "Node.fill": ([node]) => link(["cluster", node], node),
      "Consumers.number": ([, own]) => count(own.length),
      "In flight.number": ([, own]) => `${total(own, "in_flight")} of ${total(own, "max_in_flight")}`,
    });
  return [
    h("div.card.stack", {},
      facts({
        Events: code(subject(group)),
        Backlog: backlog(group) || "0",
        "On disk": group.archived_bytes > 0 && bytes(group.archived_bytes),
        "In flight": count(group.in_flight),
        Acknowledged: count(group.acked),
        Redelivered: count(group.redelivered),
        "Time to acknowledge": duration(group.ack_deadline_ms),
      }),
      groupProblem(group) && h("p.note", {}, groupProblem(group))),
    card("Dead letters", deadLetters(group, cursor)),
    card("Consumers", show(use(api`/api/groups/${group.group}`, { everyMs: 3_000 }), ({ sessions }) => (sessions.length ? consumers(sessions) : h("p.muted", {}, "No consumer is connected.")))),
  ];
}

export function groupsView({ segments: [name], query }) {
  const groups = useGroups();
  const partial = groups.isPartial && h("p.note", {}, "This page cannot reach every node, so the counts may be too low.");
  if (name) {
    const group = groups.data?.find((one) => one.group === name);
    return [
      heading(line(name, 128), { section: [link(["groups"], "Queue groups")] }), partial,
      show(groups, () => (group ? groupDetail(group, query.cursor) : h("div.card", {}, empty("There is no such queue group.")))),
    ];
  }
  const groupTable = (all) =>
    table(all, ({ group }) => group, {
      Group: ({ group }) => link(["groups", group], line(group, 60)),
      "Events.fill.wide": (group) => code(subject(group)),
      "Backlog.number": (group) => (groupProblem(group) && backlog(group) ? badge(backlog(group), "warn") : backlog(group) || "0"),
      "In flight.number.wide": ({ in_flight }) => count(in_flight),
      "Consumers.number": ({ consumers }) => (consumers ? count(consumers) : badge("none", "warn")),
      "Acknowledged.number.wide": ({ acked }) => count(acked),
      "Dead letters.number": ({ dead_lettered }) => count(dead_lettered),
    });
  const none = empty("There are no queue groups.", "The first consumer creates one:", `curl -N '${currentNode()}/api/stream?topic=jobs&group=workers'`);
  return [heading("Queue groups"), partial, h("div.card", {}, show(groups, groupTable, none))];
}
