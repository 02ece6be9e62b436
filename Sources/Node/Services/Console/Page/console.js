"use strict";
// The console asks one node, and goes on at another when that one is gone. Each second it sends two small requests: how
// the nodes see each other, and one of the lists. Everything else comes over one WebSocket.

const $ = (id) => document.getElementById(id);
const make = (tag, text = "", more = {}) => Object.assign(document.createElement(tag), { textContent: text }, more);
/** Changes the text that an element has: a new one each time would leave much behind in a page that is open for hours. */
const write = (element, text) => {
  const old = element.firstChild;
  if (old?.nodeType !== Node.TEXT_NODE || old.nextSibling) element.textContent = text;
  else if (old.data !== text) old.data = text;
};
const clock = (at) => new Date(at).toTimeString().slice(0, 8);
const short = (value, length = 120) => {
  const text = typeof value === "string" ? value : JSON.stringify(value ?? "");
  return text.length > length ? text.slice(0, length) + "…" : text;
};

// ---- Nodes

/** A token that the person has typed, or that came behind the address as #hyt_…. This tab alone keeps it. */
let token = location.hash.slice(1) || sessionStorage.getItem("hypha-token") || "";
if (location.hash) history.replaceState(null, "", location.pathname);
sessionStorage.setItem("hypha-token", token);

let home = new URL(".", location.href).href.replace(/\/$/, "");
let nodes = [];
let unshown = 0;
let paused = false;
let healed = "";

async function ask(path, { at = home, method = "GET", agent, body, timeout = 3000 } = {}) {
  const headers = {
    ...(body && { "Content-Type": "application/json", ...(agent && { "Hypha-Agent": agent }) }),
    ...(token && { Authorization: `Bearer ${token}` }),
  };
  const signal = AbortSignal.timeout(timeout);
  const reply = await fetch(at + path, { method, headers, body: body && JSON.stringify(body), signal });
  const answer = await reply.json().catch(() => null);
  if (reply.status === 401 && !$("login").open) {
    $("refused").textContent = token ? answer?.message : "This cluster wants to know who you are.";
    $("login").showModal();
  }
  if (!reply.ok) throw new Error(answer?.message ?? `HTTP ${reply.status}`);
  return answer;
}

/** The answer; null if there is none. */
const get = (path, options) => ask(path, options).catch(() => null);

/** The node did not answer: asks the next one from now on. */
function leave(node) {
  if (node !== home) return;
  const others = nodes.filter((node) => node.url && node.url !== home);
  // Those that were silent last time come last.
  const next = others.find((node) => node.sees && node.state === "alive") ?? others[0];
  if (!next) return;
  home = next.url;
  nodes.push(...nodes.splice(nodes.indexOf(next), 1));
}

async function look() {
  const asked = home;
  const answer = await get("/api/cluster/views", { timeout: 1500 });
  if (!answer) {
    leave(asked);
    return say("No node answers.", true, !nodes.length);
  }
  const seen = answer.nodes.filter((node) => node.state !== "left");
  // A node that its peers cannot reach may well answer this page, and tell of its side.
  for (const node of seen) {
    if (node.sees || !node.url || answer.members > answer.nodes.length) continue;
    const theirs = await get("/api/cluster/views", { at: node.url, timeout: 900 });
    for (const other of theirs?.nodes ?? []) {
      const mine = seen.find(({ replica }) => replica === other.replica);
      if (mine && !mine.sees) Object.assign(mine, { sees: other.sees, read: other.read });
    }
  }
  nodes = seen.sort((a, b) => (a.name < b.name ? -1 : 1));
  unshown = answer.members - answer.nodes.length;
  $("cluster").textContent = answer.cluster;
  $("home").textContent = `seen from ${answer.name}`;
  drawNodes();
}

const opinion = (a, b) => (a.sees ? a.sees[b.replica] ?? "unknown" : "silent");
const marks = { alive: "●", suspect: "◐", dead: "✕", left: "✕", unknown: "?", silent: "?" };
const agree = (a, b) => opinion(a, b) === "alive" && opinion(b, a) === "alive";

