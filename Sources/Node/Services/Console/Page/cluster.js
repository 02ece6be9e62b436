// The cluster: who sees whom, the roster with lag and storage, and past partitions.

import { api } from "./api.js";
import { meter } from "./charts.js";
import { h } from "./dom.js";
import { bytes, clock, count, duration, elapsed, line, plural } from "./format.js";
import { agree, opinion, sidesOf, usePartitions, useTopology } from "./health.js";
import { use } from "./store.js";
import { badge, card, code, empty, facts, heading, json, link, muted, separated, show, table, tone } from "./ui.js";

const MARKS = { alive: "●", suspect: "◐", dead: "✕", left: "✕", removed: "✕", unknown: "?", silent: "?" };
const nodeLink = ({ name }) => link(["cluster", name], line(name, 60));

function ring(nodes) {
  const place = (index) => {
    const angle = (index / nodes.length) * 2 * Math.PI - Math.PI / 2;
    return nodes.length === 1 ? [0, 0] : [78 * Math.cos(angle), 62 * Math.sin(angle) + (nodes.length === 3 ? 14 : 0)];
  };
  return h("svg.ring", { viewBox: "-130 -92 260 184", "aria-hidden": "true" },
    nodes.map((a, i) => nodes.slice(0, i).map((b, j) => {
      const [[x1, y1], [x2, y2]] = [place(i), place(j)];
      return h("line", { x1, y1, x2, y2, class: agree(a, b) ? "good" : "bad" });
    })),
    nodes.map((node, index) => {
      const [cx, cy] = place(index);
      return h("g", { key: node.replica },
        h("circle", { cx, cy, r: nodes.length > 12 ? 3 : 9, class: node.sees ? "good" : "bad" }),
        nodes.length <= 12 && h("text", { x: cx, y: cy + (cy < 0 ? -15 : 23) }, line(node.name, 16)));
    }));
}

function matrix(nodes) {
  const cell = (state) => h("td", {}, h("span.state", { class: tone(state) }, h("span", { "aria-hidden": "true" }, MARKS[state]), " ", state));
  return h("div.scroll", { tabindex: 0, role: "group", "aria-label": "Each node's view of the others" }, h("table", {},
    h("caption", {}, "Each row is one node's own view of the others."),
    h("thead", {}, h("tr", {}, h("th", { scope: "col" }, "Node"), nodes.map(({ name }) => h("th", { scope: "col" }, line(name, 60))))),
    h("tbody", {}, nodes.map((a) => h("tr", { key: a.replica }, h("th", { scope: "row" }, line(a.name, 60)), nodes.map((b) => cell(opinion(a, b))))))));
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
    "Address.fill.wide": ({ url }) => url && code(url),
    "Lag.number": ({ read }) => (read == null || isDivided ? muted("unknown") : most - read === 1 ? "1 entry" : `${count(most - read)} entries`),
    "Documents.number.wide": ({ gauge }) => (Number.isNaN(gauge("documents_bytes")) ? muted("–") : usage(gauge("documents_bytes"), gauge("documents_bytes_limit"))),
    "Disk.number": ({ gauge }) => diskUse(gauge),
  });
}

function partition({ id, timestamp, data }, index) {
  const sides = sidesOf({ data });
  const conflicts = h("ul.conflicts", { "aria-label": "Conflicts" }, data.conflicts.map(({ kind, subject, detail, kept, lost }) =>
    h("li", {},
      h("p", {}, h("strong", {}, line(subject)), " ", line(detail), " ", muted(kind.replaceAll("_", " "))),
      facts({ Kept: code(line(kept, 300)), Lost: code(line(lost, 300)) }))));
  return h("details.attempt", { key: id, open: index === 0 },
    h("summary", {}, h("strong", {}, line(sides)), " ", badge(plural(data.conflict_count, "conflict"), data.conflict_count ? "warn" : "good"), " ",
      muted(separated([`healed at ${clock(timestamp)}`, `after ${elapsed(data.partitioned_at, timestamp)}`]))),
    data.conflicts.length ? conflicts : h("p.muted", {}, "The sides wrote nothing that conflicts."),
    !data.complete && h("p.note", {}, "This report is incomplete, so there may have been more conflicts."));
}

function nodeView(name) {
  const detail = (topology) => {
    const node = topology.nodes.find((one) => one.name === name);
    if (!node) return empty("No current member has this name.");
    const health = node.url || name === topology.name ? use(api`/health`, { at: name === topology.name ? undefined : node.url, everyMs: 3_000 }) : null;
    if (!health) return empty("This node has not announced an address for clients.");
    return show(health, (data) => [
      facts({ Status: data.status, Version: data.version, Uptime: duration(data.uptime_ms), Connections: count(data.connections), Events: count(data.events), Logs: bytes(data.log_bytes) }),
      json(data, "Health report"),
    ]);
  };
  return [heading(line(name, 120), { section: [link(["cluster"], "Cluster")] }), h("div.card.stack", {}, show(useTopology(), detail))];
}

export function clusterView({ segments: [name] }) {
  if (name) return nodeView(name);
  const topology = useTopology();
  const none = empty("No partition has healed.", ["To try one, press ", code("p"), " twice in the terminal of ", code("hypha cluster"), ", some seconds apart."]);
  return [
    heading("Cluster"),
    card("Who sees whom", show(topology, ({ nodes }) => h("div.topology", {}, ring(nodes), matrix(nodes)))),
    card("Roster", show(topology, roster)),
    card("Past partitions", show(usePartitions(), (all) => h("div.stack", {}, all.map(partition)), none)),
  ];
}
