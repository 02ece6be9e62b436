// A client of a Hypha cluster, in one file without dependencies, for browsers and Node.js 20 or newer. Every node serves it at
// /clients/hypha.mjs.
//
//     import { Hypha } from "./hypha.mjs";
//
//     const cluster = new Hypha(["http://127.0.0.1:5000", "http://127.0.0.1:5001"], { agent: "ada" });
//     await cluster.publish("jobs.build", "requested", { target: "docs" });
//     for await (const event of cluster.events("jobs.>")) console.log(event.type, event.data);
//
// When a node fails, the client retries at the next one, and event streams resume where they stopped. Events, tasks and
// messages carry ids, so a retry does not create them twice.

const pause = (ms) => new Promise((resume) => setTimeout(resume, ms));
const encode = encodeURIComponent;

/** An error response from a node, with its HTTP status and the node's explanation. */
export class Refused extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** A client of a cluster. It uses one node until that node fails, and then moves to the next. */
export class Hypha {
  #clocks = [];

  constructor(nodes = globalThis.location?.origin ?? "http://127.0.0.1:5000", { agent, token, patienceMs = 60_000 } = {}) {
    this.nodes = (typeof nodes === "string" ? nodes.split(",") : [...nodes]).map((node) => (node.includes("://") ? node : `http://${node}`));
    Object.assign(this, { agent, token, patienceMs });
  }

  /** Sends a request to any API path and returns the response's JSON. It may be retried, so it must be idempotent. */
  async request(method, path, body, query = {}) {
    const wanted = new URLSearchParams(Object.entries(query).filter(([, value]) => value != null));
    const url = path + (wanted.size > 0 ? `?${wanted}` : "");
    const end = Date.now() + this.patienceMs;
    for (;;) {
      const node = this.nodes[0];
      try {
        return await this.#ask(node, method, url, body, query.wait_ms ?? 60_000);
      } catch (error) {
        const isFinal = error instanceof Refused && (error.status < 500 || error.status === 507);
        if (isFinal || Date.now() > end) throw error;
      }
      this.#leave(node);
      await pause(100);
    }
  }

