import { Activities } from "./activities.mjs";
import { CausalTokens } from "./causal-tokens.mjs";
import { APIError, ClusterUnreachable, SingleCopy, UntrustedCertificate, retryRule } from "./errors.mjs";
import { Peers } from "./peers.mjs";
import { platform } from "./platform.mjs";
import { FIRST_PAUSE_MS, LONGEST_PAUSE_MS } from "./retry-table.mjs";
import { currentTraceparent } from "./trace.mjs";
import { findParts, isBinary, toPlain } from "./values.mjs";
import { POLL_MS, onAbort, sleep, unlessAborted } from "./waiting.mjs";

/** A healthy node responds within its --clock-wait and its --ack-timeout, which are 7 seconds together by default. */
export const RESPONSE_MS = 10_000;
/** Reads of these paths continue in a partition, without the client's writes on the other side. */
const SWARM_PATHS = /^\/api\/(agents|chats|presence|rankings|signals|votes)/;
/** With these errors of Node.js, the request was not sent. Browsers do not reveal why a request has failed. */
const NOT_SENT = ["ECONNREFUSED", "ENOTFOUND", "EAI_AGAIN", "UND_ERR_CONNECT_TIMEOUT"];
/** With these errors, Node.js does not trust the authority of a node's certificate. */
const UNTRUSTED = /SELF_SIGNED_CERT|UNABLE_TO_GET_ISSUER_CERT|UNABLE_TO_VERIFY_LEAF_SIGNATURE|CERT_SIGNATURE_FAILURE/;

/**
 * @typedef {Required<Omit<API.ClientOptions, "agent" | "token" | "ack">> & API.ClientOptions} Settings
 * @typedef {{ idempotent?: boolean, retryTimeoutMs?: number, signal?: AbortSignal }} RetryOptions
 * @typedef {{ method?: string, body?: any, signal?: AbortSignal, timeoutMs: number, isTransfer?: boolean }} Outgoing
 * @typedef {Outgoing & { ack?: API.ClientOptions["ack"], mediaType?: string, prefersPeer?: boolean }} Exchange
 * @typedef {import("./peers.mjs").Reply} Reply
 * @typedef {object} RequestOptions
 * @property {API.Params} [params]
 * @property {API.ClientOptions["ack"]} [ack]
 * @property {number} [timeoutMs]
 * @property {boolean} [finishesAttempt] Whether `signal` stops only the retries, so that the outcome of the request is known.
 * @typedef {RequestOptions & RetryOptions} SendOptions
 */

/**
 * Encodes a name as one segment of a path. URLs resolve `.` and `..` even if they are encoded, which would select another route.
 * @param {string} name
 */
export function segment(name) {
  const encoded = encodeURIComponent(name);
  if (["", ".", ".."].includes(encoded)) throw new TypeError(`the name "${name}" cannot be part of a URL; choose another name`);
  return encoded;
}

/**
 * @param {string} path
 * @param {API.Params} params
 */
export function withQuery(path, params = {}) {
  // Without the slash, a path such as "@example.org" would send the token to another host.
  if (!path.startsWith("/")) throw new TypeError(`path: expected a path such as /api/agents, found ${path}`);
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(params)) if (value != null) query.set(name, String(value));
  return String(query) ? path + (path.includes("?") ? "&" : "?") + query : path;
}

/** Sends requests to one node until that fails or has no peer, and then to another. */
export class Transport {
  activities = new Activities();
  #tokens = new CausalTokens();
  /** The URLs of the nodes, with the current one first. */
  #nodes;
  /** @type {Set<() => void>} */
  #moveListeners = new Set();
  /**
   * The holder of the token, once a request has needed it.
   * @type {string | undefined}
   */
  #holder;

  /**
   * @param {readonly string[]} nodes
   * @param {Settings} settings
   */
  constructor(nodes, settings) {
    const addresses = nodes.map((node) => node.trim().replace(/\/+$/, ""));
    this.#nodes = addresses.map((node) => (node.includes("://") ? node : `http://${node}`));
    this.settings = settings;
    this.peers = new Peers({
      nodes: () => this.#nodes,
      move: (from, to) => this.leave(from, to),
      forgetTokens: (node) => this.#tokens.forget(node),
      sendOnce: (node, { method, path, body }, tokens) => {
        return this.#exchange(node, path, { method, body, mediaType: body && "application/json", timeoutMs: RESPONSE_MS }, tokens);
      },
      warn: (error) => settings.onError(error),
    });
  }

