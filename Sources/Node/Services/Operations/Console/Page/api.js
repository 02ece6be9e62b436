// Requests to the cluster's public API, with the viewer's token. If a node does not respond, the next one takes over.

const TOKEN_KEY = "hypha-token";
const TIMEOUT_MS = 10_000;

export class APIError extends Error {
  /** `status` is 0 if no node has responded. Some errors have a stable `reason`, and as `cause` their message without its advice. */
  constructor(message, status, { reason, cause } = {}) {
    super(message);
    Object.assign(this, { status, reason, cause });
  }
}

/** Only this tab keeps the token. */
export let token = sessionStorage.getItem(TOKEN_KEY) ?? "";

export function setToken(newToken) {
  sessionStorage.setItem(TOKEN_KEY, (token = newToken));
}

const origin = new URL(".", location.href).href.replace(/\/$/, "");
/** The nodes to try. The first one is in use. */
let nodes = [origin];
/** Aborts the requests to the node in use when the page leaves it. */
let connection = new AbortController();

export const currentNode = () => nodes[0];

/**
 * Whether the token may go to the address of a member that does not respond. Another program may have taken that address,
 * and only TLS would reveal it. The viewer has chosen the page's own address.
 */
export const isSafeWhileSilent = (url) => !token || url.startsWith("https:") || url === origin;

/** Sets the nodes to which the page may fail over, the preferred ones first. */
export function learnNodes(urls) {
  nodes = [...new Set([nodes[0], ...urls, origin])];
}

/** Moves to the next node, unless a concurrent request has already left `node`. */
export function leave(node) {
  if (nodes[0] !== node || nodes.length === 1) return;
  nodes = [...nodes.slice(1), ...[node].filter(isSafeWhileSilent)];
  connection.abort();
  connection = new AbortController();
}

/** Calls `listener` when the page leaves the current node, unless `signal` is aborted first. */
export const onLeave = (listener, signal) => connection.signal.addEventListener("abort", listener, { once: true, signal });

/** A path of the API. Requests accept nothing else, so a name from an agent cannot choose another route. */
class Path {
  constructor(text, isValid) {
    Object.assign(this, { text, isValid });
  }

  /** Adds query parameters, except those that are null or empty. */
  with(parameters) {
    const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => (value ?? "") !== "")));
    return query ? new Path(this.text + (this.text.includes("?") ? "&" : "?") + query, this.isValid) : this;
  }
}

/** A template tag that makes each value one segment of a path: api`/api/tasks/${id}`. */
export function api(parts, ...values) {
  const segments = values.map((value) => encodeURIComponent(String(value).toWellFormed()));
  // Browsers resolve these segments even if they are percent-encoded (URL standard, section 4.1).
  return new Path(String.raw(parts, ...segments), !segments.some((segment) => ["", ".", ".."].includes(segment)));
}

/** Parses JSON. The numbers that `isKept` selects keep their text, and are then no longer numbers. Older browsers lack this. */
const parseKeeping = (text, isKept) =>
  JSON.parse(text, JSON.rawJSON && ((_, value, { source }) => (typeof value === "number" && isKept(value, source) ? JSON.rawJSON(source) : value)));

/** For data that is shown. It keeps integers that a double cannot hold. */
export const parse = (text) => (/[:,[]\s*-?\d{16}/.test(text) ? parseKeeping(text, (value) => Math.abs(value) > Number.MAX_SAFE_INTEGER) : JSON.parse(text));

/** For data that is written back. Every number stays as it is, so `1.0` does not become `1`. */
export const parseExactly = (text) => parseKeeping(text, (value, source) => String(value) !== source);

/** Reads a body into a `Blob`, which the browser can keep on its disk. */
async function readBinary(response, { maxBytes = Infinity, onProgress }, onChunk) {
  let receivedBytes = 0;
  const transform = (chunk, output) => {
    onChunk();
    onProgress((receivedBytes += chunk.length));
    if (receivedBytes > maxBytes) output.terminate();
    else output.enqueue(chunk);
  };
  const blob = await new Response(response.body.pipeThrough(new TransformStream({ transform }))).blob();
  if (receivedBytes > maxBytes) throw new APIError("This is too large to show. Download it.", 413);
  return blob;
}

async function send(node, method, path, { body, headers, binary, keepalive, timeoutMs = TIMEOUT_MS }) {
  binary?.signal.throwIfAborted();
  const timeout = new AbortController();
  const abort = () => timeout.abort();
  let timer = setTimeout(abort, timeoutMs);
  const restartTimer = () => {
    clearTimeout(timer);
    timer = setTimeout(abort, timeoutMs);
  };
  binary?.signal.addEventListener("abort", abort, { signal: timeout.signal });
  if (node === nodes[0]) onLeave(abort, timeout.signal);
  try {
    const response = await fetch(node + path.text, {
      method,
      headers: { ...headers, ...(body && { "Content-Type": "application/json" }), ...(token && { Authorization: `Bearer ${token}` }) },
      body: body && JSON.stringify(body),
      redirect: "error",
      cache: "no-store",
      keepalive,
      signal: timeout.signal,
    });
    return binary && response.ok ? { blob: await readBinary(response, binary, restartTimer) } : { response, text: await response.text() };
  } catch (error) {
    if (error instanceof APIError || binary?.signal.aborted) throw error;
    throw new APIError(method === "GET" ? "No node responds." : "The node did not respond. Check whether the change was made.", 0);
  } finally {
    clearTimeout(timer);
    abort();
  }
}

/**
 * Sends a request, and returns its `data`, its `text`, its `etag` and the cursor of the `next` page. Throws an `APIError`.
 *
 * A read that gets no response is repeated at up to two other nodes, unless `at` names its node. A write is never repeated.
 * With the option `binary: {signal, onProgress, maxBytes}`, `data` is a `Blob`, and the timeout applies to each of its chunks.
 * With `keepalive`, the request outlives the page.
 */
export async function request(method, path, options = {}) {
  if (!path.isValid) throw new APIError("A browser cannot request an object with this name. Use the command line.", 400);
  for (let attempt = 1; ; attempt += 1) {
    const node = options.at ?? nodes[0];
    try {
      const { response, text, blob } = await send(node, method, path, options);
      if (blob) return { data: blob };
      const data = response.headers.get("Content-Type")?.includes("json") && text ? parse(text) : text;
      if (!response.ok) throw new APIError(data?.message ?? `HTTP ${response.status}`, response.status, { ...data });
      const next = response.headers.get("Link")?.match(/[?&]cursor=([^&>]+)/)?.[1];
      return { data, text, etag: response.headers.get("ETag"), next: next && decodeURIComponent(next) };
    } catch (error) {
      if (error.status !== 0 || options.at) throw error;
      leave(node);
      if (method !== "GET" || attempt >= Math.min(nodes.length, 3)) throw error;
    }
  }
}

/** Whether a server responds at `url`, although it may not let this page read the response. No token is sent. */
export const responds = (url, timeoutMs) =>
  fetch(`${url}/health`, { method: "HEAD", mode: "no-cors", cache: "no-store", signal: AbortSignal.timeout(timeoutMs) }).then(() => true, () => false);

/** A UUID. Pages without HTTPS have no `crypto.randomUUID`. */
export const newId = () =>
  "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, () => (crypto.getRandomValues(new Uint8Array(1))[0] & 15).toString(16));