/** The nodes that answer, by who sees whom. */
function sides() {
  const found = [];
  for (const node of nodes.filter(({ sees }) => sees)) {
    const near = found.filter((side) => side.some((other) => agree(node, other)));
    for (const side of near) found.splice(found.indexOf(side), 1);
    found.push([node, ...near.flat()]);
  }
  return found.map((side) => side.map(({ name }) => name).sort());
}

function drawNodes() {
  const parted = sides();
  const silent = nodes.filter(({ sees }) => !sees).map(({ name }) => name);
  const doubts = nodes.some((a) => nodes.some((b) => a.sees && b.sees && !agree(a, b)));
  const trouble = [];
  if (parted.length > 1) {
    const names = parted.map((side) => side.join(" ")).sort().join(" | ");
    trouble.push(`Parted: ${names}. ${parted.length === 2 ? "Both sides go" : "Each side goes"} on.`);
  } else if (doubts) trouble.push("Some nodes do not see each other.");
  if (silent.length) trouble.push(`${silent.join(", ")} ${silent.length > 1 ? "do" : "does"} not answer.`);
  say(trouble.join(" ") || `${nodes.length === 1 ? "1 node" : `${nodes.length} nodes agree`}${unshown ? `, ${unshown} more are not shown` : ""}. ${healed}`, trouble.length > 0);

  const most = Math.max(0, ...nodes.map(({ read }) => read ?? 0));
  const place = (index) => {
    const angle = (index / nodes.length) * 2 * Math.PI - Math.PI / 2;
    return [72 * Math.cos(angle), 60 * Math.sin(angle)];
  };
  const parts = [];
  const draw = (tag, attributes, text = "") => {
    const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
    for (const name in attributes) element.setAttribute(name, attributes[name]);
    element.textContent = text;
    parts.push(element);
  };
  nodes.forEach((a, i) => nodes.slice(i + 1).forEach((b, j) => {
    const [[x1, y1], [x2, y2]] = [place(i), place(i + 1 + j)];
    const fine = agree(a, b);
    draw("line", { x1, y1, x2, y2, stroke: `var(--${fine ? "good" : "bad"})`, "stroke-dasharray": fine ? "" : "3 5" });
  }));
  nodes.forEach((node, index) => {
    const [cx, cy] = place(index);
    const colour = `var(--${node.sees ? "good" : "bad"})`;
    draw("circle", { cx, cy, r: 9, fill: node.sees ? colour : "var(--back)", stroke: colour, "stroke-width": 2 });
    const behind = node.sees && most - node.read;
    draw("text", { x: cx, y: cy + (cy < 0 ? -15 : 23) }, node.name + (node.sees ? (behind ? ` −${behind}` : "") : " silent"));
  });
  $("ring").replaceChildren(...parts);
  fill($("sees"), ["sees →", ...nodes.map(({ name }) => name)], nodes, (a) => ({
    key: a.replica,
    open: ["node", a.replica],
    cells: [a.name, ...nodes.map((b) => {
      const state = a === b && a.sees ? "alive" : opinion(a, b);
      return { text: `${marks[state]} ${state}`, className: state };
    })],
  }));
}

function say(text, isBad = false, isNews = true) {
  if (isNews && $("state").textContent !== text) $("state").textContent = text;
  $("state").className = isBad ? "bad" : "";
}

// ---- Tables

/** Shows the things as rows. Rows stay where they are in the document, so that the focus stays, too. */
function fill(table, head, things, row) {
  const [top, body] = [table.tHead, table.tBodies[0]];
  if (top.dataset.names !== head.join()) {
    top.dataset.names = head.join();
    const line = make("tr");
    line.append(...head.map((name) => make("th", name, { scope: "col" })));
    top.replaceChildren(line);
  }
  const known = new Map([...body.rows].map((line) => [line.dataset.key, line]));
  things.map(row).forEach(({ key, cells, open }, index) => {
    const line = known.get(key) ?? make("tr", "", { tabIndex: -1 });
    known.delete(key);
    line.dataset.key = key;
    line.open = open;
    cells.forEach((cell, at) => {
      const { text, className = "", element, background = "" } = typeof cell === "object" && cell ? cell : { text: String(cell ?? "") };
      const box = line.cells[at] ?? line.appendChild(make("td"));
      if (element) {
        if (box.firstChild !== element) box.replaceChildren(element);
      } else write(box, text);
      if (box.className !== className) box.className = className;
      box.style.background = background;
    });
    while (line.cells.length > cells.length) line.lastChild.remove();
    if (body.rows[index] !== line) body.insertBefore(line, body.rows[index] ?? null);
  });
  for (const line of known.values()) line.remove();
}

