// A client of a Hypha cluster, in one file without dependencies, for browsers and Node.js 18 or newer. Every node serves it at
// /clients/hypha.mjs. The type declarations at /clients/hypha.d.mts document each method.

/** The longest wait in one request. A long poll and a frozen node look the same until it ends. */
const POLL_MS = 5_000;
/** A healthy node responds within its --clock-wait and its --ack-timeout, which are 7 seconds together by default. */
const RESPONSE_MS = 10_000;
const HEARTBEAT_MS = 3_000;
/** With these codes, a node has not executed the request. */
const DECLINED = ["unavailable", "catching_up", "clock_not_reached", "no_majority", "disk_full", "request_timeout", "rate_limited"];
/** With these errors of Node.js, the request was not sent. Browsers do not reveal why a request has failed. */
const NOT_SENT = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];

class HyphaError extends Error {
  constructor(message, fields) {
    super(message);
    Object.assign(this, { name: new.target.name }, fields);
  }
}
export class APIError extends HyphaError {}
export class ClusterUnreachable extends HyphaError {}
export class EventsMissed extends HyphaError {}
export class ExecutionFailed extends HyphaError {}
export class NonRetryableError extends HyphaError {}

const segment = encodeURIComponent;
/** A handler can throw any value, even one without `toString`. */
const describe = (error) => (error?.toString ? String(error) : "") || "unknown error";
const hasEnded = (task) => !["open", "claimed", "waiting"].includes(task.status);
const isTransient = (error) =>
  error instanceof ClusterUnreachable || [...DECLINED, "ack_timeout"].includes(error.code) || [502, 503].includes(error.status);

/** Node.js 18 has no global `crypto`, and pages without HTTPS have no `randomUUID`. */
const hexDigit = () => ((globalThis.crypto?.getRandomValues(new Uint8Array(1))[0] ?? Math.random() * 16) & 15).toString(16);
const newId = () => "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, hexDigit);
/** Cuts a text to a length in UTF-8, between two characters. */
const truncate = (text, bytes) => new TextDecoder().decode(new TextEncoder().encode(text).subarray(0, bytes), { stream: true });
/** Copies a value, and throws if JSON cannot represent it. */
const toJSON = (value) => JSON.parse(JSON.stringify(value ?? null));

/** Calls `callback` once, when `signal` is aborted. Returns a function that removes the listener. */
function onAbort(signal, callback) {
  if (signal?.aborted) callback();
  else signal?.addEventListener("abort", callback, { once: true });
  return () => signal?.removeEventListener("abort", callback);
}

/** Resolves after `ms`, or earlier when `signal` is aborted. */
async function sleep(ms, signal) {
  let timer, unlisten;
  await new Promise((resolve) => ([timer, unlisten] = [setTimeout(resolve, ms), onAbort(signal, resolve)]));
  clearTimeout(timer);
  unlisten();
}

/** Divides a wait into long polls, and yields the `wait_ms` of each. There is at least one. */
function* polls(timeoutMs = Infinity) {
  const deadline = Date.now() + timeoutMs;
  do yield Math.ceil(Math.max(0, Math.min(POLL_MS, deadline - Date.now())));
  while (Date.now() < deadline);
}

function withQuery(path, params = {}) {
  // Without the slash, a path such as "@example.org" would send the token to another host.
  if (!path.startsWith("/")) throw new TypeError(`path: expected a path such as /api/agents, found ${path}`);
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value != null)));
  return query ? path + (path.includes("?") ? "&" : "?") + query : path;
}

async function errorOf(response) {
  const { status, headers } = response;
  const { message = `HTTP ${status}`, code = "unknown", field } = (await response.json().catch(() => null)) ?? {};
  return new APIError(message, { status, code, field, retryAfterMs: headers.get("Retry-After") * 1_000 || undefined });
}

/** Sends requests to one node until that fails, and then to the next. Its causal tokens make any node read the client's writes. */
class Transport {
  /** The node that issued each Hypha-Clock token, oldest first. */
  #clocks = new Map();

