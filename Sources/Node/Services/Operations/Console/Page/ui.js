// The building blocks that all views share.

import { parseExactly } from "./api.js";
import { files, save } from "./blobs.js";
import { h } from "./dom.js";
import { count, excerpt, isOnlyReference, line, relative, shortId } from "./format.js";
import { currentRoute, go, href, hrefWith } from "./routes.js";
import { invalidate } from "./store.js";

/** The characters of one value that are shown in the page. */
const MAX_SHOWN = 20_000;
/** The limits of `outline`: the entries of one value, their depth, and the characters of one text. */
const [MAX_ENTRIES, MAX_DEPTH, MAX_TEXT] = [100, 3, 1_000];

export const link = (segments, text, query) => h("a", { href: href(segments, query) }, text);
export const agentLink = (id) => (id ? link(["agents", id], line(id, 60)) : null);
export const executionLink = (id, text = shortId(id), query = {}) => link(["executions", id], text, query);
export const conversationLink = ({ conversation_id: id }) => id && link(["conversations", id], line(id, 60));
export const icon = (path) => h("svg", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: path }));
export const code = (text) => h("code", {}, text);
export const muted = (...content) => h("span.muted", {}, content);
export const when = (time) => time && h("time", { datetime: time, title: new Date(time).toLocaleString() }, relative(time));
export const button = (text, onclick, kind, key = text) => h("button", { type: "button", onclick, class: kind, key }, text);
/** Joins the parts that are set. */
export const separated = (parts, separator = " · ") => parts.filter(Boolean).flatMap((part, at) => (at ? [separator, part] : [part]));

const TONES = new Map(
  Object.entries({
    good: ["completed", "online", "present", "alive", "approved", "answered"],
    bad: ["failed", "dead", "expired", "used up", "stopped", "rejected", "denied", "silent", "unknown", "undo failed"],
    warn: ["waiting", "paused", "suspect", "open", "nearly used up", "partly unavailable", "retrying", "abandoned", "unfinished"],
    info: ["running", "claimed", "undoing", "delegated", "resumed"],
  }).flatMap(([tone, statuses]) => statuses.map((status) => [status, tone])),
);
export const tone = (status) => TONES.get(status) ?? "idle";
export const badge = (status, colour = tone(status)) => h("span.badge", { class: colour }, status);

/** The title of a view, with the section above it if it shows one object. */
export function heading(title, { section, status, actions } = {}) {
  return h("header.heading", {},
    h("div", {}, section && h("p.trail", {}, separated(section, " / ")), h("div.title", {}, h("h1", { tabindex: -1 }, title), status)),
    h("div.actions", {}, actions));
}

export function card(title, content, actions) {
  return h("section.card", { "aria-label": title, key: title }, h("header", {}, h("h2", {}, title), h("div.actions", {}, actions)), content);
}

/** An empty state. It says how to fill the view, with a command if there is one. */
export const empty = (title, hint, command) =>
  h("div.empty", {}, h("strong", {}, title), hint && h("p", {}, hint), command && h("pre", {}, command));

export const problem = (error) => h("p.problem", { role: "alert" }, line(error.message, 2_000));

/** A warning if a resource shows old data because its last refresh failed. */
export const staleNote = ({ isStale }) => isStale && h("p.note.stale", {}, "No node responds to this browser. This is the last known state.");

/** An error if a parameter of the address is set to an invalid value. The view then shows its default. */
export const invalid = (name, value, isValid) => (value && !isValid ? problem({ message: `There is no ${name} "${line(value, 60)}" here, so the default is shown.` }) : null);

/** Renders one part of the page. If unexpected data makes that throw, the rest of the page still works. */
export function guarded(render) {
  try {
    return render();
  } catch (error) {
    reportError(error);
    return problem({ message: `This part cannot be shown: ${error.message}` });
  }
}

/** Renders a resource, or its loading, error or empty state. */
export function show({ data, error }, render, ifEmpty) {
  if (error) return problem(error);
  if (data === undefined) return h("p.loading", { "aria-busy": "true" }, "Loading…");
  return ifEmpty && data.length === 0 ? ifEmpty : guarded(() => render(data));
}

