// The frame of the console: navigation, the health line and signing in. See docs/internals/console.md.

import { agentsView } from "./agents.js";
import { token } from "./api.js";
import { approvalsView, useApprovals } from "./approvals.js";
import { chatsView } from "./chats.js";
import { clusterView } from "./cluster.js";
import { contextView } from "./context.js";
import { conversationView } from "./conversation.js";
import { costsView } from "./costs.js";
import { h, patch } from "./dom.js";
import { eventsView, traceView } from "./events.js";
import { executionsView } from "./executions.js";
import { line } from "./format.js";
import { groupsView } from "./groups.js";
import { useHealth, useTopology } from "./health.js";
import { overviewView } from "./overview.js";
import { currentRoute, href } from "./routes.js";
import { signalsView } from "./signals.js";
import { invalidate, signIn, start, useViewer } from "./store.js";
import { tasksView } from "./tasks.js";
import { button, code, confirm, empty, field, guarded, heading, icon, link, openDialog, overlays, problem } from "./ui.js";
import { usageView } from "./usage.js";

/** Each section has a view, a title in the menu unless it is `under` another, and an icon as an SVG path. */
const SECTIONS = [
  { name: "", title: "Overview", view: overviewView, icon: "M3 3h7v9H3zM14 3h7v5h-7zM14 12h7v9h-7zM3 16h7v5H3z" },
  { name: "signals", title: "Signals", view: signalsView, icon: "M2 12h4l3-8 6 16 3-8h4" },
  { name: "agents", title: "Agents", view: agentsView, icon: "M4 8h16v12H4zM12 8V3M9 13v2M15 13v2" },
  { name: "chats", title: "Chats", view: chatsView, icon: "M4 4h16v12H9l-5 4z" },
  { name: "events", title: "Events", view: eventsView, icon: "M13 2 4 14h7l-1 8 10-13h-7z" },
  { name: "traces", under: "events", view: traceView },
  { name: "executions", title: "Executions", view: executionsView, icon: "M3 3h7v7H3zM14 14h7v7h-7zM6.5 10v7.5H14" },
  { name: "conversations", under: "executions", view: conversationView },
  { name: "approvals", title: "Approvals", view: approvalsView, icon: "M4 4h16v16H4zM8 12l3 3 5-6" },
  { name: "tasks", title: "Tasks", view: tasksView, icon: "M3 6h2M9 6h12M3 12h2M9 12h12M3 18h2M9 18h12" },
  { name: "groups", title: "Queue groups", view: groupsView, icon: "M12 3 3 8l9 5 9-5zM3 12l9 5 9-5M3 16l9 5 9-5" },
  { name: "context", title: "Context", view: contextView, icon: "M9 4H6v6l-3 2 3 2v6h3M15 4h3v6l3 2-3 2v6h-3" },
  { name: "costs", title: "Costs", view: costsView, icon: "M12 2v20M17 6H9.5a3 3 0 0 0 0 6h5a3 3 0 0 1 0 6H6" },
  { name: "usage", title: "Usage", view: usageView, icon: "M4 20V10M10 20V4M16 20v-7M2 20h20" },
  { name: "cluster", title: "Cluster", view: clusterView, icon: "M12 5 4 19h16zM12 5v0M4 19v0M20 19v0" },
];

let isMenuOpen = false;
/** The address without its query, and whether the next render must move the focus to the new view's title. */
let [place, needsFocus] = [placeOf(currentRoute()), false];

function placeOf({ section, segments }) {
  return href([section, ...segments]);
}

const tokenField = () => field("Token", h("input", { name: "token", type: "password", required: true, autocomplete: "off", pattern: "\\s*[!-~]+\\s*" }));