  constructor(nodes, settings) {
    const urls = nodes.map((node) => node.trim().replace(/\/+$/, "")).map((node) => (node.includes("://") ? node : `http://${node}`));
    Object.assign(this, { nodes: urls }, settings);
  }

  /** Moves to the next node, unless a concurrent request has already left `node`. */
  leave(node) {
    if (this.nodes[0] === node) this.nodes.push(this.nodes.shift());
  }

  /** Tries one node after another. A request that is not idempotent is repeated only if no node can have executed it. */
  async failover(attempt, { idempotent = true, retryTimeoutMs = this.retryTimeoutMs, signal }) {
    const deadline = Date.now() + retryTimeoutMs;
    for (let failures = 0, pauseMs = 50, maybeExecuted = false; ; ) {
      const node = this.nodes[0];
      try {
        return await attempt(node);
      } catch (error) {
        signal?.throwIfAborted();
        if (!isTransient(error)) throw error;
        maybeExecuted ||= error.maybeExecuted ?? !DECLINED.includes(error.code);
        if (error instanceof ClusterUnreachable) error.maybeExecuted = maybeExecuted;
        // The node is healthy if it waits for others or limits the caller's rate.
        const isHealthy = ["rate_limited", "ack_timeout"].includes(error.code);
        if (!isHealthy) this.leave(node);
        const hasTriedAll = isHealthy || ++failures % this.nodes.length === 0;
        if ((maybeExecuted && !idempotent) || (hasTriedAll && Date.now() >= deadline)) throw error;
        if (!hasTriedAll) continue;
        await sleep((isHealthy && error.retryAfterMs) || pauseMs * (0.5 + Math.random() / 2), signal);
        pauseMs = Math.min(pauseMs * 2, 1_600);
      }
    }
  }