  /** The name of the client's agent, or else of its token's holder, if that is known. */
  get knownAgent() {
    return this.settings.agent || this.#holder;
  }

  /** @param {RetryOptions} [options] */
  async #identify(options) {
    if (!this.knownAgent && this.settings.token) {
      const { agent_id, subject } = await this.get("/api/access/me", {}, options);
      this.#holder = agent_id || subject;
    }
    return this.knownAgent;
  }

  /**
   * Returns the name of the client's agent, for requests that need one.
   * @param {RetryOptions} [options]
   */
  async agent(options) {
    const name = await this.#identify(options);
    if (!name) throw new TypeError('this needs the name of an agent: pass { agent: "NAME" } to the client');
    return name;
  }

  /** Returns the author of the client's events, messages and tasks. */
  async source() {
    return (await this.#identify()) || "javascript";
  }

  /**
   * Moves to another node, by default the next, unless a concurrent request has already left `node`.
   * @param {string} node
   */
  leave(node, to = this.#nodes[1]) {
    if (this.#nodes[0] !== node || this.#nodes.length === 1) return;
    const index = this.#nodes.indexOf(to, 1);
    this.#nodes = [...this.#nodes.slice(index), ...this.#nodes.slice(0, index)];
    if (this.peers.singleCopies.hasIrreplaceable(node)) {
      this.settings.onError(new SingleCopy(`only ${node} has some writes that cannot be sent again; they are lost unless it returns`));
    }
    for (const listener of this.#moveListeners) listener();
  }

  /**
   * Calls `listener` whenever the client moves to another node. Returns a function that removes it.
   * @param {() => void} listener
   */
  onMove(listener) {
    this.#moveListeners.add(listener);
    return () => this.#moveListeners.delete(listener);
  }

  /**
   * Runs `attempt` until it succeeds, as the table of retries says (`retryRule`).
   * @template T
   * @param {(node: string) => Promise<T>} attempt
   * @param {RetryOptions} options
   * @returns {Promise<T>}
   */
  async failover(attempt, { idempotent = true, retryTimeoutMs = this.settings.retryTimeoutMs, signal }) {
    const deadline = Date.now() + retryTimeoutMs;
    for (let failures = 0, untrusted = 0, pauseMs = FIRST_PAUSE_MS, maybeExecuted = false; ; ) {
      signal?.throwIfAborted();
      const node = this.#nodes[0];
      try {
        const resending = this.peers.resend(node);
        await (signal ? unlessAborted(resending, signal) : resending);
        return await attempt(node);
      } catch (error) {
        signal?.throwIfAborted();
        if (error instanceof UntrustedCertificate && ++untrusted < this.#nodes.length) {
          this.leave(node);
          continue;
        }
        const { mayHaveRun, changesNode, wait } = retryRule(error);
        if (wait === "never") throw error;
        maybeExecuted ||= mayHaveRun;
        if (error instanceof ClusterUnreachable) error.maybeExecuted = maybeExecuted;
        if (changesNode) {
          this.leave(node);
          failures += 1;
        }
        const hasTriedAll = !changesNode || failures >= this.#nodes.length;
        if ((maybeExecuted && !idempotent) || (hasTriedAll && Date.now() >= deadline)) throw error;
        if (changesNode && failures % this.#nodes.length !== 0) continue;
        const wantedMs = (wait === "retryAfter" && error instanceof APIError && error.retryAfterMs) || 0;
        await sleep(Math.min(wantedMs + pauseMs * (0.5 + Math.random() / 2), Math.max(0, deadline - Date.now())), signal);
        pauseMs = Math.min(pauseMs * 2, LONGEST_PAUSE_MS);
      }
    }
  }

  /**
   * Like `failover`, but avoids a node without a peer.
   * @param {import("./single-copies.mjs").Write} write
   * @param {(node: string, prefersPeer: boolean) => Promise<Reply>} attempt
   * @param {RetryOptions} options
   * @returns {Promise<Reply>}
   */
  async preferPeer(write, attempt, { idempotent = true, retryTimeoutMs = this.settings.retryTimeoutMs, signal }) {
    const deadline = Date.now() + retryTimeoutMs;
    const wantsPeer = (this.settings.ack ?? "peer") === "peer" && (write.method !== "GET" || this.#nodes.length > 1);
    /** @type {string | undefined} */
    let refusedBy;
    /** @param {string} node */
    const attemptAt = async (node) => {
      const mayBeAlone = refusedBy !== undefined || this.peers.singleCopies.accepts(node);
      try {
        const reply = await attempt(node, wantsPeer && !mayBeAlone);
        if (wantsPeer) this.peers.note({ ...write, idempotent }, node, reply, mayBeAlone);
        return reply;
      } catch (error) {
        if (mayBeAlone || !(error instanceof APIError && error.code === "unavailable" && error.field === "Prefer")) throw error;
        refusedBy = node;
        return null;
      }
    };
    for (;;) {
      const reply = await this.failover(attemptAt, { idempotent, retryTimeoutMs: deadline - Date.now(), signal });
      if (reply) return reply;
      await this.peers.seek(refusedBy ?? "");
    }
  }

  /** @param {string} node */
  async #responds(node) {
    const response = await fetch(`${node}/health`, { signal: platform.AbortSignal.timeout(POLL_MS) }).catch(() => null);
    return Boolean(await response?.text().catch(() => null));
  }

  /**
   * Makes one attempt at a request. Returns a successful response and the chunks of its body, which the caller must read
   * to the end or `return`.
   * @param {string} node
   * @param {string} path
   * @param {Outgoing & { headers?: Record<string, string> }} request
   */
  async open(node, path, request) {
    const parts = this.#fetch(node, path, request);
    const response = /** @type {Response} */ ((await parts.next()).value);
    return { response, chunks: /** @type {AsyncGenerator<Uint8Array, void>} */ (parts) };
  }

  /**
   * Yields a successful response, and then the chunks of its body. Each must arrive within `timeoutMs`. The response to a
   * transfer takes as long as its blob needs, so it is awaited while the node responds to other requests.
   * @param {string} node
   * @param {string} path
   * @param {Outgoing & { headers?: Record<string, string> }} request
   * @returns {AsyncGenerator<Response | Uint8Array, void>}
   */
  async *#fetch(node, path, { method, headers = {}, body, signal, timeoutMs, isTransfer }) {
    const [{ agent, token }, traceparent] = [this.settings, currentTraceparent()];
    if (agent) headers["Hypha-Agent"] = encodeURIComponent(agent);
    if (token) headers.Authorization = `Bearer ${token}`;
    if (traceparent) headers.traceparent = traceparent;
    // Built before the `try`, so that an invalid token or method is not mistaken for a network error.
    const { url } = new Request(node + path, { method, headers, body: body && "" });
    // Unless redirects are errors and there is no window, Node.js keeps a copy of the whole upload in memory.
    /** @type {RequestInit & { duplex?: "half" }} */
    const mode = isTransfer ? { redirect: "error", window: null, duplex: "half", cache: "no-store" } : { redirect: "manual" };
    const connection = new AbortController();
    const unlisten = onAbort(signal, () => connection.abort());
    /** @type {<T>(promise: Promise<T>, isPatient?: boolean) => Promise<T>} */
    const inTime = (promise, isPatient) => {
      let isPending = true;
      const check = async () => {
        if (!(isPatient && (await this.#responds(node))) && isPending) connection.abort(new Error("timeout"));
      };
      const timer = setInterval(check, timeoutMs);
      // In Node.js 20, the read of an aborted response may never settle.
      return unlessAborted(promise, connection.signal).finally(() => {
        isPending = false;
        clearInterval(timer);
      });
    };
    try {
      const response = await inTime(fetch(url, { method, headers, body, ...mode, signal: connection.signal }), isTransfer);
      if (!response.ok) throw new APIError(response, (await inTime(response.json()).catch(() => null)) ?? {});
      yield response;
      const reader = response.body?.getReader();
      while (reader) {
        const chunk = await inTime(reader.read());
        if (chunk.done) break;
        yield chunk.value;
      }
    } catch (/** @type {any} */ error) {
      if (error instanceof APIError) throw error;
      const reason = error.cause?.code ?? error.message;
      if (UNTRUSTED.test(reason)) throw new UntrustedCertificate(node, reason);
      throw new ClusterUnreachable(`cannot reach ${node}: ${reason}`, { maybeExecuted: !NOT_SENT.includes(reason) });
    } finally {
      unlisten();
      connection.abort();
    }
  }

  /**
   * Makes one attempt at a request, and returns the JSON and the headers of its response.
   * @param {string} node
   * @param {string} path
   * @param {Exchange} request
   * @returns {Promise<Reply>}
   */
  async exchange(node, path, request) {
    try {
      return await this.#exchange(node, path, request, this.#tokens.all);
    } catch (error) {
      if (!(error instanceof APIError && error.code === "clock_not_reached" && SWARM_PATHS.test(path))) throw error;
      return this.#exchange(node, path, request, []);
    }
  }

  /**
   * @param {string} node
   * @param {string} path
   * @param {Exchange} request
   * @param {string[]} sent The causal tokens to send.
   * @returns {Promise<Reply>}
   */
  async #exchange(node, path, { ack = this.settings.ack, mediaType, prefersPeer, ...request }, sent) {
    /** @type {Record<string, string>} */
    const headers = { "Hypha-Ack": ack ?? "peer" };
    // A live topic stores nothing, so the default level must not apply to it.
    const preferences = [!ack && path === "/api/events" && "handling=lenient", prefersPeer && "peer"].filter(Boolean);
    if (preferences.length) headers.Prefer = preferences.join(", ");
    if (mediaType) headers["Content-Type"] = mediaType;
    if (sent.length) headers["Hypha-Clock"] = sent.join(",");
    const { response, chunks } = await this.open(node, path, { ...request, headers });
    const decoder = new TextDecoder();
    let text = "";
    for await (const chunk of chunks) text += decoder.decode(chunk, { stream: true });
    this.#tokens.keep(response.headers, { node, sent, isRead: request.method === "GET" });
    return { json: text ? JSON.parse(text) : null, status: response.status, headers: response.headers };
  }

  /**
   * Returns the JSON and the headers of a response. The request counts as idempotent by default.
   * @param {string} method
   * @param {string} path
   * @param {any} [json]
   * @param {SendOptions} options
   */
  async #send(method, path, json, { params, ack, timeoutMs, finishesAttempt, ...retry } = {}) {
    if (findParts(toPlain(json), isBinary).length) {
      throw new TypeError(`${method} ${path}: JSON cannot hold binary data; pass it through store()`);
    }
    timeoutMs ??= RESPONSE_MS + Number(params?.wait_ms ?? json?.wait_ms ?? 0);
    const [target, body] = [withQuery(path, params), JSON.stringify(json)];
    const signal = finishesAttempt ? undefined : retry.signal;
    const request = { method, body, mediaType: body && "application/json", ack, timeoutMs, signal };
    const write = { method, path: target, body };
    return this.preferPeer(write, (node, prefersPeer) => this.exchange(node, target, { ...request, prefersPeer }), retry);
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {unknown} [body]
   * @param {SendOptions} [options]
   */
  async json(method, path, body, options) {
    return (await this.#send(method, path, body, options)).json;
  }

  /**
   * @param {string} path
   * @param {API.Params} [params]
   * @param {SendOptions} [options]
   */
  get(path, params, options) {
    return this.json("GET", path, undefined, { params, ...options });
  }

  /**
   * @param {string} path
   * @param {unknown} [body]
   * @param {SendOptions} [options]
   */
  post(path, body, options) {
    return this.json("POST", path, body, options);
  }

  /**
   * Yields the items on all pages of a list.
   * @param {string} path
   * @param {API.Params} [params]
   * @returns {AsyncGenerator<any, void>}
   */
  async *paginate(path, params) {
    for (let next = withQuery(path, params); next; ) {
      const { json, headers } = await this.#send("GET", next);
      yield* json;
      next = headers.get("Link")?.match(/<([^>]*)>; *rel="next"/)?.[1] ?? "";
    }
  }
}