const since = (time) => {
  const minutes = Math.floor((Date.now() - new Date(time)) / 60_000);
  return minutes < 1 ? "" : minutes < 120 ? ` ${minutes} min` : ` ${Math.floor(minutes / 60)} h`;
};

/** When each task was claimed, as far as this page has heard. */
const claims = new Map();

/** The last hour of a task, wide for the last seconds and narrow before: light while it is open, strong while an agent does it. */
function course(task) {
  const place = (time) => `${(100 - Math.log10(1 + Math.max(0, Date.now() - new Date(time)) / 1000) / Math.log10(3601) * 100).toFixed(1)}%`;
  const [created, changed, claimed] = [task.created_at, task.updated_at, claims.get(task.id)].map((time) => time && place(time));
  const isOver = !["open", "claimed", "waiting"].includes(task.status);
  const begun = task.status === "claimed" ? changed : isOver ? claimed ?? changed : "100%";
  const end = isOver ? changed : "100%";
  return `linear-gradient(90deg, #0000 ${created}, var(--line) 0 ${begun}, var(--trail) 0 ${end}, #0000 0)`;
}

/** The lists: where each comes from, and how it looks. A feature shows itself here with one more entry. */
const lists = {
  agents: {
    path: "/api/agents?limit=200", table: "#agents table", head: ["agent", "is", "does", "can"], topics: /^Agent/,
    row: (agent) => {
      const does = short(agent.current_activities[0] ?? agent.status, 40) + since(agent.updated_at);
      const isLong = agent.status === "busy" && Date.now() - new Date(agent.updated_at) > 600_000;
      return {
        key: agent.agent_id,
        open: ["agent", agent.agent_id],
        cells: [
          agent.public_profile.name || agent.agent_id,
          agent.online_status === "online" ? { text: "● online", className: "alive" } : "○ offline",
          isLong ? { text: `${does}: stuck?`, className: "waits" } : does, short(agent.capabilities.map((one) => one.name ?? one).join(", "), 60),
        ],
      };
    },
  },
  tasks: {
    path: "/api/tasks?limit=100", table: "#tasks table", head: ["task", "is", "from", "with", "since", "an hour ago → now"],
    topics: /^hypha\.tasks$/,
    row: (task) => ({
      key: task.id,
      open: ["task", task.id],
      cells: [
        short(task.description, 60),
        { text: task.status, className: { completed: "done", failed: "dead", open: "waits" }[task.status] ?? "" },
        task.created_by, task.assigned_to.join(", "), clock(task.updated_at), { text: "", background: course(task) },
      ],
    }),
  },
  groups: {
    path: "/api/groups?limit=200", table: "#groups", head: ["queue group", "waiting", "in work", "consumers", "given up"],
    row: (group) => ({
      key: group.group,
      open: ["group", group.group],
      cells: [
        group.group, `${group.open - group.in_flight}${group.has_more ? "+" : ""}`, group.in_flight,
        group.consumers ? `${group.consumers}` : { text: "none", className: group.open ? "dead" : "" }, group.dead_lettered,
      ],
    }),
  },
  chats: {
    path: "/api/chats?limit=50", table: "#chats", head: ["chat", "has the turn", "last", "members"], topics: /^ChatEvents$/,
    row: (chat) => ({
      key: chat.id,
      open: ["chat", chat.id],
      cells: [
        chat.topic || chat.id.slice(0, 8), speakers.get(chat.id) ?? "", clock(chat.last_activity_at),
        short(chat.participants.join(", "), 50),
      ],
    }),
  },
  // Who has the turn: of one of the newest chats each time.
  turns: {
    path() {
      const newest = lists.chats.things?.slice(0, 5) ?? [];
      this.chat = newest[(newest.findIndex(({ id }) => id === this.chat) + 1) % newest.length]?.id;
      return this.chat && `/api/chats/${this.chat}/speaker`;
    },
    take(turn) {
      const next = turn.waiting?.length ? `, then ${turn.waiting.map((one) => one.agent_id ?? one).join(", ")}` : "";
      speakers.set(this.chat, turn.current_speaker ? short(turn.current_speaker + next, 40) : "nobody");
      display(lists.chats);
    },
  },
};
const speakers = new Map();

