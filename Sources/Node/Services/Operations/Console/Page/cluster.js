// The cluster: who sees whom, the roster with lag and storage, and past partitions.

import { api } from "./api.js";
import { meter } from "./charts.js";
import { h } from "./dom.js";
import { bytes, clock, count, duration, elapsed, line, plural } from "./format.js";
import { agree, opinion, sidesOf, useConflicts, useNodeHealth, usePartitions, useTopology, warningText } from "./health.js";
import { use } from "./store.js";
import { badge, card, code, empty, facts, heading, json, link, muted, separated, show, staleNote, table, tone } from "./ui.js";

const MARKS = { alive: "●", suspect: "◐", dead: "✕", left: "✕", removed: "✕", unknown: "?" };
/** The most nodes for which the matrix spells out each state, the ring is drawn, and the matrix has cells of full size. */
const [MAX_SPELLED, MAX_IN_RING, MAX_FULL_SIZE] = [3, 6, 12];
/** Why the page cannot ask a node directly for its view. */
const OBSTACLES = {
  unreachable: "This browser cannot reach it.",
  refused: "It runs, but refuses pages from this address. Open its own console.",
  untrusted: "Its peers do not vouch for its address, so the page sends it your token only over TLS. Open its own console.",
};
const nodeLink = ({ name }) => link(["cluster", name], line(name, 60));

/** A long name keeps its end, because the names of nodes usually differ there. */
const shortName = (name, length) => line(name.length > length ? `…${name.slice(1 - length)}` : name);

/** The nodes in a circle. Each half of a line shows how the node at its end sees the other, so a one-way cut has two colours. */
function ring(nodes) {
  const places = nodes.map((_, index) => {
    const angle = (index / nodes.length) * 2 * Math.PI - Math.PI / 2;
    return nodes.length === 1 ? [0, 0] : [68 * Math.cos(angle), 62 * Math.sin(angle) + (nodes.length === 3 ? 14 : 0)];
  });
  return h("svg.ring", { viewBox: "-100 -92 200 184", "aria-hidden": "true" },
    nodes.map((a, i) => nodes.map((b, j) => {
      const [[x1, y1], [x2, y2]] = [places[i], places[j]];
      return a !== b && h("line", { x1, y1, x2: (x1 + x2) / 2, y2: (y1 + y2) / 2, class: a.sees ? tone(opinion(a, b)) : "idle" });
    })),
    nodes.map((node, index) => {
      const [cx, cy] = places[index];
      return h("g", { key: node.replica },
        h("circle", { cx, cy, r: 9, class: node.sees ? "good" : "bad" }),
        h("text", { x: cx, y: cy + (cy < -1 ? -15 : 24) }, shortName(node.name, 10)));
    }));
}

/** A table with one row for each node's view. In a larger cluster, its cells shrink to marks, which a legend explains. */
function matrix({ nodes, name: current }) {
  const isDense = nodes.length > MAX_SPELLED;
  const label = ({ name }, length) => h("span", { title: name }, shortName(name, length));
  const mark = (state) => h("span", { "aria-hidden": "true" }, MARKS[state]);
  const cell = (a, b, state = opinion(a, b)) =>
    h("td", { class: tone(state), title: `${line(a.name, 60)} sees ${line(b.name, 60)} as ${state}` }, mark(state), " ", h("span", { class: isDense && "unseen" }, state));
  const noView = ({ obstacle }) => h("td.idle.no-view", { colspan: nodes.length }, OBSTACLES[obstacle] ?? `It does not respond to ${line(current, 60)}.`);
  const legend = ["alive", "suspect", "dead", "unknown"].map((state) => [" ", h("span.state", { class: tone(state) }, mark(state), " ", state)]);
  const style = { "--nodes": nodes.length, "--letters": Math.min(12, Math.max(...nodes.map(({ name }) => name.length))) };
  return h("div.matrix", { class: isDense && (nodes.length > MAX_FULL_SIZE ? "dense tiny" : "dense"), style },
    h("div.scroll", { tabindex: 0, role: "group", "aria-label": "Each node's view of the others" }, h("table", {},
      h("thead", {}, h("tr", {}, h("th", { scope: "col" }, h("span.unseen", {}, "Node")), nodes.map((node) => h("th", { scope: "col" }, label(node, 10))))),
      h("tbody", {}, nodes.map((a) =>
        h("tr", { key: a.replica }, h("th", { scope: "row" }, label(a, 12)), a.sees ? nodes.map((b) => cell(a, b)) : noView(a)))))),
    h("p.caption", {}, "Each row is one node's own view of the others.", isDense && h("span.states", {}, legend)));
}

/** The card that the overview and the cluster view share. */
export function whoSeesWhom(actions) {
  const topology = useTopology();
  return card("Who sees whom", show(topology, (data) => [
    staleNote(topology),
    h("div.topology", {}, data.nodes.length <= MAX_IN_RING && ring(data.nodes), matrix(data)),
    data.nodes.length === 1 && h("p.caption", {}, "This is the only node. To add one, start it with ", code("--join"), " and this node's gossip address."),
    data.hidden > 0 && h("p.caption", {}, `The cluster has ${plural(data.hidden, "more member")}.`),
  ]), actions);
}

