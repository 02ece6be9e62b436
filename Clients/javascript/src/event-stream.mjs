import { ClusterUnreachable, EventsMissed, isTransient } from "./errors.mjs";
import { withQuery } from "./transport.mjs";
import { onAbort, sleep } from "./waiting.mjs";

/** An idle node sends a cursor every 15 seconds. */
const STREAM_SILENCE_MS = 40_000;

/**
 * @typedef {{ name?: string, id?: string, data: any }} Frame A Server-Sent Event.
 * @typedef {API.Params & { cursor?: string, resumes?: boolean, retryTimeoutMs?: number }} StreamParams A stream that needs no
 * past events should not resume, because a node may refuse a cursor during a partition. `retryTimeoutMs` limits the first connection.
 */

/** @type {(block: string) => Frame} */
function parseFrame(block) {
  const lines = block.split("\n");
  /** @param {string} name */
  const field = (name) => lines.find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
  return { name: field("event"), id: field("id"), data: JSON.parse(field("data") ?? "null") };
}

/**
 * Yields the frames of one connection, and throws when it ends.
 *
 * It ends when the client moves to another node. Otherwise the agent would stay present on a side of a partition to which it
 * sends no requests, and that side would wait for it to speak.
 * @param {import("./transport.mjs").Transport} transport
 * @param {string} node
 * @param {API.Params} params
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<Frame, any>}
 */
async function* readFrames(transport, node, params, signal) {
  const connection = new AbortController();
  const listeners = [onAbort(signal, () => connection.abort()), transport.onMove(() => connection.abort())];
  try {
    const request = { signal: connection.signal, timeoutMs: STREAM_SILENCE_MS };
    const { chunks } = await transport.open(node, withQuery("/api/stream", params), request);
    const decoder = new TextDecoder();
    let rest = "";
    for await (const chunk of chunks) {
      const blocks = (rest + decoder.decode(chunk, { stream: true })).split("\n\n");
      rest = blocks.pop() ?? "";
      yield* blocks.map(parseFrame).filter(({ name }) => name !== "unavailable");
    }
    throw new ClusterUnreachable(`${node} has closed the stream`, { maybeExecuted: true });
  } finally {
    for (const unlisten of listeners) unlisten();
  }
}

/**
 * Yields the frames of `/api/stream`, each with the cursor after it as `id`, and resumes at any node. Each connection
 * begins with a frame named `connected`. It ends when `signal` is aborted or the client is closed.
 * @param {import("./transport.mjs").Transport} transport
 * @param {StreamParams} params
 * @param {AbortSignal} [callerSignal]
 * @returns {AsyncGenerator<Frame, void>}
 */
export async function* followFrames(transport, { cursor = "", resumes = true, retryTimeoutMs, ...filter }, callerSignal) {
  const { signal, end } = transport.activities.begin(callerSignal);
  const params = { agent: transport.settings.agent || null, ...filter };
  try {
    for (let wasOpen = false; !signal.aborted; await sleep(100, signal)) {
      let connection;
      try {
        /** @param {string} node */
        const connect = async (node) => {
          const frames = readFrames(transport, node, { ...params, cursor }, signal);
          return { node, frames, first: await frames.next() };
        };
        connection = await transport.failover(connect, { signal, retryTimeoutMs: wasOpen ? Infinity : retryTimeoutMs });
        wasOpen = true;
        yield { name: "connected", data: null };
        for (let frame = connection.first.value; !signal.aborted; frame = (await connection.frames.next()).value) {
          if (resumes) cursor = frame.id ?? frame.data?.cursor ?? cursor;
          yield { ...frame, id: cursor };
        }
      } catch (error) {
        if (signal.aborted) return;
        if (!connection || !isTransient(error)) throw error;
        transport.leave(connection.node);
      } finally {
        await connection?.frames.return(undefined);
      }
    }
  } finally {
    end();
  }
}

/**
 * Subscribes, and returns an iterator over the items that `convert` makes of the frames. Unlike a generator, it can continue
 * after it has thrown `EventsMissed`.
 * @template T
 * @param {import("./transport.mjs").Transport} transport
 * @param {StreamParams} params
 * @param {AbortSignal | undefined} signal
 * @param {(frame: Frame) => T[] | Promise<T[]>} convert
 * @returns {Promise<AsyncIterableIterator<T>>}
 */
export async function openStream(transport, params, signal, convert) {
  const frames = followFrames(transport, params, signal);
  await frames.next();
  /** @type {T[]} */
  const pending = [];
  /** @type {() => Promise<IteratorResult<T>>} */
  const finish = async () => {
    pending.length = 0;
    await frames.return();
    return { done: true, value: undefined };
  };
  /** @type {AsyncIterableIterator<T>} */
  const iterator = {
    async next() {
      while (!pending.length) {
        const frame = await frames.next();
        if (frame.done) return finish();
        for (const item of await convert(frame.value)) pending.push(item);
      }
      return signal?.aborted ? finish() : { done: false, value: /** @type {T} */ (pending.shift()) };
    },
    return: finish,
    [Symbol.asyncIterator]: () => iterator,
  };
  return iterator;
}

/**
 * Returns the event in a frame with its cursor, as a list of one or none. Throws if the frame reports a gap.
 * @param {Frame} frame
 * @returns {any[]}
 */
export function eventsIn({ name, id, data }) {
  if (name === "resumed" && !data.recovered) throw new EventsMissed("events may be missing", data.gaps);
  return name === "message" ? [{ ...data, cursor: id }] : [];
}