/** Asks for the list that has waited longest; one second counts as five if something has happened to it. */
async function refresh() {
  const waits = (list) => (Date.now() - (list.asked ?? 0)) * (list.hasNews ? 5 : 1);
  const list = Object.values(lists).reduce((first, other) => (waits(other) > waits(first) ? other : first));
  Object.assign(list, { asked: Date.now(), hasNews: false });
  const path = typeof list.path === "string" ? list.path : list.path();
  const answer = path && (await get(path));
  if (!answer) return;
  if (list.take) return list.take(answer);
  list.things = answer;
  display(list);
}

function display(list) {
  fill(document.querySelector(list.table), list.head, list.things, list.row);
}

// ---- Signals

const span = 300_000;
const signals = new Map();
/** What has changed since the signals were drawn. */
const changed = new Set();
const strength = (signal, at) => signal.strength * signal.lambda ** (Math.max(0, at - signal.seen) / 60_000);

function note(signal, at = Date.now()) {
  const key = `${signal.scope} ${signal.pattern}`;
  const old = signals.get(key);
  const kept = old ?? { trail: [], path: document.createElementNS("http://www.w3.org/2000/svg", "path") };
  const last = kept.trail.at(-1);
  // One point in five seconds is as much as one can see.
  if (last && Math.floor(last[0] / 5000) === Math.floor(at / 5000)) last[1] = signal.strength;
  else kept.trail.push([at, signal.strength]);
  if (last?.[0] > at) kept.trail.sort((a, b) => a[0] - b[0]);
  if (!(old?.seen > at)) Object.assign(kept, signal, { seen: at });
  signals.set(key, kept);
  return kept;
}

/** What was there before this page, from the node's own history. */
async function recall() {
  const older = ((await get("/api/events?limit=100")) ?? []).filter(({ id }) => !events.some((event) => event.id === id));
  events.unshift(...older.reverse());
  drawEvents();
  for (const signal of (await get("/api/signals")) ?? []) note(signal);
  const now = Date.now();
  for (let at = now - span + 10_000; at < now; at += 10_000) {
    for (const signal of (await get(`/api/signals?at=${at}`)) ?? []) note(signal, at);
  }
}

function drawSignals() {
  const now = Date.now();
  const shown = [];
  for (const [key, signal] of signals) {
    const value = strength(signal, now);
    signal.trail = signal.trail.filter(([at]) => at > now - span);
    if (value < 0.01 && !signal.trail.some(([, size]) => size > 0.01)) signals.delete(key);
    else shown.push({ key, signal, value });
    if (now - (signal.trail.at(-1)?.[0] ?? 0) >= 5000) signal.trail.push([now, value]);
  }
  shown.sort((a, b) => b.value - a.value || (a.key < b.key ? -1 : 1));
  fill($("trails"), ["scope", "pattern", "", "now"], shown.slice(0, 40), ({ key, signal, value }) => {
    if (!signal.drawing) {
      signal.drawing = document.createElementNS("http://www.w3.org/2000/svg", "svg");
      signal.drawing.setAttribute("viewBox", "0 0 300 24");
      signal.drawing.setAttribute("preserveAspectRatio", "none");
      signal.drawing.setAttribute("aria-hidden", "true");
      signal.drawing.append(signal.path);
    }
    const points = [...signal.trail, [now, value]].map(([at, size]) => [300 - (now - at) / 1000, Math.max(size, 0) * 11]);
    const edge = (sign) => ([x, half]) => `${x.toFixed(1)},${(12 + sign * half).toFixed(1)}`;
    signal.path.setAttribute("d", `M${points.map(edge(-1)).join("L")}L${points.reverse().map(edge(1)).join("L")}Z`);
    return {
      key,
      open: ["signal", signal.scope, signal.pattern],
      cells: [signal.scope, signal.pattern, { element: signal.drawing }, value.toFixed(2)],
    };
  });
  // Marked for a second, without an animation: that would draw the page sixty times a second.
  for (const line of $("trails").tBodies[0].rows) line.classList.toggle("pulse", changed.has(line.dataset.key));
  changed.clear();
}

