// The node's use of memory and disk, by kind and by owner, and the levels of its limits.

import { api } from "./api.js";
import { meter } from "./charts.js";
import { h } from "./dom.js";
import { bytes, compact, count, line } from "./format.js";
import { use } from "./store.js";
import { card, empty, facts, heading, show, table } from "./ui.js";

const share = ({ used, limit }) => (limit ? used / limit : 1);

const breakdown = (title, rows, more = {}) =>
  table(rows, ({ name }) => name, {
    [`${title}.fill`]: ({ name }) => line(name, 60),
    ...more,
    "Items.number": (row) => compact(row.count),
    "Memory.number": (row) => bytes(row.memory_bytes),
    "Disk.number": (row) => bytes(row.disk_bytes),
  });

function limitList(limits) {
  return h("ul.budgets", {}, limits.filter(({ used }) => used > 0).sort((a, b) => share(b) - share(a)).map((level) => {
    const [format, isNear] = [level.name.endsWith("_bytes") ? bytes : count, share(level) >= 0.8];
    return h("li", { key: level.name },
      h("p", {}, h("strong", {}, level.name)),
      meter(share(level), 1, isNear ? "warn" : "good"),
      h("p.muted", {}, `${format(level.used)} of ${format(level.limit)}${isNear ? `; ${level.remedy}` : ""}`));
  }));
}

export function usageView() {
  return [
    heading("Usage"),
    show(use(api`/api/usage`, { everyMs: 5_000 }), (usage) => [
      card(`Node ${line(usage.node, 60)}`, h("div.stack", {},
        facts({ Memory: bytes(usage.memory_bytes), Disk: bytes(usage.disk_bytes), Owners: count(usage.owner_count) }),
        limitList(usage.limits))),
      usage.owners.length > 0 && card("By owner", breakdown("Owner", usage.owners, { "Largest kind": ({ kinds }) => kinds[0].name })),
      usage.kinds.length > 0 && card("By kind", breakdown("Kind", usage.kinds)),
      card("By tenant", usage.tenants.length ? breakdown("Tenant", usage.tenants) : empty("No tenants to show.", "If the cluster has tenants, its operators see their totals here.")),
    ]),
  ];
}