  /** Yields a successful response, and then the chunks of its text. Each must arrive within `timeoutMs`. */
  async *#fetch(node, path, { headers = {}, signal, timeoutMs, ...options }) {
    if (this.agent) headers["Hypha-Agent"] = segment(this.agent);
    if (this.token) headers.Authorization = `Bearer ${this.token}`;
    // Built before the `try`, so that an invalid token or method is not mistaken for a network error.
    const request = new Request(node + path, { ...options, headers, redirect: "manual" });
    const connection = new AbortController();
    const unlisten = onAbort(signal, () => connection.abort());
    const inTime = (promise) => {
      const timer = setTimeout(() => connection.abort(new Error("timeout")), timeoutMs);
      return promise.finally(() => clearTimeout(timer));
    };
    try {
      const response = await inTime(fetch(request, { signal: connection.signal }));
      if (!response.ok) throw await inTime(errorOf(response));
      yield response;
      const [reader, decoder] = [response.body?.getReader(), new TextDecoder()];
      for (let chunk; reader && !(chunk = await inTime(reader.read())).done; ) yield decoder.decode(chunk.value, { stream: true });
    } catch (error) {
      if (error instanceof APIError) throw error;
      const reason = error.cause?.code ?? error.message;
      throw new ClusterUnreachable(`cannot reach ${node}: ${reason}`, { maybeExecuted: !NOT_SENT.includes(reason) });
    } finally {
      unlisten();
      connection.abort();
    }
  }

  /** Returns the JSON and the headers of a response. The request counts as idempotent by default. */
  async send(method, path, json, { params, ack = this.ack, timeoutMs = RESPONSE_MS + (params?.wait_ms ?? 0), ...retry } = {}) {
    const [target, body] = [withQuery(path, params), JSON.stringify(json)];
    return this.failover(async (node) => {
      const sent = [...this.#clocks.keys()];
      const headers = { "Hypha-Ack": ack };
      if (body) headers["Content-Type"] = "application/json";
      if (sent.length) headers["Hypha-Clock"] = sent.join(",");
      const chunks = this.#fetch(node, target, { method, headers, body, timeoutMs, signal: retry.signal });
      const response = (await chunks.next()).value;
      let text = "";
      for await (const chunk of chunks) text += chunk;
      this.#keepClock(response.headers, node, sent, method === "GET");
      return { json: text ? JSON.parse(text) : null, headers: response.headers };
    }, retry);
  }

  json = async (...request) => (await this.send(...request)).json;
  get = (path, params, options) => this.json("GET", path, undefined, { params, ...options });
  post = (path, body, options) => this.json("POST", path, body, options);

  /** The token of a read covers all sent ones, and that of a write covers those of its node. */
  #keepClock(headers, node, sent, isRead) {
    const clocks = this.#clocks;
    if (!headers.has("Hypha-Clock")) return;
    for (const old of headers.has("Hypha-Clock-Behind") ? [] : sent) if (isRead || clocks.get(old) === node) clocks.delete(old);
    clocks.set(headers.get("Hypha-Clock"), node);
    // A node accepts twice this length.
    while (clocks.size > 1 && [...clocks.keys()].join().length > 4_096) clocks.delete(clocks.keys().next().value);
  }

  /** Yields the Server-Sent Events of one connection. An idle node sends one every 15 seconds. */
  async *#frames(node, params, signal) {
    let text = "";
    for await (const chunk of this.#fetch(node, withQuery("/api/stream", params), { signal, timeoutMs: 40_000 })) {
      if (typeof chunk !== "string") continue;
      const blocks = (text + chunk).split("\n\n");
      text = blocks.pop();
      for (const lines of blocks.map((block) => block.split("\n"))) {
        const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
        if (field("event") === "unavailable") break;
        yield { name: field("event"), id: field("id"), data: JSON.parse(field("data") ?? "null") };
      }
    }
    throw new ClusterUnreachable(`${node} has closed the stream`, { maybeExecuted: true });
  }

  /** Yields null once it is subscribed, and then events, with an `EventsMissed` for each gap. It resumes at any node. */
  async *follow(filter, cursor, signal) {
    for (let isOpen = false; !signal?.aborted; await sleep(100, signal)) {
      let node, frames;
      try {
        const connect = (next) => (frames = this.#frames((node = next), { ...filter, cursor }, signal)).next();
        const first = await this.failover(connect, { signal, retryTimeoutMs: isOpen ? Infinity : undefined });
        if (!isOpen) yield null;
        isOpen = true;
        for (let frame = first.value; !signal?.aborted; frame = (await frames.next()).value) {
          const { name, id, data } = frame;
          cursor = id ?? data?.cursor ?? cursor;
          if (name === "message") yield { ...data, cursor };
          if (name === "resumed" && !data.recovered) yield new EventsMissed("events may be missing", { gaps: data.gaps });
        }
      } catch (error) {
        if (signal?.aborted) return;
        if (!isOpen || !isTransient(error)) throw error;
        this.leave(node);
      } finally {
        await frames?.return();
      }
    }
  }
}

