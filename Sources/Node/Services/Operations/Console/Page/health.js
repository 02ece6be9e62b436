// How the nodes see each other, and the health line that sums it up.
//
// The line is built only from `/api/cluster`, `/api/cluster/views` and the topic `hypha.cluster`, on which no client can publish.

import { api, isSafeWhileSilent, learnNodes, request, responds } from "./api.js";
import { clock, plural } from "./format.js";
import { use, useList, useResource } from "./store.js";

const VIEWS = api`/api/cluster/views`;
/** How long the health line mentions a healed partition. */
const HEALED_MS = 600_000;
/** The timeout of a request to a node that does not respond to its peers. */
const DIRECT_MS = 1_200;

/** The last list of members. It is large and changes slowly, so it is kept for five seconds. */
let roster = { members: [], dueAt: 0 };

/**
 * The dead members of the roster that are missing from `views`. A node forgets a member after a long absence, and without
 * them one side of a long partition would look like a healthy cluster.
 */
async function forgottenMembers(views) {
  if (views.members > views.nodes.length) return [];
  if (roster.dueAt <= Date.now() || roster.name !== views.name) {
    roster = { ...(await request("GET", api`/api/cluster`, { timeoutMs: 2_500 })).data, dueAt: Date.now() + 5_000 };
  }
  return roster.members
    .filter((member) => member.state === "dead" && !views.nodes.some(({ name, replica }) => name === member.name || replica === member.replica))
    .map(({ name, replica, url, state }) => ({ name, replica, url, state }));
}

/** Removes the address of a silent node if the token must not go there, so that no view can use it. */
async function withSafeAddress({ url, ...node }) {
  if (node.sees || !url || isSafeWhileSilent(url)) return { ...node, url };
  return { ...node, obstacle: (await responds(url, DIRECT_MS)) ? "untrusted" : "unreachable" };
}

/** The views that a node has of its side of a partition. If the page cannot read them, the node gets an `obstacle`. */
async function askDirectly(node) {
  const began = Date.now();
  try {
    return (await request("GET", VIEWS, { at: node.url, timeoutMs: DIRECT_MS })).data.nodes;
  } catch (error) {
    // A browser reports a refused origin like a network error.
    if (error.status === 0) node.obstacle = Date.now() - began < DIRECT_MS && (await responds(node.url, DIRECT_MS)) ? "refused" : "unreachable";
    return [];
  }
}

async function fetchTopology() {
  const { data: views } = await request("GET", VIEWS, { timeoutMs: 2_500 });
  const members = views.nodes.filter(({ state }) => !["left", "removed"].includes(state)).concat(await forgottenMembers(views));
  const nodes = await Promise.all(members.map(withSafeAddress));
  const silent = nodes.filter(({ sees, url }) => !sees && url);
  learnNodes([...nodes.filter(({ sees, url }) => sees && url), ...silent].map(({ url }) => url));
  // A node that its peers cannot reach may still respond to this page, and report its side of a partition.
  for (const { replica, sees, read } of (await Promise.all(silent.slice(0, 8).map(askDirectly))).flat()) {
    const node = nodes.find((one) => one.replica === replica);
    if (node && !node.sees) Object.assign(node, { sees, read });
  }
  nodes.sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  return { data: { ...views, nodes, hidden: views.members - views.nodes.length } };
}

export const useTopology = () => useResource("topology", fetchTopology, 1_000);

const useClusterEvents = () => useList(api`/api/events/topic/hypha.cluster`, { limit: 50, everyMs: 3_000 });

/** The conflicts that have an event of their own, the newest first. */
export const useConflicts = () => (useClusterEvents().data ?? []).filter(({ type }) => type === "cluster.conflict").map(({ data }) => data);

/** The reports of healed partitions, the newest first. */
export function usePartitions() {
  const { data, error } = useClusterEvents();
  const reports = data?.filter(({ type }) => type === "cluster.healed");
  // Both sides may report the same partition. The report with more conflicts is kept.
  const isBetter = (a, b) => (a.data.conflict_count - b.data.conflict_count || a.stamp.localeCompare(b.stamp)) > 0;
  const isSame = (a, b) => sidesOf(a) === sidesOf(b) && a.data.partitioned_at <= b.timestamp && b.data.partitioned_at <= a.timestamp;
  return { error, data: reports?.filter((report) => !reports.some((other) => isBetter(other, report) && isSame(other, report))) };
}