// ---- Events

const events = [];
let [cursor, arrived, hidden] = ["", 0, 0];

/** Who did what, in one line. */
function story(event) {
  const who = event.agent_id ?? event.source;
  const content = event.payload ?? event.data;
  if (event.scope) {
    return [who, `${event.type} ${event.scope} ${content?.pattern ?? content?.action ?? ""} ${content?.value ?? ""}`];
  }
  if (!/^(hypha\.(tasks$|context\.)|AgentLifecycle$|AgentStatusUpdates$|ChatEvents$)/.test(event.topic)) {
    return [who, `${event.type} ${event.topic} ${short(content)}`];
  }
  // What the nodes tell about agents, chats, tasks and context: `TaskClaimed` becomes "task claimed".
  const { change, agent_id, new_status, description, task_id, chat_id, namespace, key } = content;
  const task = lists.tasks.things?.find(({ id }) => id === task_id)?.description;
  const about = [new_status, description ?? task ?? chat_id ?? namespace, key].filter(Boolean).join(" ");
  const words = (change ?? event.type).replace(/([a-z])([A-Z])/g, "$1 $2").replaceAll("_", " ").toLowerCase();
  return [agent_id && agent_id !== who ? `${who} → ${agent_id}` : who, `${words}: ${short(about)}`];
}

function show(event) {
  arrived += 1;
  if (/heartbeat/i.test(event.type)) return (hidden += 1);
  if (event.type === "cluster.healed") {
    const count = event.data?.conflict_count ?? 0;
    healed = `Healed at ${clock(event.timestamp)}: ${count} conflict${count === 1 ? "" : "s"}.`;
  }
  if (event.type === "TaskClaimed") {
    claims.set(event.data.task_id, event.timestamp);
    if (claims.size > 500) claims.delete(claims.keys().next().value);
  }
  for (const list of Object.values(lists)) list.hasNews ||= list.topics?.test(event.topic ?? "");
  events.push(event);
  if (events.length > 2000) events.splice(0, 500);
}

/** Shows the newest 60: each line and each drawing costs the browser memory, which it frees late. */
function drawEvents() {
  const words = $("filter").value.toLowerCase().split(/\s+/).filter(Boolean);
  const found = [];
  for (let i = events.length - 1; i >= 0 && found.length < 60; i -= 1) {
    const text = words.length ? JSON.stringify(events[i]).toLowerCase() : "";
    if (words.every((word) => text.includes(word))) found.push(events[i]);
  }
  // Lines that are there already stay, and those that go are written anew: a page that is open for hours makes no others.
  const log = $("log");
  const wanted = new Set(found.map(({ id }) => id));
  const free = [];
  const known = new Map();
  for (const line of log.children) {
    if (wanted.has(line.open[1])) known.set(line.open[1], line);
    else free.push(line);
  }
  let next = log.firstChild;
  for (const event of found) {
    let line = known.get(event.id);
    if (!line) {
      line = free.pop() ?? make("li", "", { tabIndex: -1 });
      if (line === next) next = line.nextSibling;
      if (!line.firstChild) line.append(make("time"), " ", make("b"), "");
      const [who, what] = story(event);
      line.open = ["event", event.id];
      write(line.firstChild, clock(event.timestamp));
      write(line.children[1], who);
      line.lastChild.data = ` ${what}`;
    }
    if (line === next) next = line.nextSibling;
    else log.insertBefore(line, next);
  }
  for (const line of free) line.remove();
}

function listen() {
  const node = home;
  const socket = new WebSocket(`${node.replace(/^http/, "ws")}/ws${token && `?apiKey=${encodeURIComponent(token)}`}`);
  const lost = setTimeout(() => socket.close(), 3000);
  socket.onopen = () => {
    clearTimeout(lost);
    socket.send(JSON.stringify({ type: "subscribe", cursor, filters: [{ scope: ">" }, { topic: ">" }] }));
    socket.send(JSON.stringify({ type: "subscribe", signals: true }));
  };
  socket.onmessage = ({ data }) => {
    const frame = JSON.parse(data);
    cursor = frame.cursor ?? cursor;
    if (frame.type === "event") show(frame.data);
    if (frame.type === "signal") {
      note(frame.data);
      changed.add(`${frame.data.scope} ${frame.data.pattern}`);
    }
  };
  socket.onclose = () => {
    clearTimeout(lost);
    leave(node);
    setTimeout(listen, 300);
  };
}