function signInView(error) {
  const onsubmit = (event) => {
    event.preventDefault();
    signIn(event.target.token.value.trim());
  };
  return h("main.sign-in", {}, h("form.card", { onsubmit },
    h("h1", {}, "Sign in to Hypha"),
    h("p", {}, "This cluster needs a token. An operator can create one with ", code("hypha token create NAME --role reader --data DIR"), " on a node's machine."),
    token && problem(error), tokenField(), h("button.primary", {}, "Sign in")));
}

function menu(active) {
  const { data, next } = useApprovals();
  const pending = data?.length ? `${data.length}${next ? "+" : ""}` : null;
  return h("nav.menu", { id: "menu", "aria-label": "Sections", class: isMenuOpen && "is-open", onclick: () => toggleMenu(false) },
    SECTIONS.filter(({ title }) => title).map(({ name, title, icon: path }) =>
      h("a", { href: href([name]), "aria-current": name === active && "page" }, icon(path), title, name === "approvals" && pending && h("b", {}, pending))));
}

function toggleMenu(isOpen) {
  isMenuOpen = isOpen;
  invalidate();
}

function account(viewer) {
  const enterToken = () => confirm({ title: "Sign in", body: tokenField(), action: "Sign in", run: (values) => signIn(values.token.trim()) });
  return token ? [h("span.muted", {}, line(viewer?.subject ?? "", 40)), button("Sign out", () => signIn(""), "plain")] : button("Sign in", enterToken, "plain");
}

function frame(viewer) {
  const route = currentRoute();
  const section = SECTIONS.find(({ name }) => name === route.section);
  const [health, topology] = [useHealth(), useTopology().data];
  return [
    button("Skip to the content", () => document.querySelector("h1").focus(), "skip"),
    h("header.side", {},
      h("a.brand", { href: "#/" }, icon(SECTIONS.at(-1).icon), "Hypha"),
      h("button.toggle", { type: "button", "aria-expanded": String(isMenuOpen), "aria-controls": "menu", onclick: () => toggleMenu(!isMenuOpen) }, "Menu"),
      menu(section?.under ?? section?.name)),
    h("main", {},
      h("div.top", {},
        h("p.health", { role: "status", class: health.tone }, health.text),
        topology && h("span.muted.wide", {}, `Connected to ${topology.name} of cluster ${topology.cluster}`), account(viewer)),
      h("div.view", { key: place }, section
        ? guarded(() => section.view(route))
        : [heading("Not found"), empty("The console has no such page.", link([""], "Go to the overview"))])),
  ];
}

/** A token can be passed as `/#hyt_…`. It is removed from the address at once. */
function takeTokenFromAddress() {
  if (!/^#(hyt_|hyo_|eyJ)[!-~]+$/.test(location.hash)) return;
  signIn(location.hash.slice(1));
  history.replaceState(null, "", location.pathname);
}

takeTokenFromAddress();
addEventListener("hashchange", () => {
  takeTokenFromAddress();
  const next = placeOf(currentRoute());
  if (next !== place) scrollTo(0, 0);
  [place, needsFocus] = [next, needsFocus || next !== place];
  invalidate();
});

/** Returns a function that keeps the focus near its place if the focused element has been removed since. */
function noteFocus() {
  const chain = [];
  for (let element = document.activeElement; element && element !== document.body; element = element.parentElement) chain.push(element);
  return () => {
    const nearest = document.activeElement === document.body && !chain[0]?.isConnected && chain.find((element) => element.isConnected);
    if (nearest) Object.assign(nearest, { tabIndex: -1 }).focus({ preventScroll: true });
  };
}

start(() => {
  const [{ data, error }, restoreFocus] = [useViewer(), noteFocus()];
  patch(document.body, [error?.status === 401 ? signInView(error) : (data || error) && frame(data), overlays()]);
  restoreFocus();
  openDialog();
  const title = document.querySelector("h1");
  document.title = title ? `${line(title.textContent, 60)} · Hypha` : "Hypha";
  if (needsFocus) title?.focus({ preventScroll: true });
  needsFocus = false;
});