/** Runs one attempt at a task: sends heartbeats, calls the handler and reports the outcome. It never rejects. */
async function runTask(transport, work, handler) {
  const [path, cancellation, done] = [`/api/tasks/${segment(work.id)}`, new AbortController(), new AbortController()];
  const { signal } = cancellation;
  const warn = (error) => error.status === 409 || transport.onError(error);
  let [outbox, taskHasEnded] = [Promise.resolve(), false];

  /** Retries a conflict, because the node may not have replicated the claim yet, and a step's result that has no room. */
  const report = (verb, fields, options, pauseMs = 50) =>
    transport.post(`${path}/${verb}`, { token: work.token, ...fields }, options).catch((error) => {
      if (error.status === 507 && verb === "complete" && work.execution_id && !signal.aborted) {
        return sleep(1_000).then(() => report(verb, fields, options));
      }
      if (![404, 409].includes(error.status) || pauseMs > 800 || signal.aborted) throw error;
      return sleep(pauseMs).then(() => report(verb, fields, options, pauseMs * 2));
    });

  /** Sends log lines and output in order. A repeated line does no harm, but repeated output would change the text. */
  function enqueue(verb, fields) {
    outbox = outbox.then(() => report(verb, fields, { idempotent: verb === "log", ack: "local" })).catch(warn);
  }

  /** Renews the lease and schedules the next heartbeat, or cancels the attempt if its claim has ended. */
  async function heartbeat() {
    const options = { ack: "local", timeoutMs: HEARTBEAT_MS, retryTimeoutMs: 0, signal: done.signal };
    let pauseMs = 500;
    try {
      const receipt = await transport.post(`${path}/heartbeat`, { token: work.token }, options);
      // A quarter of the lease, clamped because this machine's clock may differ from the node's.
      pauseMs = Math.min(Math.max((Date.parse(receipt.lease_expires_at) - Date.now()) / 4 || HEARTBEAT_MS, 200), HEARTBEAT_MS);
    } catch (error) {
      const now = error.status === 409 && (await transport.get(path, {}, options).catch(() => null));
      if (now && (now.status !== "claimed" || now.attempt !== work.attempt)) {
        taskHasEnded = hasEnded(now);
        return cancellation.abort(new DOMException(error.message, "AbortError"));
      }
    }
    sleep(pauseMs, done.signal).then(() => done.signal.aborted || heartbeat());
  }

  async function ask(question, { timeoutMs } = {}) {
    let page = { more: true };
    const read = (wait_ms) => transport.get(`${path}/events`, { cursor: page.cursor, wait_ms }, { signal });
    await outbox;
    while (page.more) page = await read(0);
    await report("ask", { question }, { signal });
    for (const waitMs of polls(timeoutMs)) {
      page = await read(waitMs);
      const input = page.events.find((event) => event.topic.endsWith(".input"));
      if (input) return input.data?.text ?? input.data?.data ?? input.data;
    }
    throw new DOMException(`the question was not answered within ${timeoutMs} ms`, "TimeoutError");
  }

  const { id, attempt, description, capability, parts = [], metadata = {}, traceparent = null } = work;
  const task = {
    id, attempt, description, capability, parts, metadata, traceparent, signal, ask,
    executionId: work.execution_id ?? null, conversationId: work.conversation_id ?? null, lastCheckpoint: work.checkpoint,
    log: (message, level = "info") => void (String(message) && enqueue("log", { level, message: truncate(String(message), 60_000) })),
    output: (piece) => void (piece !== "" && enqueue("output", typeof piece === "string" ? { text: piece } : { data: toJSON(piece) })),
    checkpoint: async (value) => void (await report("checkpoint", { value: (task.lastCheckpoint = toJSON(value)) }, { signal })),
  };

  // Until the first heartbeat the claim has its full lease, so a crash of the handler would block the task for minutes.
  await heartbeat();
  try {
    signal.throwIfAborted();
    const result = await handler(work.input, task);
    // The result of a cancelled handler may be partial. It is reported only if it can no longer complete the task, because
    // the cluster may have to undo the step.
    if (!taskHasEnded) signal.throwIfAborted();
    await outbox.then(() => report("complete", { result: toJSON(result) })).catch((error) => {
      if (isTransient(error) || (error instanceof APIError && ![400, 413, 422, 507].includes(error.status))) return warn(error);
      throw new NonRetryableError(`the result cannot be stored: ${error.message}`);
    });
  } catch (error) {
    const reason = truncate(describe(error), 1_000);
    if (!signal.aborted) task.log(error?.stack || reason, "error");
    await outbox;
    await report("fail", signal.aborted ? { reason, lost: true } : { reason, retry: !(error instanceof NonRetryableError) }).catch(warn);
    if (!signal.aborted) transport.onError(error);
  } finally {
    done.abort();
  }
}

export class Client {
  #transport;
  #source;

