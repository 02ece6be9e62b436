// Two pictures of an execution: a graph and a timeline.
//
// Both draw *items*, which are steps or calls: `{key, title, note, status, start, end, after, address, isSelected}`. `after`
// has the keys of the items that it depends on, and the times are in milliseconds or NaN.

import { span } from "./charts.js";
import { h } from "./dom.js";
import { duration } from "./format.js";
import { tone } from "./ui.js";

const [ROW_PX, NODE_PX, MIN_COLUMN_PX] = [84, 56, 112];

/**
 * Assigns each item to the row below its lowest dependency, and orders each row by the mean position of the items'
 * dependencies, which keeps edges short (Sugiyama, Tagawa and Toda, 1981).
 */
function layOut(items) {
  const nodes = new Map(items.map((item) => [item.key, { item }]));
  const visit = (node) => {
    if (node.parents) return node;
    const parents = node.item.after.filter((key) => nodes.has(key)).map((key) => visit(nodes.get(key)));
    const indirect = new Set(parents.flatMap(({ ancestors }) => [...ancestors]));
    // An edge that other edges imply is left out.
    node.parents = parents.filter((parent) => !indirect.has(parent));
    node.ancestors = new Set([...indirect, ...parents]);
    node.row = Math.max(-1, ...parents.map(({ row }) => row)) + 1;
    return node;
  };
  const rows = [];
  for (const node of nodes.values()) (rows[visit(node).row] ??= []).push(node);
  for (const row of rows) {
    const centre = ({ parents }) => parents.reduce((sum, { x }) => sum + x, 0) / (parents.length || 1);
    row.sort((a, b) => centre(a) - centre(b)).forEach((node, at) => Object.assign(node, { x: (100 * (at + 0.5)) / row.length, width: 100 / row.length }));
  }
  return rows;
}

function edge(from, to) {
  const [top, bottom] = [from.row * ROW_PX + NODE_PX, to.row * ROW_PX];
  // An edge that skips rows bends outwards, to stay clear of the nodes between.
  const bend = to.row - from.row > 1 ? (from.x + to.x < 100 ? -24 : 24) : 0;
  return h("path", { d: `M${from.x} ${top}C${from.x + bend} ${top + 18} ${to.x + bend} ${bottom - 18} ${to.x} ${bottom}` });
}

const length = ({ start, end }) => duration((end || Date.now()) - start);
const linkProps = (item) => ({ key: item.key, href: item.address, class: tone(item.status), "aria-current": item.isSelected && "true" });

export function graph(items) {
  const rows = layOut(items);
  const [nodes, height] = [rows.flat(), (rows.length - 1) * ROW_PX + NODE_PX];
  const size = { height: `${height}px`, "min-width": `${Math.max(...rows.map((row) => row.length)) * MIN_COLUMN_PX}px` };
  return h("div.canvas", {}, h("div.graph", { role: "group", "aria-label": "Graph of the steps", style: size },
    h("svg", { viewBox: `0 0 100 ${height}`, preserveAspectRatio: "none", "aria-hidden": "true" }, nodes.map((node) => node.parents.map((parent) => edge(parent, node)))),
    nodes.map(({ item, row, x, width }) =>
      h("a", { ...linkProps(item), title: item.title, style: { top: `${row * ROW_PX}px`, left: `${x}%`, width: `calc(${width}% - 10px)` } },
        h("strong", {}, item.title), " ", h("small", {}, [item.status, item.note].filter(Boolean).join(" · "))))));
}

/** An item may have `attempts`, each with its own `start`, `end` and `status`, which are then drawn in its place. */
export function timeline(items, start, end) {
  const total = Math.max(1, (end || Date.now()) - start);
  const bar = (part) => span(part.start - start, (part.end || end || Date.now()) - start, total, tone(part.status));
  const ordered = items.toSorted((a, b) => (a.start || Infinity) - (b.start || Infinity) || 0);
  return h("div.timeline", { role: "group", "aria-label": "Timeline of the steps" },
    h("div.ticks", { "aria-hidden": "true" }, [0, total / 2, total].map((ms) => h("span", {}, ms ? duration(ms) : "0"))),
    ordered.map((item) =>
      h("a", linkProps(item),
        h("strong", {}, item.title), " ", h("small", {}, item.start ? `${item.status} · ${length({ start: item.start, end: item.end || end })}` : item.status),
        h("span.track", {}, (item.attempts ?? (item.start ? [item] : [])).map(bar)))));
}
