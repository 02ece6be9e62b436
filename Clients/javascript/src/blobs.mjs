import { TransferError, hasStatus, isTransient } from "./errors.mjs";
import { IS_BROWSER } from "./platform.mjs";
import { RESPONSE_MS, withQuery } from "./transport.mjs";
import { collect, findParts, isBinary, isContainer, isLarge, isLong, isReference, replaceParts, toPlain } from "./values.mjs";

/** Moved values can contain others, and readers follow this many levels. */
const MAX_DEPTH = 8;

/**
 * Uploads the blobs of a strict task at the level `majority`, which a cluster without data directories refuses.
 * @template T
 * @param {{ strict?: boolean }} task
 * @param {(ack?: "majority") => Promise<T>} store
 */
export function storeForTask({ strict }, store) {
  return strict ? store("majority").catch((error) => (hasStatus(error, 409) ? store() : Promise.reject(error))) : store();
}

/** @type {(value: unknown) => string[]} */
const digestsIn = (value) => findParts(value, isReference).flatMap(({ $blob, contains }) => [$blob, ...digestsIn(contains)]);

/**
 * @param {Uint8Array} bytes
 * @param {API.BlobReference} blob
 */
function parseMovedValue(bytes, { $blob }) {
  try {
    return JSON.parse(new TextDecoder("utf-8", { fatal: true }).decode(bytes));
  } catch (cause) {
    throw new TransferError(`the blob ${$blob} has the encoding json, but is not JSON`, { cause });
  }
}

/** Transfers blobs, and moves values into and out of them (docs/reference/blobs.md). */
export class Blobs {
  #transport;
  /** @type {Set<Promise<unknown>>} */
  #uploads = new Set();
  /** A browser opens six connections to a node, and heartbeats and health checks need some of them. */
  #maxUploads = IS_BROWSER ? 3 : 64;