/** Returns a function that reads a node's gauges; they are NaN if this page cannot reach the node. */
function useGauges(node, isCurrent) {
  const { data } = node.sees && (node.url || isCurrent) ? use(api`/metrics`, { at: isCurrent ? undefined : node.url, everyMs: 5_000 }) : {};
  return (name) => Number(data?.match(new RegExp(`^hypha_${name} (\\S+)`, "m"))?.[1]);
}

const usage = (used, limit) => h("span.rate", {}, meter(used, limit, used > 0.9 * limit ? "bad" : "info"), bytes(used), " ", h("span.muted.wide", {}, `of ${bytes(limit)}`));

function diskUse(gauge) {
  if (Number.isNaN(gauge("documents_bytes"))) return muted("–");
  if (Number.isNaN(gauge("disk_free_bytes"))) return muted("no disk");
  return gauge("journal_has_room") === 0 ? badge("full", "bad") : [bytes(gauge("disk_used_bytes") + (gauge("archive_bytes") || 0)), " ", h("span.muted.wide", {}, `with ${bytes(gauge("disk_free_bytes"))} free`)];
}

function roster({ nodes, name: current }) {
  const members = use(api`/api/cluster`, { everyMs: 5_000 }).data?.members ?? [];
  const most = Math.max(0, ...nodes.map(({ read }) => read ?? 0));
  // The sides of a partition have read different entries, so their counts cannot be compared.
  const isDivided = nodes.some((a) => nodes.some((b) => a.sees && b.sees && !agree(a, b)));
  const rows = nodes.map((node) => ({ ...node, gauge: useGauges(node, node.name === current), member: members.find(({ replica }) => replica === node.replica) }));
  return table(rows, ({ replica }) => replica, {
    Node: nodeLink,
    State: ({ sees, state, member }) => [badge(sees ? "alive" : state === "alive" ? "silent" : state), member?.impaired && [" ", badge("impaired", "warn")]],
    "Roster.wide": ({ member }) => member?.roster,
    "Version.wide": ({ member }) => member?.version,
    "Address.fill.wide": ({ url }) => url && code(url),
    "Lag.number": ({ read }) => (read == null || isDivided ? muted("unknown") : most - read === 1 ? "1 entry" : `${count(most - read)} entries`),
    "Documents.number.wide": ({ gauge }) => (Number.isNaN(gauge("documents_bytes")) ? muted("–") : usage(gauge("documents_bytes"), gauge("documents_bytes_limit"))),
    "Disk.number": ({ gauge }) => diskUse(gauge),
  });
}

/** A card that appears only during an upgrade. */
function upgrade() {
  const { data } = use(api`/api/cluster/upgrade`, { everyMs: 5_000 });
  return data && data.state !== "finished" && card("Upgrade", facts({
    State: data.state,
    "Cluster version": `${data.cluster_version} of ${data.target_version}`,
    "Waiting for": data.state === "ready" ? code("hypha upgrade finish") : line(data.waiting_for.join(", "), 300),
  }));
}

const conflictList = (conflicts) => h("ul.conflicts", { "aria-label": "Conflicts" }, conflicts.map(({ kind, subject, detail, kept, lost }) =>
  h("li", {},
    h("p", {}, h("strong", {}, line(subject)), " ", line(detail), " ", muted(kind.replaceAll("_", " "))),
    facts({ Kept: code(line(kept, 300)), Lost: code(line(lost, 300)) }))));

function partition({ id, timestamp, data }, index) {
  const sides = sidesOf({ data });
  return h("details.attempt", { key: id, open: index === 0 },
    h("summary", {}, h("strong", {}, line(sides)), " ", badge(plural(data.conflict_count, "conflict"), data.conflict_count ? "warn" : "good"), " ",
      muted(separated([`healed at ${clock(timestamp)}`, `after ${elapsed(data.partitioned_at, timestamp)}`]))),
    data.conflicts.length ? conflictList(data.conflicts) : h("p.muted", {}, "The sides wrote nothing that conflicts."),
    !data.complete && h("p.note", {}, "This report is incomplete, so there may have been more conflicts."));
}

function nodeView(name) {
  const detail = (topology) => {
    const node = topology.nodes.find((one) => one.name === name);
    if (!node) return empty("No current member has this name.");
    const health = useNodeHealth(node, topology);
    if (!health) return empty(OBSTACLES[node.obstacle] ?? "This node has not announced an address for clients.");
    return show(health, (data) => [
      facts({ Status: data.status, Version: data.version, Uptime: duration(data.uptime_ms), Connections: count(data.connections), Events: count(data.events), Logs: bytes(data.log_bytes) }),
      data.warnings.map((warning) => h("p.note", {}, warningText(warning))),
      json(data, "Health report"),
    ]);
  };
  return [heading(line(name, 120), { section: [link(["cluster"], "Cluster")] }), h("div.card.stack", {}, show(useTopology(), detail))];
}

export function clusterView({ segments: [name] }) {
  if (name) return nodeView(name);
  const none = empty("No partition has healed.", ["To try one, press ", code("p"), " twice in the terminal of ", code("hypha cluster"), ", some seconds apart."]);
  const conflicts = useConflicts();
  return [
    heading("Cluster"),
    upgrade(),
    whoSeesWhom(),
    card("Roster", show(useTopology(), roster)),
    card("Past partitions", show(usePartitions(), (all) => h("div.stack", {}, all.map(partition)), none)),
    conflicts.length > 0 && card("Lost writes and other conflicts", conflictList(conflicts)),
  ];
}