// ---- Details

/** An object as a list of its members, without those that say nothing. */
function facts(thing) {
  const list = make("dl");
  for (const [name, value] of Object.entries(thing ?? {})) {
    if (value === null || value === "" || (typeof value === "object" && !Object.keys(value).length)) continue;
    const text = typeof value === "object" ? JSON.stringify(value, null, 1) : String(value);
    list.append(make("dt", name.replaceAll("_", " ")), make("dd", text));
  }
  return list;
}

function tree(node) {
  const item = make("li", `${clock(node.started_at)} ${node.agent_id ?? ""} ${node.name} ${node.address ?? ""} ${short(node.input ?? "", 60)}`);
  if (node.children.length) {
    const list = make("ul");
    list.append(...node.children.map(tree));
    item.append(list);
  }
  return item;
}

const part = (title, ...content) => [make("h2", title), ...content];
const lines = (things) => {
  const list = make("ul");
  list.append(...(things ?? []).map((text) => make("li", text)));
  return list;
};

const details = {
  async node(replica) {
    const node = nodes.find((one) => one.replica === replica);
    const health = node?.url && (await get("/health", { at: node.url }));
    return [node?.name, facts({ url: node?.url, ...(health ?? { status: "it does not answer this page" }) })];
  },
  async signal(scope, pattern) {
    const recent = await get(`/api/events/scope/${encodeURIComponent(scope)}?limit=20`);
    return [`${pattern} in ${scope}`, facts(await get(`/api/signals/${encodeURIComponent(scope)}/${encodeURIComponent(pattern)}`)),
      ...part("Last events of the scope", lines(recent?.map((event) => `${clock(event.timestamp)} ${story(event).join(" ")}`)))];
  },
  async event(id) {
    const event = events.find((one) => one.id === id) ?? (await get(`/api/events/${id}`));
    const trace = event?.trace_id ?? event?.correlation_id;
    const whole = trace && (await get(`/api/traces/${encodeURIComponent(trace)}`));
    const list = make("ul");
    if (whole) list.append(tree(whole.root_node));
    return [event?.type, facts(event), ...(whole ? part(`Trace ${trace}`, list) : [])];
  },
  async agent(id) {
    const name = encodeURIComponent(id);
    const [agent, mail, work, tasks] = await Promise.all([`/api/agents/${name}`, `/api/bus/count?agent_id=${name}`,
      `/api/agents/${name}/reputation`, `/api/tasks?agent_id=${name}&limit=20`].map((path) => get(path)));
    return [agent?.public_profile.name || id, facts({ ...agent, messages_waiting: mail?.count, score: work?.score }),
      ...part("Tasks", lines(tasks?.map((task) => `${task.status}: ${task.description}`)))];
  },
  task: async (id) => ["Task", facts(await get(`/api/tasks/${id}`))],
  group: async (name) => [`Queue group ${name}`, facts(await get(`/api/groups/${encodeURIComponent(name)}`))],
  async chat(id) {
    const [chat, turn, said] = await Promise.all(["", "/speaker", "/messages?limit=50"].map((path) => get(`/api/chats/${id}${path}`)));
    return [chat?.topic || "Chat", facts(chat), ...part("Turns", facts(turn)),
      ...part("Messages", lines(said?.map((one) => `${clock(one.timestamp)} ${one.from}: ${short(one.content, 400)}`)))];
  },
};
let opener = null;

async function open(line) {
  opener = line;
  const [kind, ...id] = line.open;
  const [title, ...content] = await details[kind](...id);
  const close = make("button", "Close", { onclick: shut });
  $("details").replaceChildren(close, make("h2", title ?? id.join(" ")), ...content);
  $("details").hidden = false;
  $("details").focus();
}