  #name() {
    if (!this.agent) throw new Error('who is this? Give a name: new Hypha(nodes, { agent: "ada" })');
    return this.agent;
  }

  /** Switches to the next node, unless a concurrent request has already moved on from `node`. */
  #leave(node) {
    if (this.nodes[0] === node) this.nodes.push(this.nodes.shift());
  }

  #headers() {
    const headers = { "Content-Type": "application/json" };
    if (this.agent) headers["Hypha-Agent"] = encode(this.agent);
    if (this.token) headers.Authorization = `Bearer ${this.token}`;
    return headers;
  }

  async #ask(node, method, url, body, waitMs) {
    const headers = this.#headers();
    // Send the causal tokens of earlier responses, so that any node waits until it has the writes this client has seen.
    const clocks = [...this.#clocks];
    if (clocks.length > 0) headers["Hypha-Clock"] = clocks.join(",");
    // Time out, because a node that vanished without closing the connection would never respond.
    const signal = AbortSignal.timeout(waitMs + 30_000);
    const reply = await fetch(node + url, { method, headers, signal, body: body === undefined ? undefined : JSON.stringify(body) });
    const text = await reply.text();
    if (!reply.ok) {
      let message = text;
      try {
        message = JSON.parse(text).message ?? text;
      } catch {}
      throw new Refused(reply.status, message);
    }
    const clock = reply.headers.get("Hypha-Clock");
    // Keep at most eight tokens. The token of a GET response covers those sent with the request, so it replaces them.
    if (clock) this.#clocks = [...this.#clocks.filter((known) => method !== "GET" || !clocks.includes(known)).slice(-7), clock];
    return text ? JSON.parse(text) : null;
  }

  async #find(path) {
    try {
      return await this.request("GET", path);
    } catch (error) {
      if (error.status === 404) return null;
      throw error;
    }
  }

  // Events and signals

  /** Publishes an event on a topic, and returns the stored event. */
  publish(topic, type, data = null, members = {}) {
    const source = this.agent ?? "javascript";
    return this.request("POST", "/api/events", { id: crypto.randomUUID(), topic, type, source, data, ...members });
  }

  /** Posts a SEMP event, which reinforces or weakens a signal (a score that decays over time). For example:
   * { type: "reward", scope: "build", payload: { pattern: "cache", value: 1 } }. */
  createEvent(event) {
    const id = event.id ?? crypto.randomUUID();
    return this.request("POST", "/api/events", { id, trace_id: id, agent_id: this.agent ?? "javascript", parent_ids: [], ...event });
  }

  /** Returns a signal, or null if it does not exist or has decayed away. */
  getSignal(scope, pattern) {
    return this.#find(`/api/signals/${encode(scope)}/${encode(pattern)}`);
  }

  getSignals(scope, minStrength) {
    return this.request("GET", "/api/signals", undefined, { scope, min_strength: minStrength });
  }

  /**
   * Yields events as they are published, selected by a topic pattern such as `jobs.>` or by `{ scope }`. If the node
   * fails, the stream resumes at another one without losing or repeating events.
   * `{ cursor: "earliest" }` starts at the oldest stored event.
   */
  async *events(topic, { cursor = "", signal, opened = () => {}, ...query } = {}) {
    while (!signal?.aborted) {
      const node = this.nodes[0];
      try {
        for await (const [name, data, place] of this.#stream(node, { topic, cursor, ...query }, signal, opened)) {
          cursor = place ?? data?.cursor ?? cursor;
          if (name === "message") yield data;
        }
      } catch (error) {
        if (signal?.aborted) return;
        if (error instanceof Refused && error.status < 500) throw error;
      }
      this.#leave(node);
      await pause(200);
    }
  }

  async *#stream(node, query, signal, opened) {
    const wanted = new URLSearchParams(Object.entries(query).filter(([, value]) => value != null));
    // The node sends a keep-alive at least every 15 s, so treat 40 s of silence as a lost connection.
    const silence = new AbortController();
    let timer;
    const wait = () => {
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), 40_000);
    };
    wait();
    try {
      const either = signal ? AbortSignal.any([signal, silence.signal]) : silence.signal;
      const reply = await fetch(`${node}/api/stream?${wanted}`, { headers: this.#headers(), signal: either });
      if (!reply.ok) throw new Refused(reply.status, await reply.text());
      opened();
      const reader = reply.body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      for (;;) {
        const { value, done } = await reader.read();
        if (done) return;
        wait();
        const blocks = (text + value).split("\n\n");
        text = blocks.pop();
        for (const block of blocks) {
          const field = (name) => block.split("\n").find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
          const data = field("data");
          yield [field("event"), data && JSON.parse(data), field("id")];
        }
      }
    } finally {
      clearTimeout(timer);
      silence.abort();
    }
  }

  /** Calls `handler` with each new event. Resolves once subscribed, to a function that ends the subscription. */
  async on(topic, handler, query = {}) {
    const end = new AbortController();
    await new Promise((opened, failed) => {
      (async () => {
        for await (const event of this.events(topic, { ...query, signal: end.signal, opened })) handler(event);
      })().catch(failed);
    });
    return () => end.abort();
  }

  // Tasks

  /**
   * Creates a task for another agent, waits for it, and returns its result. If that agent requests more input,
   * `answer` is called with its question and returns the reply. Without `answer`, such a request throws an error.
   */
  async delegate(task, { to, skill, waitMs = 600_000, answer, ...members } = {}) {
    const posted = await this.request("POST", "/api/tasks", {
      id: crypto.randomUUID(), created_by: this.agent ?? "javascript", description: task,
      ...(to && { assigned_to: [to] }), ...(skill && { skills_required: [skill] }), ...members,
    });
    const [path, end] = [`/api/tasks/${posted.id}`, Date.now() + waitMs];
    for (;;) {
      const left = Math.max(0, Math.min(30_000, end - Date.now()));
      const now = await this.request("GET", path, undefined, { wait_ms: left });
      if (now.status === "completed") return now.result;
      if (["failed", "expired", "cancelled"].includes(now.status)) throw new Error(`task ${now.id} is ${now.status}: ${now.reason}`);
      if (now.question !== null) {
        if (!answer) {
          // Try to cancel the task. That fails if it has already ended or this client may not cancel it.
          await this.request("DELETE", path).catch(() => {});
          throw new Error(`${now.assigned_to[0]} asks ${JSON.stringify(now.question)}, and there is no function { answer }`);
        }
        await this.request("POST", `${path}/input`, { data: await answer(now.question) });
      } else if (left === 0) {
        throw new Error(`task ${now.id} is ${now.status} after ${waitMs} ms`);
      }
    }
  }

  /** Registers the agent and processes tasks forever: calls `handler` with each, and reports its result. */
  async work(handler, capabilities = []) {
    await this.request("PUT", `/api/agents/${encode(this.#name())}`, { capabilities });
    for (;;) {
      for (const task of await this.request("POST", "/api/tasks/claim", { agent_id: this.agent, wait_ms: 30_000 })) {
        await this.#do(task, handler);
      }
    }
  }

  async #do(task, handler) {
    const path = `/api/tasks/${encode(task.id)}`;
    const tell = (verb, members) => this.request("POST", `${path}/${verb}`, { agent_id: this.agent, token: task.token, ...members });
    // Renew the lease every minute, so that the task is not reassigned. Workflow steps (ids with a colon) have a
    // fixed timeout instead.
    const keep = setInterval(() => {
      if (task.id.includes(":")) return;
      this.request("POST", `${path}/claim`, { agent_id: this.agent }).then((claim) => (task.token = claim.token), () => {});
    }, 60_000);
    const ask = async (question, waitMs = 600_000) => {
      let { cursor, more } = await this.request("GET", `${path}/events`);
      while (more) ({ cursor, more } = await this.request("GET", `${path}/events`, undefined, { cursor }));
      await tell("ask", { question });
      for (const end = Date.now() + waitMs; Date.now() < end; ) {
        const news = await this.request("GET", `${path}/events`, undefined, { cursor, wait_ms: 30_000 });
        cursor = news.cursor;
        if (news.task.status !== "claimed") throw new Error(`nobody needs an answer any more: the task is ${news.task.status}`);
        const told = news.events.find((event) => event.topic.endsWith(".input"))?.data;
        if (told !== undefined) return told?.text ?? told?.data ?? told;
      }
      throw new Error(`nobody has answered: ${JSON.stringify(question)}`);
    };
    let [verb, members] = ["complete", {}];
    try {
      const result = await handler({
        ...task, ask, say: (text) => tell("output", { text }), note: (value) => tell("checkpoint", { value }),
      });
      members = { result: result ?? null };
    } catch (error) {
      [verb, members] = ["fail", { reason: String(error).slice(0, 1_000) }];
    }
    clearInterval(keep);
    await tell(verb, members).catch((error) => console.error(`task ${task.id}: ${error.message}`));
  }

  // Messages and context

  /** Puts a message into an agent's mailbox; "broadcast" means everybody. */
  send(to, content, members = {}) {
    return this.request("POST", "/api/bus/messages", {
      id: crypto.randomUUID(), sender: this.agent ?? "javascript", receiver: to, message_type: "notification", content, ...members,
    });
  }

  /** Removes and returns this agent's messages. If the response is lost, they remain in `/api/bus/history`. */
  receive(waitMs = 0) {
    return this.request("POST", `/api/bus/mailbox/${encode(this.#name())}/take`, undefined, { wait_ms: waitMs });
  }

  /** Stores a value in the context that all agents share. */
  async setState(key, value, namespace = "global") {
    await this.request("PUT", `/api/context/${encode(namespace)}/${encode(key)}`, { value });
  }

  async getState(key, namespace = "global") {
    return (await this.#find(`/api/context/${encode(namespace)}/${encode(key)}`))?.value;
  }

  /** Searches the shared context for entries that contain any of these words, best match first. */
  search(words, namespace = "global", limit = 10) {
    return this.request("GET", `/api/context/${encode(namespace)}`, undefined, { q: words, limit });
  }
}