  constructor(nodes, { agent, token, ack = "peer", retryTimeoutMs = 60_000, onError = (error) => console.error(error) } = {}) {
    const env = globalThis.process?.env ?? {};
    nodes ??= env.HYPHA_NODES || globalThis.location?.origin || "http://127.0.0.1:5000";
    const settings = { agent: agent || env.HYPHA_AGENT, token: token ?? env.HYPHA_TOKEN, ack, retryTimeoutMs, onError };
    this.#transport = new Transport(typeof nodes === "string" ? nodes.split(",") : nodes, settings);
    this.#source = settings.agent || "javascript";
  }

  get #name() {
    if (!this.#transport.agent) throw new TypeError('this needs the name of an agent: pass { agent: "NAME" } to the client');
    return this.#transport.agent;
  }

  request(method, path, body, { params, idempotent = method.toUpperCase() !== "POST", timeoutMs = 90_000, signal } = {}) {
    return this.#transport.json(method.toUpperCase(), path, body, { params, idempotent, timeoutMs, signal });
  }

  async *paginate(path, params) {
    for (path = withQuery(path, params); path; ) {
      const { json, headers } = await this.#transport.send("GET", path);
      yield* json;
      path = headers.get("Link")?.match(/<([^>]*)>; *rel="next"/)?.[1];
    }
  }

  publish(topic, type, data = null, { id = newId(), correlationId } = {}) {
    return this.#transport.post("/api/events", { id, topic, type, source: this.#source, data, correlation_id: correlationId });
  }

  async events(topic, { types, cursor = "", signal } = {}) {
    const stream = this.#transport.follow({ ...(typeof topic === "string" ? { topic } : topic), types }, cursor, signal);
    await stream.next();
    // Unlike a generator, this iterator can continue after it has thrown.
    const next = async () => {
      const step = await stream.next();
      if (step.value instanceof EventsMissed) throw step.value;
      return step;
    };
    const iterator = { next, return: () => stream.return(), [Symbol.asyncIterator]: () => iterator };
    return iterator;
  }

  async subscribe(topic, handler, options) {
    const [events, { onError }] = [await this.events(topic, options), this.#transport];
    // After any error of the stream other than a gap, the next loop finds it finished.
    const consume = async () => {
      for await (const event of events) await Promise.resolve(event).then(handler).catch(onError);
    };
    const resume = (error) => void (onError(error), consume().catch(resume));
    consume().catch(resume);
  }

  async #reinforce(type, scope, pattern, value) {
    const id = newId();
    await this.#transport.post("/api/events", { id, trace_id: id, type, scope, agent_id: this.#source, payload: { pattern, value } });
  }

  reward(scope, pattern, value = 1) {
    return this.#reinforce("reward", scope, pattern, value);
  }

  penalize(scope, pattern, value = 1) {
    return this.#reinforce("penalty", scope, pattern, value);
  }

  signals(scope, { pattern, minStrength } = {}) {
    return this.#transport.get("/api/signals", { scope, pattern, min_strength: minStrength });
  }

  send(to, content, { messageType = "notification", correlationId, priority } = {}) {
    const options = { message_type: messageType, correlation_id: correlationId, priority };
    return this.#transport.post("/api/bus/messages", { id: newId(), sender: this.#source, receiver: to, content, ...options });
  }

  async receive({ waitMs = 0, limit } = {}) {
    for (const wait_ms of polls(waitMs)) {
      const options = { params: { wait_ms, max: limit }, idempotent: false, ack: "local" };
      const messages = await this.#transport.post(`/api/bus/mailbox/${segment(this.#name)}/take`, undefined, options);
      if (messages.length) return messages;
    }
    return [];
  }

  getContext(key, { namespace = "global" } = {}) {
    const path = `/api/context/${segment(namespace)}/${segment(key)}`;
    return this.#transport.get(path).catch((error) => (error.code === "not_found" ? null : Promise.reject(error)));
  }

  setContext(key, value, { namespace = "global", ttlMs } = {}) {
    return this.#transport.json("PUT", `/api/context/${segment(namespace)}/${segment(key)}`, { value, ttl_ms: ttlMs });
  }

