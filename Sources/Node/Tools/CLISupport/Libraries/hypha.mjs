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
/** A value with more JSON than this moves into a blob. Moved values can contain others, and readers follow `MAX_DEPTH` levels. */
const [LARGE_BYTES, MAX_DEPTH] = [64 << 10, 8];
const IS_BROWSER = !globalThis.process?.versions?.node;
/** A browser opens six connections to a node, and heartbeats and health checks need some of them. */
const MAX_UPLOADS = IS_BROWSER ? 3 : 64;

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
export class TransferError extends HyphaError {}

const segment = encodeURIComponent;
/** A handler can throw any value, even one without `toString`. */
const describe = (error) => (error?.toString ? String(error) : "") || "unknown error";
const hasEnded = (task) => !["open", "claimed", "waiting"].includes(task.status);
const nullIfNotFound = (error) => (error.code === "not_found" ? null : Promise.reject(error));
const isTransient = (error) =>
  error instanceof ClusterUnreachable || [...DECLINED, "ack_timeout"].includes(error.code) ||
  ([502, 503].includes(error.status) && error.code !== "blob_lost");

/** Uploads the blobs of a strict task at the level `majority`, which a cluster without data directories refuses. */
const storeForTask = ({ strict }, store) =>
  strict ? store("majority").catch((error) => (error.status === 409 ? store() : Promise.reject(error))) : store();

/** Node.js 18 has no global `crypto`, and pages without HTTPS have no `randomUUID`. */
const hexDigit = () => ((globalThis.crypto?.getRandomValues(new Uint8Array(1))[0] ?? Math.random() * 16) & 15).toString(16);
const newId = () => "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, hexDigit);
/** Cuts a text to a length in UTF-8, between two characters. */
const truncate = (text, bytes) => new TextDecoder().decode(new TextEncoder().encode(text).subarray(0, bytes), { stream: true });
/** Divides a text between characters, into pieces of at most 60,000 bytes. */
const split = (text) => text.match(/.{1,15000}/gsu) ?? [];

const isReference = (value) => typeof value?.$blob === "string" && /^sha256:[\da-f]{64}$/.test(value.$blob);
const isBinary = (value) => value instanceof Uint8Array || value instanceof ArrayBuffer || value instanceof Blob;
const isContainer = (value) => typeof value === "object" && value !== null && !isBinary(value);
const isLong = (text) => typeof text === "string" && text.length > LARGE_BYTES / 3 && new TextEncoder().encode(text).length > LARGE_BYTES;
const isLarge = (value) => !isReference(value) && isLong(JSON.stringify(value));

/** Copies a value by the rules of `JSON.stringify`, but keeps its binary data. */
function toPlain(given, key = "") {
  const value = typeof given?.toJSON === "function" && !isBinary(given) ? given.toJSON(key) : given;
  if (typeof value === "string" || isBinary(value)) return value;
  if (ArrayBuffer.isView(value)) throw new TypeError(`${key || "value"}: expected an array or a Uint8Array, found ${value.constructor.name}`);
  if (Array.isArray(value)) return Array.from(value, (item, at) => toPlain(item, String(at)) ?? null);
  if (!isContainer(value) || [String, Number, Boolean, BigInt].includes(value.constructor) || JSON.isRawJSON?.(value)) {
    const text = JSON.stringify(value);
    return text && JSON.parse(text);
  }
  const fields = Object.entries(value).map(([name, field]) => [name, toPlain(field, name)]);
  return Object.fromEntries(fields.filter(([, field]) => field !== undefined));
}

/** The outermost parts of a value that `isWanted` selects. */
const find = (value, isWanted) =>
  isWanted(value) ? [value] : isContainer(value) ? Object.values(value).flatMap((item) => find(item, isWanted)) : [];
const digestsIn = (value) => find(value, isReference).flatMap((reference) => [reference.$blob, ...digestsIn(reference.contains)]);

/** Copies a value, with the parts that are keys of `replacements` exchanged. */
function replace(value, replacements) {
  if (replacements.has(value)) return replacements.get(value);
  if (!replacements.size || !isContainer(value)) return value;
  if (Array.isArray(value)) return value.map((item) => replace(item, replacements));
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, replace(item, replacements)]));
}