/**
 * A table. `columns` maps each header to a function that renders its cell. A header can end in classes: ".number" aligns
 * it right, ".wide" hides it on phones, and ".fill" gives it the spare width and clips it.
 */
export function table(rows, key, columns) {
  const all = Object.entries(columns).map(([header, cell]) => ({ cell, title: header.split(".")[0], classes: header.replace(/^[^.]*/, "") }));
  return h("div.scroll", {}, h("table", {},
    h("thead", {}, h("tr", {}, all.map(({ title, classes }) => h(`th${classes}`, { scope: "col" }, title)))),
    h("tbody", {}, rows.map((row) => h("tr", { key: key(row) }, all.map(({ cell, classes }) => h(`td${classes}`, {}, guarded(() => cell(row)))))))));
}

/** Links to the first and the next page of a list. */
export function pager({ next }, parameter = "cursor", [first, more] = ["Newest", "Older"]) {
  const isLater = currentRoute().query[parameter];
  if (!next && !isLater) return null;
  return h("div.pager", {},
    isLater && h("a.button", { href: hrefWith({ [parameter]: null }) }, first),
    next && h("a.button", { href: hrefWith({ [parameter]: next }) }, more));
}

/** Labelled values. Those that are not set are left out. */
export const facts = (values) =>
  h("dl.facts", {}, Object.entries(values).filter(([, value]) => value || value === 0).map(([name, value]) =>
    h("div", { key: name }, h("dt", {}, name), h("dd", {}, value))));

/** Pairs of a name and its content, one in each row. */
export const fields = (pairs) => h("dl.fields", {}, pairs.map(([name, content]) => h("div", { key: name }, h("dt", {}, name), h("dd", {}, content))));

/**
 * Any JSON value without its syntax: an object as `fields`, and an array as a list. `text` renders each string. Entries beyond
 * `MAX_ENTRIES` are only counted, and values below `MAX_DEPTH` become one line, so a huge value cannot flood the page.
 */
export function outline(value, text = (string) => line(string, MAX_TEXT)) {
  let remaining = MAX_ENTRIES;
  const isNested = (item) => typeof item === "object" && item !== null && !JSON.isRawJSON?.(item) && !isOnlyReference(item);
  const render = (item, depth) => {
    if (typeof item === "string") return item.trim() ? text(item) : muted("empty");
    if (!isNested(item)) return item === null ? muted("none") : line(item);
    const keys = Object.keys(item);
    if (keys.length === 0) return muted("none");
    if (depth === MAX_DEPTH || remaining === 0) return code(line(item, 80));
    const shown = keys.slice(0, remaining);
    remaining -= shown.length;
    return [
      Array.isArray(item)
        ? h(shown.some((key) => isNested(item[key])) ? "ul.records" : "ul.chips", {}, shown.map((key) => h("li", {}, render(item[key], depth + 1))))
        : fields(shown.map((key) => [line(key, 60), render(item[key], depth + 1)])),
      keys.length > shown.length && h("p.muted", {}, `and ${count(keys.length - shown.length)} more`),
    ];
  };
  return [render(value, 0), files(value, json)];
}

export const tile = (name, value, address, note) =>
  h("a.tile", { href: address }, h("span", {}, name), h("strong", {}, value ?? "–"), h("small", {}, note));

/** A JSON value or a text, up to `length` characters, and its files. */
export function json(value, label, length = MAX_SHOWN) {
  const text = excerpt(value, length, "  ");
  return h("div.value", { key: label },
    h("h3", {}, label),
    !isOnlyReference(value) && h("pre", { tabindex: 0, role: "group", "aria-label": label }, text.length > length ? `${text}…` : text),
    text.length > length && button("Download the whole value", () => download(value)),
    files(value, json));
}

/** The end of a traceback, scrolled to its last lines, which name the error and the code that has raised it. */
export const traceback = (text, label) =>
  h("div.value", { key: label },
    h("h3", {}, label),
    h("pre.tail", { tabindex: 0, role: "group", "aria-label": label }, h("span", {}, text.length > MAX_SHOWN && "…", text.slice(-MAX_SHOWN))),
    text.length > MAX_SHOWN && button("Download the whole traceback", () => download(text)));