  listContext({ namespace = "global", search } = {}) {
    return this.paginate(`/api/context/${segment(namespace)}`, { q: search });
  }

  postTask(description, input, { id = newId(), to, capability, parts, metadata, attempts, timeoutMs, priority, strict } = {}) {
    const assignment = { created_by: this.#source, assigned_to: to, skills_required: capability && [capability] };
    const settings = { max_attempts: attempts, timeout_ms: timeoutMs, priority, strict };
    return this.#transport.post("/api/tasks", { id, description, input, parts, metadata, ...assignment, ...settings });
  }

  async waitForTask(id, { timeoutMs } = {}) {
    for (const wait_ms of polls(timeoutMs)) {
      const task = await this.#transport.get(`/api/tasks/${segment(id)}`, { wait_ms });
      if (hasEnded(task) || task.question != null) return task;
    }
    throw new DOMException(`task ${id} has not ended within ${timeoutMs} ms`, "TimeoutError");
  }

  async answer(id, answer) {
    const body = typeof answer === "string" ? { text: answer } : { data: answer };
    await this.#transport.post(`/api/tasks/${segment(id)}/input`, body, { idempotent: false });
  }

  cancelTask(id) {
    return this.#transport.json("DELETE", `/api/tasks/${segment(id)}`);
  }

  async work(handler, { capabilities = [], description, concurrency = 1, signal } = {}) {
    const [transport, running, manifest] = [this.#transport, new Set(), { status: "active", capabilities, description }];
    try {
      for (let isRegistered = false; !signal?.aborted; ) {
        try {
          if (!isRegistered) await transport.json("PUT", `/api/agents/${segment(this.#name)}`, manifest, { signal });
          isRegistered = true;
          // This poll is short and is never aborted, because a task in a lost response stays claimed until its lease ends.
          const claim = { max: concurrency - running.size, wait_ms: 2_000 };
          for (const work of await transport.post("/api/tasks/claim", claim, { idempotent: false, ack: "local", retryTimeoutMs: 0 })) {
            const run = runTask(transport, work, handler).finally(() => running.delete(run));
            running.add(run);
          }
        } catch (error) {
          if (!signal?.aborted && !isTransient(error)) throw error;
          // A cluster without data directories forgets its agents at a restart.
          isRegistered = false;
          await sleep(error?.retryAfterMs ?? 200, signal);
        }
        if (running.size >= concurrency) await Promise.race(running);
      }
    } finally {
      await Promise.all(running);
    }
  }

  start(workflow, input, { id = newId(), labels, timeoutMs } = {}) {
    const body = { id, input, labels, timeout_ms: timeoutMs };
    return this.#transport.post(`/api/workflows/${segment(workflow)}/execute`, body, { params: { wait_ms: 0 } });
  }

  async result(id, { timeoutMs } = {}) {
    for (const wait_ms of polls(timeoutMs)) {
      const execution = await this.#transport.get(`/api/executions/${segment(id)}`, { wait_ms });
      if (execution.status === "completed") return execution.output;
      if (["running", "paused"].includes(execution.status)) continue;
      throw new ExecutionFailed(`execution ${id} is ${execution.status}: ${execution.error?.message ?? "no reason"}`, { execution });
    }
    throw new DOMException(`execution ${id} has not ended within ${timeoutMs} ms`, "TimeoutError");
  }

  async *approvals(execution, { workflow } = {}) {
    for await (const { approvals, ...item } of this.paginate("/api/approvals", { workflow })) {
      if (!execution || [item.execution_id, item.parent_id].includes(execution)) yield* approvals.map((it) => ({ ...item, ...it }));
    }
  }

  async approve({ execution_id, step }, data) {
    await this.#transport.post(`/api/executions/${segment(execution_id)}/steps/${segment(step)}/answer`, { approved: true, data });
  }

  async reject({ execution_id, step }, data) {
    await this.#transport.post(`/api/executions/${segment(execution_id)}/steps/${segment(step)}/answer`, { approved: false, data });
  }
}