function shut() {
  $("details").hidden = true;
  opener?.focus();
}

// ---- Sending

const kinds = {
  reward: ["Scope", "Pattern", (to, text, agent) => ["/api/events",
    { type: "reward", scope: to, trace_id: crypto.randomUUID?.() ?? `${Date.now()}`, agent_id: agent, payload: { pattern: text, value: 0.25 } }]],
  event: ["Topic", "Data", (to, text, agent) => ["/api/events", { topic: to, type: "message", source: agent, data: text }]],
  message: ["To agent", "Text", (to, text, agent) => ["/api/bus/messages", { sender: agent, receiver: to, content: text }]],
  task: ["Skill", "Description", (to, text) => ["/api/tasks", { description: text, skills_required: to ? [to] : [] }]],
};
const form = $("send").querySelector("form");
form.kind.append(...Object.keys(kinds).map((kind) => make("option", kind)));
form.kind.onchange = () => {
  [$("to-label").textContent, $("text-label").textContent] = kinds[form.kind.value];
  form.to.required = form.kind.value !== "task";
};
form.kind.onchange();
form.onsubmit = async (submission) => {
  if (submission.submitter?.value === "close") return;
  submission.preventDefault();
  const agent = form.agent.value;
  const [path, body] = kinds[form.kind.value][2](form.to.value, form.text.value, agent);
  try {
    await ask(path, { method: "POST", agent, body });
    $("sent").textContent = `Sent at ${clock(Date.now())}.`;
    form.text.value = "";
  } catch (problem) {
    $("sent").textContent = `Not sent: ${problem.message}`;
  }
};

$("login").onclose = () => {
  if (!$("token").value.trim()) return;
  sessionStorage.setItem("hypha-token", $("token").value.trim());
  location.reload();
};

// ---- Keys

const rows = (section) => [...section.querySelectorAll("tbody tr, #log li")];

function move(step) {
  const section = document.activeElement.closest("section") ?? $("nodes");
  const all = rows(section);
  const at = all.indexOf(document.activeElement);
  all[Math.max(0, Math.min(all.length - 1, at < 0 ? 0 : at + step))]?.focus();
}

function pause() {
  paused = !paused;
  $("pause").setAttribute("aria-pressed", paused);
  $("pause").textContent = paused ? "Go on" : "Pause";
  if (!paused) drawEvents();
}

const keys = {
  "/": () => $("filter").focus(),
  " ": pause,
  j: () => move(1),
  k: () => move(-1),
  n: () => $("send").showModal(),
  "?": () => $("keys").showModal(),
};
["nodes", "signals", "events", "agents", "tasks", "talk"].forEach((id, index) => {
  keys[index + 1] = () => rows($(id))[0]?.focus();
});
$("single").checked = localStorage.getItem("hypha-keys") !== "off";
$("single").onchange = () => localStorage.setItem("hypha-keys", $("single").checked ? "on" : "off");

addEventListener("keydown", (press) => {
  const target = press.target;
  if (press.key === "Escape" && !$("details").hidden) return shut();
  if (press.key === "Escape" && target === $("filter")) return target.blur();
  if (press.key === "Enter" && target.open) return void open(target);
  if (press.ctrlKey || press.metaKey || press.altKey || !$("single").checked) return;
  if (target.matches("input, select, button, dialog *")) return;
  if (keys[press.key]) {
    press.preventDefault();
    keys[press.key]();
  }
});
addEventListener("click", ({ target }) => {
  const line = target.closest("tr, li");
  if (line?.open) open(line);
});
$("new").onclick = keys.n;
$("pause").onclick = pause;
$("help").onclick = keys["?"];
$("filter").oninput = drawEvents;

// ---- What goes on by itself

/** Does something again and again, each time a while after it has ended, but not while nobody looks. */
function again(pauseMs, work) {
  const turn = async () => {
    if (!document.hidden && !paused) await work();
    setTimeout(turn, pauseMs);
  };
  turn();
}

listen();
recall();
again(1000, look);
again(1000, refresh);
again(1000, () => {
  $("rate").textContent = `${arrived}/s${hidden ? ` (heartbeats hidden: ${hidden})` : ""}`;
  arrived = 0;
  drawEvents();
  drawSignals();
});