  /** @param {import("./transport.mjs").Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /** @type {API.Client["upload"]} */
  async upload(data, options = {}) {
    let { mediaType, name, digest, ack, signal } = options;
    if (data instanceof Blob) [mediaType, name] = [mediaType ?? data.type, name ?? Reflect.get(data, "name")];
    mediaType ||= typeof data === "string" ? "text/plain; charset=utf-8" : "application/octet-stream";
    /** @type {{ stream?: unknown, error?: Error, readError?: unknown }} */
    const last = {};

    /** Opens the stream only once a node takes its bytes. Reading one twice would upload just its remainder. */
    async function* read() {
      try {
        /** @type {any} */
        const stream = typeof data === "function" ? await data() : data;
        if (!stream?.[Symbol.asyncIterator]) throw new TypeError("data: expected a text, binary data or an iterable stream");
        if (stream === last.stream) {
          const advice = "to retry uploads, pass a function that opens the stream";
          throw new TransferError(`${last.error?.message}; ${advice}`, { cause: last.error });
        }
        last.stream = stream;
        for await (const chunk of stream) {
          const isChunk = typeof chunk === "string" || chunk instanceof Uint8Array;
          if (!isChunk) throw new TypeError("data: expected chunks of bytes or text");
          if (chunk.length) yield chunk;
        }
      } catch (error) {
        last.readError = error;
        throw error;
      }
    }

    let whole = typeof data === "string" || isBinary(data) ? new Blob([data]) : null;
    // Browsers cannot stream a request over HTTP/1.1.
    if (IS_BROWSER) whole ??= new Blob(await collect(read()));
    const request = { method: "POST", mediaType, ack, signal, timeoutMs: RESPONSE_MS, isTransfer: true };
    const path = withQuery("/api/blobs", { digest });
    // A node that refuses an upload may have consumed a part of its stream.
    const isRepeatable = Boolean(whole) || typeof data === "function";
    /** @type {(node: string, prefersPeer: boolean) => Promise<import("./peers.mjs").Reply>} */
    const attempt = (node, prefersPeer) =>
      this.#transport.exchange(node, path, { ...request, prefersPeer: prefersPeer && isRepeatable, body: whole ?? read() }).catch((error) => {
        last.error = error;
        throw last.readError ?? error;
      });
    while (this.#uploads.size >= this.#maxUploads) await Promise.race(this.#uploads).catch(() => {});
    /** @type {Promise<{ json: API.BlobReference }>} */
    const running = this.#transport.preferPeer({ method: "POST", path }, attempt, { signal }).finally(() => this.#uploads.delete(running));
    this.#uploads.add(running);
    return { ...(await running).json, media_type: mediaType, ...(name && { name }) };
  }

  /** @type {API.Client["stream"]} */
  async *stream(blob, options = {}) {
    let { start = 0, end, signal } = options;
    const [transport, $blob] = [this.#transport, typeof blob === "string" ? blob : blob?.$blob];
    if (!isReference({ $blob })) throw new TypeError("blob: expected a reference, or a digest that begins with sha256:");
    if (![start, end ?? 0].every(Number.isSafeInteger) || start < 0 || (end ?? start) < start) {
      throw new RangeError(`expected integers with 0 <= start <= end, found ${start} and ${end}`);
    }
    /**
     * Waits for the first chunk, so that each attempt either makes progress or counts as a failure.
     * @param {string} node
     */
    const open = async (node) => {
      /** @type {Record<string, string>} */
      const headers = start || end ? { Range: `bytes=${start}-${end ? end - 1 : ""}` } : {};
      const request = { headers, signal, timeoutMs: RESPONSE_MS, isTransfer: true };
      const { response, chunks } = await transport.open(node, `/api/blobs/${$blob}`, request);
      if (!headers.Range || response.status === 206) return { node, chunks, first: await chunks.next() };
      await chunks.return();
      throw new TransferError(`${node} has ignored the header Range; check its proxy`);
    };
    while (start !== end) {
      const { node, chunks, first } = await transport.failover(open, { signal });
      try {
        for (let step = first; !step.done; step = await chunks.next()) {
          start += step.value.length;
          yield step.value;
        }
        return;
      } catch (error) {
        signal?.throwIfAborted();
        if (!isTransient(error)) throw error;
        transport.leave(node);
      } finally {
        await chunks.return();
      }
    }
  }

  /**
   * Counts the received bytes against `budget`, because a reference need not state its size.
   * @param {API.BlobReference | string} blob
   * @param {API.DownloadOptions} [options]
   */
  async download(blob, options, budget = { bytes: Infinity }) {
    const chunks = [];
    for await (const chunk of this.stream(blob, options)) {
      budget.bytes -= chunk.length;
      if (budget.bytes < 0) {
        const digest = typeof blob === "string" ? blob : blob.$blob;
        throw new TransferError(`the blob ${digest} is too large to load; raise maxLoadedBytes`);
      }
      chunks.push(chunk);
    }
    return new Uint8Array(await new Blob(chunks).arrayBuffer());
  }

  /**
   * @param {unknown} given
   * @param {API.UploadOptions} [options]
   * @returns {Promise<unknown>}
   */
  async store(given, options) {
    if (given === undefined) return given;
    const [plain, references] = [toPlain(given), new Map()];
    if (plain === undefined) throw new TypeError(`JSON cannot represent this ${typeof given}`);
    for (const data of findParts(plain, isBinary)) {
      references.set(data, { ...(await this.upload(data, options)), ...(!(data instanceof Blob) && { encoding: "bytes" }) });
    }
    const value = replaceParts(plain, references);
    if (!isLarge(value)) return value;
    // Where possible only the large fields move, so that filters and expressions can still read the others.
    const fields = isContainer(value) && !Array.isArray(value) && Object.entries(value);
    if (!fields || isLarge(Object.fromEntries(fields.filter(([, field]) => !isLarge(field))))) return this.#move(value, options);
    for (const entry of fields) if (isLarge(entry[1])) entry[1] = await this.#move(entry[1], options);
    return Object.fromEntries(fields);
  }

  /**
   * Nodes never look inside a blob, so `contains` repeats the value's references to keep their blobs alive.
   * @param {unknown} value
   * @param {API.UploadOptions} [options]
   */
  async #move(value, options) {
    const contains = [...new Set(digestsIn(value))].map(($blob) => ({ $blob }));
    const reference = await this.upload(JSON.stringify(value), { ...options, mediaType: "application/json" });
    return { ...reference, encoding: "json", ...(contains.length && { contains }) };
  }

  /**
   * @param {unknown} value
   * @param {{ signal?: AbortSignal }} options
   * @returns {Promise<any>}
   */
  async resolve(value, { signal } = {}, budget = { bytes: this.#transport.settings.maxLoadedBytes }, depth = 0) {
    const loaded = new Map();
    for (const blob of findParts(value, isReference).filter(({ encoding }) => ["json", "bytes"].includes(encoding))) {
      if (depth === MAX_DEPTH) throw new TransferError(`the blob ${blob.$blob} is nested in ${depth} others; flatten the value`);
      const bytes = await this.download(blob, { signal }, budget);
      if (blob.encoding === "bytes") loaded.set(blob, bytes);
      else loaded.set(blob, await this.resolve(parseMovedValue(bytes, blob), { signal }, budget, depth + 1));
    }
    return replaceParts(value, loaded);
  }

  /**
   * Resolves fields of an item in a stream or list. If that fails, the item keeps its references: it is not lost, and blocks
   * no other.
   * @template {object} Item
   * @param {Item} item
   * @param {string[]} names
   * @param {AbortSignal} [signal]
   * @returns {Promise<Item>}
   */
  async resolveItem(item, names, signal) {
    const fields = Object.fromEntries(Object.entries(item).filter(([name]) => names.includes(name)));
    try {
      return { ...item, ...(await this.resolve(fields, { signal })) };
    } catch (error) {
      if (!signal?.aborted) this.#transport.settings.onError(error);
      return item;
    }
  }

  /**
   * A long text travels as `data`, because `text` cannot hold a reference.
   * @param {API.Part<API.BlobReference | API.Binary>} part
   * @param {API.UploadOptions} options
   */
  async storePart({ text, data, blob, base64, ...part }, options) {
    if (isLong(text)) [text, data] = [undefined, text];
    if (base64 && isLong(base64)) [base64, blob] = [undefined, Uint8Array.from(atob(base64), (byte) => byte.charCodeAt(0))];
    if (isBinary(blob)) blob = await this.upload(blob, { ...options, mediaType: part.media_type, name: part.filename });
    const stored = { data: await this.store(data, options), metadata: await this.store(part.metadata, options) };
    return { ...part, text, blob, base64, ...stored };
  }

  /**
   * Resolves named values and a list of parts within one budget. The `blob` of a part stays a reference.
   * @template {object} Values
   * @param {Values} values
   * @param {API.Part[]} parts
   * @param {{ signal?: AbortSignal }} [options]
   * @returns {Promise<[Values, API.Part[]]>}
   */
  async resolveWithParts(values, parts, options) {
    /** @type {[Values, API.Part[]]} */
    const [loaded, fields] = await this.resolve([values, parts.map(({ blob: _, ...part }) => part)], options);
    /** @type {(value: any) => API.Part} */
    const content = (value) => (value === undefined ? {} : isLong(value) ? { text: value } : { data: value });
    /** @type {(part: API.Part) => API.Part} */
    const file = ({ blob }) => (blob ? { blob } : {});
    return [loaded, fields.map(({ data, ...part }, at) => ({ ...part, ...content(data), ...file(parts[at]) }))];
  }
}