export const sidesOf = ({ data }) => data.sides.map((side) => side.map(({ name }) => name).sort().join(", ")).sort().join(" | ");

export const opinion = (a, b) => (!a.sees ? "silent" : a === b ? "alive" : (a.sees[b.replica] ?? "unknown"));
export const agree = (a, b) => opinion(a, b) === "alive" && opinion(b, a) === "alive";

/** The names of the responding nodes, grouped by who sees whom. */
function sides(nodes) {
  let found = [];
  for (const node of nodes.filter(({ sees }) => sees)) {
    const near = found.filter((side) => side.some((other) => agree(node, other)));
    found = [...found.filter((side) => !near.includes(side)), [...near.flat(), node]];
  }
  return found.map((side) => side.map(({ name }) => name).sort().join(", ")).sort();
}

/** One sentence for each problem of the cluster. */
export function clusterProblems({ nodes }) {
  const [parts, unseen] = [sides(nodes), nodes.filter(({ sees }) => !sees)];
  const hidden = unseen.filter(({ obstacle }) => ["refused", "untrusted"].includes(obstacle));
  const silent = unseen.filter((node) => !hidden.includes(node));
  const isDoubtful = nodes.some((a) => nodes.some((b) => a.sees && b.sees && !agree(a, b)));
  const names = (some) => some.map(({ name }) => name).join(", ");
  return [
    parts.length > 1 ? `Partitioned: ${parts.join(" | ")}. Each side keeps working.` : isDoubtful && "Some nodes do not see each other.",
    silent.length && `${names(silent)} ${silent.length > 1 ? "do" : "does"} not respond.`,
    hidden.length && `This side has lost ${names(hidden)}, and the page cannot see the other side.`,
  ].filter(Boolean);
}

/** The health report of a node; null if this page cannot reach it. */
export function useNodeHealth({ name, url }, topology) {
  const isOwn = name === topology.name;
  return isOwn || url ? use(api`/health`, { at: isOwn ? undefined : url, everyMs: 3_000 }) : null;
}

export const warningText = ({ tenant, message }) => (tenant ? `Tenant ${tenant}: ${message}` : message);

/** The warnings of the first responding nodes. One that several nodes have appears once, with their names. */
export function useWarnings(topology) {
  const found = new Map();
  for (const node of topology.nodes.filter(({ sees, name }, at) => sees && (at < 8 || name === topology.name))) {
    for (const warning of useNodeHealth(node, topology)?.data?.warnings ?? []) {
      const key = [warning.code, warning.limit, warning.tenant].join(" ");
      found.set(key, { ...warning, nodes: [...(found.get(key)?.nodes ?? []), node.name] });
    }
  }
  return [...found.values()];
}

/** The `text` and the `tone` of the health line. */
export function useHealth() {
  const { data, error, isStale } = useTopology();
  if (error?.status === 403) return { text: "Your token cannot read the cluster's status.", tone: "idle" };
  if (error || isStale) return { text: isStale ? "No node responds. This page shows the last known data." : error.message, tone: "bad" };
  if (!data) return { text: "Connecting…", tone: "idle" };
  const [problems, healed] = [clusterProblems(data), usePartitions().data?.[0]];
  if (problems.length) return { text: problems.join(" "), tone: "bad" };
  const text = `${data.nodes.length === 1 ? "1 node" : `${data.nodes.length} nodes agree`}${data.hidden ? `, and ${data.hidden} are not shown` : ""}.`;
  if (!healed || Date.now() - Date.parse(healed.timestamp) > HEALED_MS) return { text, tone: "good" };
  return { text: `${text} Healed at ${clock(healed.timestamp)}, with ${plural(healed.data.conflict_count, "conflict")}.`, tone: "good" };
}