/** Saves a whole JSON value or text as a file. */
export const download = (value) => save(typeof value === "string" ? value : JSON.stringify(value), "value.txt");

/** Links that set one query parameter. */
export function tabs(label, parameter, choices, current = currentRoute().query[parameter] ?? "") {
  return h("nav.tabs", { "aria-label": label }, choices.map(([value, text]) =>
    h("a", { href: hrefWith({ [parameter]: value, cursor: null }), "aria-current": value === current && "true" }, text)));
}

export const field = (label, control) => h("label.field", { key: label }, h("span", {}, label), control);
export const select = (name, choices, value) =>
  h("select", { name, value }, choices.map((choice) => h("option", { value: [choice].flat()[0] }, [choice].flat().at(-1))));

/** A form whose fields are the parameters of the address. `inputs` maps each name to its label and its placeholder. */
export function filters(inputs) {
  const { query } = currentRoute();
  const apply = (event) => {
    event.preventDefault();
    go(hrefWith({ ...Object.fromEntries(new FormData(event.currentTarget)), cursor: null, before: null }));
  };
  return h("form.filters", { role: "search", onsubmit: apply, onchange: apply },
    Object.entries(inputs).map(([name, [label, hint]]) =>
      field(label, Array.isArray(hint)
        ? select(name, hint, query[name] ?? "")
        : h("input", { name, type: "search", value: query[name] ?? "", placeholder: hint, autocomplete: "off", autocapitalize: "off" }))),
    h("button", { hidden: true }, "Filter"));
}

// Dialogs and notices

let [dialog, notice] = [null, null];

/** Shows a short confirmation for a few seconds. */
export function notify(text, isError = false) {
  const shown = (notice = { text: line(text, 400), isError });
  invalidate();
  setTimeout(() => {
    if (notice === shown) notice = null;
    invalidate();
  }, isError ? 12_000 : 5_000);
}

/**
 * Opens a dialog. `run` receives the values of the fields in `body`, and the dialog closes when it succeeds. If it throws,
 * the dialog shows the error and keeps the input. A `body` that loads data, such as files, must be a function.
 */
export function confirm({ title, body, action, kind = "primary", run }) {
  dialog = { title, body, action, kind, run, key: Math.random() };
  invalidate();
}

/** Parses the JSON in a field, and names the field if that fails. */
export function parseField(label, text) {
  try {
    return parseExactly(text);
  } catch (error) {
    throw new Error(`${label} is not JSON: ${error.message}. Put a text in double quotes.`);
  }
}

/** A field to edit a JSON value. A large value is not indented, because that can multiply its size. */
export function jsonField(label, name, value) {
  const indent = excerpt(value, MAX_SHOWN, "  ").length > MAX_SHOWN ? 0 : 2;
  return field(label, h("textarea.code", { name, rows: 10, spellcheck: "false", value: JSON.stringify(value, null, indent) ?? "" }));
}

function renderDialog(open) {
  const submit = async (event) => {
    event.preventDefault();
    if (open.isRunning) return;
    const form = event.currentTarget;
    open.isRunning = true;
    try {
      await open.run(Object.fromEntries(new FormData(form)));
      form.closest("dialog").close();
    } catch (error) {
      open.error = error;
    }
    open.isRunning = false;
    invalidate();
  };
  const onclose = () => {
    if (dialog === open) dialog = null;
    invalidate();
  };
  return h("dialog", { key: open.key, "aria-label": open.title, onclose },
    h("form", { onsubmit: submit },
      h("h2", {}, open.title), typeof open.body === "function" ? guarded(open.body) : open.body, open.error && problem(open.error),
      h("div.actions", {}, button("Close", ({ target }) => target.closest("dialog").close()), h("button", { class: open.kind }, open.action))));
}

export const overlays = () => [
  dialog && renderDialog(dialog),
  h("div.notices", { "aria-live": "polite" }, notice && h("p", { class: notice.isError && "bad" }, notice.text)),
];

/** Shows a dialog that the last render has added to the document. */
export function openDialog() {
  if (dialog && !dialog.wasOpened) document.querySelector("dialog").showModal();
  if (dialog) dialog.wasOpened = true;
}
