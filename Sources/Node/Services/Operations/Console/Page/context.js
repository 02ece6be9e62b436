// Shared context: namespaces, their keys, and the value and the history of a key.

import { api, parseExactly } from "./api.js";
import { h } from "./dom.js";
import { clock, count, line } from "./format.js";
import { go, href } from "./routes.js";
import { use, useGrant, useList, write } from "./store.js";
import { agentLink, badge, button, card, code, confirm, empty, facts, field, filters, heading, json, jsonField, link, muted, pager, parseField, show, table, when } from "./ui.js";

const PAGES = ["First page", "Next page"];
const author = ({ agent_id }) => agentLink(agent_id) ?? muted("an operator");

/** These names are routes of a namespace, and the node refuses them as keys. */
function keyPath(namespace, key) {
  return ["history", "watch"].includes(key) ? api`${""}` : api`/api/context/${namespace}/${key}`;
}

function addKey(namespace) {
  const text = (label, name, value) => field(label, h("input", { name, value, required: true, autocomplete: "off", autocapitalize: "off" }));
  confirm({
    title: "Add a key",
    body: [text("Namespace", "namespace", namespace), text("Key", "key"), jsonField("Value as JSON", "value")],
    action: "Add",
    async run(values) {
      await write("PUT", keyPath(values.namespace, values.key), { value: parseField("The value", values.value) }, { "If-None-Match": "*" });
      go(href(["context", values.namespace, values.key]));
    },
  });
}

/** Both actions are conditional, so that they fail if an agent has changed the key since the dialog was opened. */
function keyActions(path, { data: entry, text, etag }) {
  const edit = () =>
    confirm({
      title: "Edit the value",
      body: jsonField("Value as JSON", "value", parseExactly(text).value),
      action: "Save",
      run({ value }) {
        const expiry = entry.expires_at && { ttl_ms: Math.max(1, Date.parse(entry.expires_at) - Date.now()) };
        return write("PUT", path, { value: parseField("The value", value), ...expiry }, { "If-Match": etag });
      },
    });
  const remove = () =>
    confirm({
      title: "Delete this key",
      body: h("p", {}, "Its earlier values stay in the history."),
      action: "Delete",
      kind: "danger",
      run: () => write("DELETE", path, undefined, { "If-Match": etag }),
    });
  return [button("Delete", remove, "danger"), button("Edit", edit, "primary")];
}

const isOmitted = (change, field) => change.omitted?.includes(field);
const side = (change, field, title) => (isOmitted(change, field) ? muted(`${title}: a large value or a file, which the history omits.`) : json(change[field], title));

function keyView(namespace, key, cursor) {
  const entry = use(keyPath(namespace, key));
  const history = useList(api`/api/context/${namespace}/history`.with({ key }), { limit: 20, cursor, everyMs: 3_000 });
  const change = (one) =>
    h("details.attempt", { key: one.id },
      h("summary", {}, clock(one.created_at), " ", badge(one.action), " ", muted(line(one.agent_id || "an operator", 60)), " ", ["set", "update"].includes(one.action) && !isOmitted(one, "new_value") && code(line(one.new_value, 80))),
      h("div.columns", {}, side(one, "old_value", "Before"), side(one, "new_value", "After")));
  const value = (data) => [facts({ "Set by": author(data), Changed: when(data.updated_at), Expires: when(data.expires_at) }), json(data.value, "Value")];
  return [
    heading(line(key, 120), {
      section: [link(["context"], "Context"), link(["context", namespace], line(namespace, 60))],
      actions: entry.data && useGrant(`write context ${namespace}`) && keyActions(keyPath(namespace, key), entry),
    }),
    h("div.card.stack", {}, entry.error?.status === 404 ? empty("This key is not set.") : show(entry, value)),
    card("History", [show(history, (all) => h("div.stack", {}, all.map(change)), empty("No change of this key is still kept.")), pager(history)]),
  ];
}

function namespaceView(namespace, { q, cursor }) {
  const entries = useList(api`/api/context/${namespace}`.with({ q }), { cursor, everyMs: 3_000 });
  const entryTable = (all) =>
    table(all, ({ key }) => key, {
      Key: ({ key }) => link(["context", namespace, key], line(key, 60)),
      "Value.fill": ({ value }) => code(line(value)),
      "Set by.wide": author,
      "Changed.number.wide": ({ updated_at }) => when(updated_at),
    });
  return [
    heading(line(namespace, 120), { section: [link(["context"], "Context")], actions: useGrant(`write context ${namespace}`) && button("Add a key", () => addKey(namespace), "primary") }),
    filters({ q: ["Search", "words in keys and values"] }),
    h("div.card", {}, show(entries, entryTable, q ? empty("No key matches.", "Change or clear the search.") : empty("This namespace has no keys.", "Add one above.")), pager(entries, "cursor", PAGES)),
  ];
}

export function contextView({ segments: [namespace, key], query }) {
  if (key) return keyView(namespace, key, query.cursor);
  if (namespace) return namespaceView(namespace, query);
  const namespaces = useList(api`/api/context`, { limit: 100, cursor: query.cursor, everyMs: 3_000 });
  const namespaceTable = (all) =>
    table(all, (one) => one.namespace, { "Namespace.fill": (one) => link(["context", one.namespace], line(one.namespace)), "Keys.number": ({ keys }) => count(keys) });
  const none = empty("There is no shared context.", ["An agent sets a key with ", code("PUT /api/context/NAMESPACE/KEY"), ", which also creates the namespace."]);
  return [
    heading("Context", { actions: useGrant("write context shared") && button("Add a key", () => addKey(), "primary") }),
    h("div.card", {}, show(namespaces, namespaceTable, none), pager(namespaces, "cursor", PAGES)),
  ];
}