async function collect(chunks) {
  const all = [];
  for await (const chunk of chunks) all.push(chunk);
  return new Blob(all);
}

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

  async #responds(node) {
    const response = await fetch(`${node}/health`, { signal: AbortSignal.timeout(POLL_MS) }).catch(() => null);
    return Boolean(await response?.text().catch(() => null));
  }

  /**
   * Yields a successful response, and then the chunks of its body. Each must arrive within `timeoutMs`. The response to a
   * transfer takes as long as its blob needs, so it is awaited while the node responds to other requests.
   */
  async *fetch(node, path, { method, headers = {}, body, signal, timeoutMs, isTransfer }) {
    if (this.agent) headers["Hypha-Agent"] = segment(this.agent);
    if (this.token) headers.Authorization = `Bearer ${this.token}`;
    // Built before the `try`, so that an invalid token or method is not mistaken for a network error.
    const { url } = new Request(node + path, { method, headers, body: body && "" });
    // Unless redirects are errors and there is no window, Node.js keeps a copy of the whole upload in memory.
    const mode = isTransfer ? { redirect: "error", window: null, duplex: "half", cache: "no-store" } : { redirect: "manual" };
    const connection = new AbortController();
    const unlisten = onAbort(signal, () => connection.abort());
    const inTime = (promise, isPatient) => {
      let isPending = true;
      const check = async () => {
        if (!(isPatient && (await this.#responds(node))) && isPending) connection.abort(new Error("timeout"));
      };
      const timer = setInterval(check, timeoutMs);
      return promise.finally(() => ((isPending = false), clearInterval(timer)));
    };
    try {
      const response = await inTime(fetch(url, { method, headers, body, ...mode, signal: connection.signal }), isTransfer);
      if (!response.ok) throw await inTime(errorOf(response));
      yield response;
      const reader = response.body?.getReader();
      for (let chunk; reader && !(chunk = await inTime(reader.read())).done; ) yield chunk.value;
    } catch (error) {
      if (error instanceof APIError) throw error;
      const reason = error.cause?.code ?? error.message;
      throw new ClusterUnreachable(`cannot reach ${node}: ${reason}`, { maybeExecuted: !NOT_SENT.includes(reason) });
    } finally {
      unlisten();
      connection.abort();
    }
  }

  /** Makes one attempt at a request, and returns the JSON and the headers of its response. */
  async exchange(node, path, { ack = this.ack, mediaType, ...request }) {
    const [sent, headers, decoder] = [[...this.#clocks.keys()], { "Hypha-Ack": ack }, new TextDecoder()];
    if (mediaType) headers["Content-Type"] = mediaType;
    if (sent.length) headers["Hypha-Clock"] = sent.join(",");
    const chunks = this.fetch(node, path, { ...request, headers });
    const response = (await chunks.next()).value;
    let text = "";
    for await (const chunk of chunks) text += decoder.decode(chunk, { stream: true });
    this.#keepClock(response.headers, node, sent, request.method === "GET");
    return { json: text ? JSON.parse(text) : null, headers: response.headers };
  }

  /** Returns the JSON and the headers of a response. The request counts as idempotent by default. */
  async send(method, path, json, { params, ack, timeoutMs = RESPONSE_MS + (params?.wait_ms ?? 0), ...retry } = {}) {
    if (find(toPlain(json), isBinary).length) throw new TypeError(`${method} ${path}: JSON cannot hold binary data; pass it through store()`);
    const [target, body] = [withQuery(path, params), JSON.stringify(json)];
    const request = { method, body, mediaType: body && "application/json", ack, timeoutMs, signal: retry.signal };
    return this.failover((node) => this.exchange(node, target, request), retry);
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
    const decoder = new TextDecoder();
    let text = "";
    for await (const chunk of this.fetch(node, withQuery("/api/stream", params), { signal, timeoutMs: 40_000 })) {
      if (!ArrayBuffer.isView(chunk)) continue;
      const blocks = (text + decoder.decode(chunk, { stream: true })).split("\n\n");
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

/** Transfers blobs, and moves values into and out of them (docs/reference/blobs.md). */
class Blobs {
  #transport;
  #uploads = new Set();

  constructor(transport) {
    this.#transport = transport;
  }

  async upload(data, { mediaType, name, digest, ack, signal } = {}) {
    if (data instanceof Blob) [mediaType, name] = [mediaType ?? data.type, name ?? data.name];
    mediaType ||= typeof data === "string" ? "text/plain; charset=utf-8" : "application/octet-stream";
    let lastStream, lastError, readError;

    /** Opens the stream only once a node takes its bytes. Reading one twice would upload just its remainder. */
    async function* read() {
      try {
        const stream = typeof data === "function" ? await data() : data;
        if (!stream?.[Symbol.asyncIterator]) throw new TypeError("data: expected a text, binary data or an iterable stream");
        if (stream === lastStream) {
          throw new TransferError(`${lastError.message}; to retry uploads, pass a function that opens the stream`, { cause: lastError });
        }
        for await (const chunk of (lastStream = stream)) {
          if (typeof chunk !== "string" && !(chunk instanceof Uint8Array)) throw new TypeError("data: expected chunks of bytes or text");
          if (chunk.length) yield chunk;
        }
      } catch (error) {
        throw (readError = error);
      }
    }

    // Browsers cannot stream a request over HTTP/1.1.
    const whole = typeof data === "string" || isBinary(data) ? new Blob([data]) : IS_BROWSER ? await collect(read()) : null;
    const request = { method: "POST", mediaType, ack, signal, timeoutMs: RESPONSE_MS, isTransfer: true };
    const attempt = (node) =>
      this.#transport.exchange(node, withQuery("/api/blobs", { digest }), { ...request, body: whole ?? read() }).catch((error) => {
        throw readError ?? (lastError = error);
      });
    while (this.#uploads.size >= MAX_UPLOADS) await Promise.race(this.#uploads).catch(() => {});
    const running = this.#transport.failover(attempt, { signal }).finally(() => this.#uploads.delete(running));
    this.#uploads.add(running);
    return { ...(await running).json, media_type: mediaType, ...(name && { name }) };
  }

  async *stream(blob, { start = 0, end, signal } = {}) {
    const [transport, $blob] = [this.#transport, blob?.$blob ?? blob];
    if (!isReference({ $blob })) throw new TypeError("blob: expected a reference, or a digest that begins with sha256:");
    if (![start, end ?? 0].every(Number.isSafeInteger) || start < 0 || (end ?? start) < start) {
      throw new RangeError(`expected integers with 0 <= start <= end, found ${start} and ${end}`);
    }
    let node, chunks;
    /** Waits for the first chunk, so that each attempt either makes progress or counts as a failure. */
    const open = async (next) => {
      const headers = start || end ? { Range: `bytes=${start}-${end ? end - 1 : ""}` } : {};
      chunks = transport.fetch((node = next), `/api/blobs/${$blob}`, { headers, signal, timeoutMs: RESPONSE_MS, isTransfer: true });
      const { status } = (await chunks.next()).value;
      if (headers.Range && status !== 206) throw new TransferError(`${node} has ignored the header Range; check its proxy`);
      return chunks.next();
    };
    const resume = () => (start === end ? { done: true } : transport.failover(open, { signal }));
    try {
      for (let step = await resume(); !step.done; ) {
        start += step.value.length;
        yield step.value;
        step = await chunks.next().catch(() => {
          signal?.throwIfAborted();
          transport.leave(node);
          return resume();
        });
      }
    } finally {
      await chunks?.return();
    }
  }

  /** Counts the received bytes against `budget`, because a reference need not state its size. */
  async download(blob, options, budget = { bytes: Infinity }) {
    const chunks = [];
    for await (const chunk of this.stream(blob, options)) {
      if ((budget.bytes -= chunk.length) < 0) throw new TransferError(`the blob ${blob.$blob} is too large to load; raise maxLoadedBytes`);
      chunks.push(chunk);
    }
    return new Uint8Array(await new Blob(chunks).arrayBuffer());
  }

  async store(given, options) {
    if (given === undefined) return given;
    const [plain, references] = [toPlain(given), new Map()];
    if (plain === undefined) throw new TypeError(`JSON cannot represent this ${typeof given}`);
    for (const data of find(plain, isBinary)) {
      references.set(data, { ...(await this.upload(data, options)), ...(!(data instanceof Blob) && { encoding: "bytes" }) });
    }
    const value = replace(plain, references);
    if (!isLarge(value)) return value;
    // Where possible only the large fields move, so that filters and expressions can still read the others.
    const fields = isContainer(value) && !Array.isArray(value) && Object.entries(value);
    if (!fields || isLarge(Object.fromEntries(fields.filter(([, field]) => !isLarge(field))))) return this.#move(value, options);
    for (const entry of fields) if (isLarge(entry[1])) entry[1] = await this.#move(entry[1], options);
    return Object.fromEntries(fields);
  }

  /** Nodes never look inside a blob, so `contains` repeats the value's references to keep their blobs alive. */
  async #move(value, options) {
    const contains = [...new Set(digestsIn(value))].map(($blob) => ({ $blob }));
    const reference = await this.upload(JSON.stringify(value), { ...options, mediaType: "application/json" });
    return { ...reference, encoding: "json", ...(contains.length && { contains }) };
  }

  async resolve(value, { signal } = {}, budget = { bytes: this.#transport.maxLoadedBytes }, depth = 0) {
    const loaded = new Map();
    for (const blob of find(value, isReference).filter(({ encoding }) => ["json", "bytes"].includes(encoding))) {
      if (depth === MAX_DEPTH) throw new TransferError(`the blob ${blob.$blob} is nested in ${depth} others; flatten the value`);
      const bytes = await this.download(blob, { signal }, budget);
      loaded.set(blob, blob.encoding === "bytes" ? bytes : await this.resolve(Blobs.#parse(bytes, blob), { signal }, budget, depth + 1));
    }
    return replace(value, loaded);
  }

  static #parse(bytes, { $blob }) {
    try {
      return JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(bytes));
    } catch (cause) {
      throw new TransferError(`the blob ${$blob} has the encoding json, but is not JSON`, { cause });
    }
  }

  /** Resolves fields of an item in a stream or list. If that fails, the item keeps its references: it is not lost, and blocks no other. */
  async resolveItem(item, names, signal) {
    const report = (error) => void (signal?.aborted || this.#transport.onError(error));
    const fields = Object.fromEntries(Object.entries(item).filter(([name]) => names.includes(name)));
    return { ...item, ...(await this.resolve(fields, { signal }).catch(report)) };
  }

  /** A long text travels as `data`, because `text` cannot hold a reference. */
  async storePart({ text, data, blob, base64, ...part }, options) {
    if (isLong(text)) [text, data] = [undefined, text];
    if (isLong(base64)) [base64, blob] = [undefined, Uint8Array.from(atob(base64), (character) => character.charCodeAt(0))];
    if (isBinary(blob)) blob = await this.upload(blob, { ...options, mediaType: part.media_type, name: part.filename });
    return { ...part, text, blob, base64, data: await this.store(data, options), metadata: await this.store(part.metadata, options) };
  }

  /** Resolves named values and a list of parts within one budget. The `blob` of a part stays a reference. */
  async resolveWithParts(values, parts, options) {
    const [loaded, fields] = await this.resolve([values, parts.map(({ blob: _, ...part }) => part)], options);
    const content = (value) => (value === undefined ? {} : isLong(value) ? { text: value } : { data: value });
    return [loaded, fields.map(({ data, ...part }, at) => ({ ...part, ...content(data), ...(parts[at].blob && { blob: parts[at].blob }) }))];
  }
}

/** Runs one attempt at a task: sends heartbeats, calls the handler and reports the outcome. It never rejects. */
async function runTask(transport, blobs, work, handler) {
  const [path, cancellation, done] = [`/api/tasks/${segment(work.id)}`, new AbortController(), new AbortController()];
  const { signal } = cancellation;
  const warn = (error) => error.status === 409 || transport.onError(error);
  let [outbox, checkpoints, taskHasEnded, isAccepted, wasRenewed] = [Promise.resolve(), Promise.resolve(), false, false, false];

  /** Retries a conflict, because the node may not have replicated the claim yet. */
  const report = (verb, fields, options, pauseMs = 50) =>
    transport.post(`${path}/${verb}`, { token: work.token, ...fields }, options).catch((error) => {
      if (![404, 409].includes(error.status) || pauseMs > 800 || signal.aborted) throw error;
      return sleep(pauseMs).then(() => report(verb, fields, options, pauseMs * 2));
    });

  /** Reports the result. That of a step waits for space, because the step's effects must not be repeated. */
  async function complete(result) {
    for (let stored; ; await sleep(1_000)) {
      try {
        stored ??= { result: await storeForTask(work, (ack) => blobs.store(result ?? null, { ack })) };
        await report("complete", stored);
        return void (isAccepted = !taskHasEnded);
      } catch (error) {
        if (error.status === 507 && work.execution_id && !signal.aborted) continue;
        if (isTransient(error) || (stored && error instanceof APIError && ![400, 413, 422, 507].includes(error.status))) return warn(error);
        throw new NonRetryableError(`the result cannot be stored: ${error.message}`);
      }
    }
  }

  /** A task that has ended under its handler keeps its concurrency key until the worker confirms that the handler has stopped. */
  async function confirmStop() {
    const options = { retryTimeoutMs: 0 };
    if (!hasEnded(await transport.get(path, {}, options))) return;
    await transport.post(`${path}/fail`, { token: work.token, reason: "the handler has stopped", lost: true }, options);
  }

  /** Sends log lines and output in order. A repeated line does no harm, but repeated output would change the text. */
  function enqueue(verb, fields) {
    const ready = Promise.resolve(fields).catch((error) => void warn(error));
    outbox = outbox.then(() => ready).then((body) => body && report(verb, body, { idempotent: verb === "log", ack: "local" })).catch(warn);
  }

  function output(piece) {
    if (typeof piece === "string") for (const text of split(piece)) enqueue("output", { text });
    else enqueue("output", blobs.store(piece ?? null).then((data) => ({ data })));
  }

  /** Saves checkpoints in the order of the calls, however long their uploads take. */
  async function checkpoint(value = null) {
    task.lastCheckpoint = toPlain(value);
    const stored = storeForTask(work, (ack) => blobs.store(value, { signal, ack }));
    checkpoints = Promise.allSettled([stored, checkpoints]).then(async () => report("checkpoint", { value: await stored }, { signal }));
    await checkpoints;
  }

  /** Renews the lease and schedules the next heartbeat, or cancels the attempt if its claim has ended. */
  async function heartbeat() {
    const options = { ack: "local", timeoutMs: HEARTBEAT_MS, retryTimeoutMs: 0, signal: done.signal };
    let pauseMs = 500;
    try {
      const receipt = await transport.post(`${path}/heartbeat`, { token: work.token }, options);
      wasRenewed = true;
      // A quarter of the lease, clamped because this machine's clock may differ from the node's.
      pauseMs = Math.min(Math.max((Date.parse(receipt.lease_expires_at) - Date.now()) / 4 || HEARTBEAT_MS, 200), HEARTBEAT_MS);
    } catch (error) {
      const now = error.status === 409 && (await transport.get(path, {}, options).catch(() => null));
      // Before the first renewal, a 404 may come from a node that has not replicated the task yet.
      const isDeleted = now ? now.incarnation !== work.incarnation : error.status === 404 && wasRenewed;
      if (isDeleted || (now && (now.status !== "claimed" || now.attempt !== work.attempt))) {
        taskHasEnded = !isDeleted && hasEnded(now);
        cancellation.abort(new DOMException(error.message, "AbortError"));
        // Further heartbeats keep the concurrency key until the handler has stopped.
        if (!work.confirms_stop) return;
      }
    }
    sleep(pauseMs, done.signal).then(() => done.signal.aborted || heartbeat());
  }

  async function ask(question, { timeoutMs } = {}) {
    let page = { more: true };
    const read = (wait_ms) => transport.get(`${path}/events`, { cursor: page.cursor, wait_ms }, { signal });
    await outbox;
    while (page.more) page = await read(0);
    await report("ask", { question: await blobs.store(question, { signal }) }, { signal });
    for (const waitMs of polls(timeoutMs)) {
      page = await read(waitMs);
      const input = page.events.find((event) => event.topic.endsWith(".input"));
      if (input) return blobs.resolve(input.data?.text ?? input.data?.data ?? input.data, { signal });
    }
    throw new DOMException(`the question was not answered within ${timeoutMs} ms`, "TimeoutError");
  }

  const { id, attempt, description, capability, parts = [], metadata = {}, traceparent = null } = work;
  const task = {
    id, attempt, description, capability, traceparent, signal, ask, output, checkpoint,
    executionId: work.execution_id ?? null, conversationId: work.conversation_id ?? null, concurrencyKey: work.concurrency_key ?? null,
    log: (message, level = "info") => void (String(message) && enqueue("log", { level, message: truncate(String(message), 60_000) })),
  };

  // Until the first heartbeat the claim has its full lease, so a crash of the handler would block the task for minutes.
  await heartbeat();
  try {
    signal.throwIfAborted();
    const values = { input: work.input, metadata, lastCheckpoint: work.checkpoint };
    const [{ input, ...loaded }, loadedParts] = await blobs.resolveWithParts(values, parts, { signal });
    const result = await handler(input, Object.assign(task, loaded, { parts: loadedParts }));
    // The result of a cancelled handler may be partial. It is reported only if it can no longer complete the task, because
    // the cluster may have to undo the step.
    if (!taskHasEnded) signal.throwIfAborted();
    await outbox;
    await complete(result);
  } catch (error) {
    const reason = truncate(describe(error), 1_000);
    if (!signal.aborted) task.log(error?.stack || reason, "error");
    await outbox;
    await report("fail", signal.aborted ? { reason, lost: true } : { reason, retry: !(error instanceof NonRetryableError) }).catch(warn);
    if (!signal.aborted) transport.onError(error);
  } finally {
    done.abort();
  }
  if (work.confirms_stop && !isAccepted) await confirmStop().catch(warn);
}

export class Client {
  #transport;
  #blobs;
  #source;
  #forTask;

  constructor(nodes, options = {}) {
    const { agent, token, ack = "peer", retryTimeoutMs = 60_000, maxLoadedBytes = 64 << 20, onError = (error) => console.error(error) } = options;
    const env = globalThis.process?.env ?? {};
    // In a process that does one task for `hypha run`, that task's starters also pay for new work.
    if (!nodes && token === undefined && (!agent || agent === env.HYPHA_AGENT)) this.#forTask = env.HYPHA_TASK || undefined;
    nodes ??= env.HYPHA_NODES || globalThis.location?.origin || "http://127.0.0.1:5000";
    const settings = { agent: agent || env.HYPHA_AGENT, token: token ?? env.HYPHA_TOKEN, ack, retryTimeoutMs, maxLoadedBytes, onError };
    this.#transport = new Transport(typeof nodes === "string" ? nodes.split(",") : nodes, settings);
    this.#blobs = new Blobs(this.#transport);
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

  upload(data, options) {
    return this.#blobs.upload(data, options);
  }

  download(blob, options) {
    return this.#blobs.download(blob, options);
  }

  stream(blob, options) {
    return this.#blobs.stream(blob, options);
  }

  store(value, { signal } = {}) {
    return this.#blobs.store(value, { signal });
  }

  resolve(value, options) {
    return this.#blobs.resolve(value, options);
  }

  async publish(topic, type, data = null, { id = newId(), correlationId } = {}) {
    const event = { id, topic, type, source: this.#source, data: await this.store(data), correlation_id: correlationId };
    return { ...(await this.#transport.post("/api/events", event)), data };
  }

  async events(topic, { types, cursor = "", signal } = {}) {
    const stream = this.#transport.follow({ ...(typeof topic === "string" ? { topic } : topic), types }, cursor, signal);
    await stream.next();
    // Unlike a generator, this iterator can continue after it has thrown.
    const next = async () => {
      const step = await stream.next();
      if (step.value instanceof EventsMissed) throw step.value;
      const value = step.value && (await this.#blobs.resolveItem(step.value, ["data", "payload"], signal));
      return step.done || signal?.aborted ? stream.return() : { value, done: false };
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

  async signals(scope, { pattern, minStrength } = {}) {
    const found = [];
    for await (const signal of this.paginate("/api/signals", { scope, pattern, min_strength: minStrength })) found.push(signal);
    return found;
  }

  async send(to, content, { messageType = "notification", correlationId, priority } = {}) {
    const options = { message_type: messageType, correlation_id: correlationId, priority };
    const message = { id: newId(), sender: this.#source, receiver: to, content: await this.store(content), ...options };
    return { ...(await this.#transport.post("/api/bus/messages", message)), content };
  }

  async receive({ waitMs = 0, limit } = {}) {
    for (const wait_ms of polls(waitMs)) {
      const options = { params: { wait_ms, max: limit }, idempotent: false, ack: "local" };
      const messages = await this.#transport.post(`/api/bus/mailbox/${segment(this.#name)}/take`, undefined, options);
      if (messages.length) return Promise.all(messages.map((message) => this.#blobs.resolveItem(message, ["content"])));
    }
    return [];
  }

  async getContext(key, { namespace = "global" } = {}) {
    return this.resolve(await this.#transport.get(`/api/context/${segment(namespace)}/${segment(key)}`).catch(nullIfNotFound));
  }

  async setContext(key, value, { namespace = "global", ttlMs } = {}) {
    const entry = { value: await this.store(value), ttl_ms: ttlMs };
    return { ...(await this.#transport.json("PUT", `/api/context/${segment(namespace)}/${segment(key)}`, entry)), value };
  }

  async *listContext({ namespace = "global", search, prefix, order } = {}) {
    for await (const entry of this.paginate(`/api/context/${segment(namespace)}`, { q: search, prefix: prefix || null, order })) {
      yield this.#blobs.resolveItem(entry, ["value"]);
    }
  }

  async deleteContext(key, { namespace = "global" } = {}) {
    await this.#transport.json("DELETE", `/api/context/${segment(namespace)}/${segment(key)}`).catch(nullIfNotFound);
  }

  clearContext(namespace, { prefix } = {}) {
    return this.#deleteAll(`/api/context/${segment(namespace)}`, { prefix });
  }

  async #deleteAll(path, params) {
    for (let count = 0; ; ) {
      const { deleted = 0, has_more } = (await this.request("DELETE", path, undefined, { params }).catch(nullIfNotFound)) ?? {};
      count += deleted;
      if (!has_more) return count;
    }
  }

  async postTask(description, input, options = {}) {
    const { id = newId(), to, capability, parts, metadata, attempts, timeoutMs, priority, strict, concurrencyKey, forTask = this.#forTask } = options;
    const assignment = { created_by: this.#source, assigned_to: to, skills_required: capability && [capability] };
    const settings = { max_attempts: attempts, timeout_ms: timeoutMs, priority, strict, concurrency_key: concurrencyKey, for_task: forTask };
    const store = async (ack) => ({
      input: await this.#blobs.store(input, { ack }),
      metadata: await this.#blobs.store(metadata, { ack }),
      parts: parts && (await Promise.all(parts.map((part) => this.#blobs.storePart(part, { ack })))),
    });
    const content = await storeForTask({ strict }, store);
    return this.#resolveTask(await this.#transport.post("/api/tasks", { id, description, ...content, ...assignment, ...settings }));
  }

  async #resolveTask({ result, question, ...task }) {
    const stored = { result, question, ...(task.result_metadata && { result_metadata: task.result_metadata }) };
    const [values, result_parts] = await this.#blobs.resolveWithParts(stored, task.result_parts ?? []);
    return { ...task, ...values, ...(task.result_parts && { result_parts }) };
  }

  async waitForTask(id, { timeoutMs } = {}) {
    for (const wait_ms of polls(timeoutMs)) {
      const task = await this.#transport.get(`/api/tasks/${segment(id)}`, { wait_ms });
      if (hasEnded(task) || task.question != null) return this.#resolveTask(task);
    }
    throw new DOMException(`task ${id} has not ended within ${timeoutMs} ms`, "TimeoutError");
  }

  async answer(id, answer, { step } = {}) {
    const body = typeof answer === "string" && !isLarge(answer) ? { text: answer } : { data: await this.store(answer) };
    await this.#transport.post(`/api/tasks/${segment(id)}/input`, { ...body, step }, { idempotent: step !== undefined });
  }

  async sendMessage({ execution, task }, data, { topic, id = newId() } = {}) {
    if (!execution === !task) throw new TypeError("recipient: expected { execution: ID } or { task: ID }");
    const path = `/api/${task ? "tasks" : "executions"}/${segment(task || execution)}/messages`;
    await this.#transport.post(path, { data: await this.store(data), topic, id });
  }

  cancelTask(id) {
    return this.#transport.json("DELETE", `/api/tasks/${segment(id)}`);
  }

  async deleteTask(id) {
    await this.#deleteAll("/api/tasks", { id });
  }

  async deleteTasks(before, { status, capability, agent } = {}) {
    return this.#deleteAll("/api/tasks", { end_at: before.toISOString(), status, skill: capability, agent_id: agent });
  }

  async work(handler, { capabilities = [], description, concurrency = 1, clusterConcurrency, signal } = {}) {
    const [transport, running] = [this.#transport, new Set()];
    const manifest = { status: "active", capabilities, description, cluster_concurrency: clusterConcurrency };
    try {
      for (let isRegistered = false; !signal?.aborted; ) {
        try {
          if (!isRegistered) await transport.json("PUT", `/api/agents/${segment(this.#name)}`, manifest, { signal });
          isRegistered = true;
          // This poll is short and is never aborted, because a task in a lost response stays claimed until its lease ends.
          const claim = { max: concurrency - running.size, wait_ms: 2_000 };
          for (const work of await transport.post("/api/tasks/claim", claim, { idempotent: false, ack: "local", retryTimeoutMs: 0 })) {
            const run = runTask(transport, this.#blobs, work, handler).finally(() => running.delete(run));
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

  async start(workflow, input, { id = newId(), labels, timeoutMs, concurrencyKey, conversationId, forTask = this.#forTask } = {}) {
    const settings = { timeout_ms: timeoutMs, concurrency_key: concurrencyKey, conversation_id: conversationId, for_task: forTask };
    const body = { id, input: await this.store(input), labels, ...settings };
    return this.#transport.post(`/api/workflows/${segment(workflow)}/execute`, body, { params: { wait_ms: 0 } });
  }

  async result(id, { timeoutMs } = {}) {
    for (const wait_ms of polls(timeoutMs)) {
      const execution = await this.#transport.get(`/api/executions/${segment(id)}`, { wait_ms });
      if (execution.status === "completed") return this.resolve(execution.output);
      if (["running", "paused"].includes(execution.status)) continue;
      throw new ExecutionFailed(`execution ${id} is ${execution.status}: ${execution.error?.message ?? "no reason"}`, { execution });
    }
    throw new DOMException(`execution ${id} has not ended within ${timeoutMs} ms`, "TimeoutError");
  }

  async deleteExecution(id) {
    await this.#deleteAll(`/api/executions/${segment(id)}`);
  }

  async deleteExecutions(before, { workflow, status, label } = {}) {
    return this.#deleteAll("/api/executions", { end_at: before.toISOString(), workflow, status, label });
  }

  async *approvals(execution, { workflow } = {}) {
    for await (const { approvals, ...item } of this.paginate("/api/approvals", { workflow })) {
      if (execution && ![item.execution_id, item.parent_id].includes(execution)) continue;
      for (const approval of approvals) yield this.#blobs.resolveItem({ ...item, ...approval }, ["question"]);
    }
  }

  async #decide({ kind, execution_id, step }, approved, data) {
    if (kind === "question") throw new TypeError("this is a question; use answer(task_id, text, { step })");
    const body = { approved, data: await this.store(data) };
    await this.#transport.post(`/api/executions/${segment(execution_id)}/steps/${segment(step)}/answer`, body);
  }

  approve(approval, data) {
    return this.#decide(approval, true, data);
  }

  reject(approval, data) {
    return this.#decide(approval, false, data);
  }
}
