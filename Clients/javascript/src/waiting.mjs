import { newAsyncStorage } from "./platform.mjs";

/** The longest wait in one request. A long poll and a frozen node look the same until it ends. */
export const POLL_MS = 5_000;

/**
 * Calls `callback` once, when `signal` is aborted. Returns a function that removes the listener.
 * @param {AbortSignal | undefined} signal
 * @param {() => void} callback
 */
export function onAbort(signal, callback) {
  if (signal?.aborted) callback();
  else signal?.addEventListener("abort", callback, { once: true });
  return () => signal?.removeEventListener("abort", callback);
}

/**
 * Resolves after `ms`, or earlier when `signal` is aborted.
 * @param {number} ms
 * @param {AbortSignal} [signal]
 */
export async function sleep(ms, signal) {
  let timer;
  let unlisten = () => {};
  await new Promise((resolve) => {
    timer = setTimeout(resolve, ms);
    unlisten = onAbort(signal, () => resolve(undefined));
  });
  clearTimeout(timer);
  unlisten();
}

/**
 * Settles like `promise`, or rejects as soon as `signal` is aborted.
 * @template T
 * @param {Promise<T>} promise
 * @param {AbortSignal} signal
 * @returns {Promise<T>}
 */
export function unlessAborted(promise, signal) {
  return new Promise((resolve, reject) => {
    const unlisten = onAbort(signal, () => reject(signal.reason));
    promise.then(resolve, reject).finally(unlisten);
  });
}

/** Divides a wait into long polls, and yields the `wait_ms` of each. There is at least one. */
export function* polls(timeoutMs = Infinity) {
  const deadline = Date.now() + timeoutMs;
  do yield Math.ceil(Math.max(0, Math.min(POLL_MS, deadline - Date.now())));
  while (Date.now() < deadline);
}

/** One caller's place in the queue for a named lock of this process. A lock exists only while it has places. */
export class LockRequest {
  /**
   * The requests for each lock. The first one holds it.
   * @type {Map<string, LockRequest[]>}
   */
  static #queues = new Map();
  /**
   * The requests inside whose `run` the current code was called.
   * @type {Promise<import("./platform.mjs").AsyncStorage<LockRequest[]> | undefined> | undefined}
   */
  static #enclosing;
  #name;
  #queue;
  /** Ends the current pause of `wait`. */
  #wake = () => {};

  /**
   * Joins the queue. Call `release` afterwards, whether or not the lock was granted.
   * @param {string} name
   */
  constructor(name) {
    this.#name = name;
    this.#queue = LockRequest.#queues.get(name) ?? [];
    LockRequest.#queues.set(name, this.#queue);
    this.#queue.push(this);
  }

  /** @returns {Promise<import("./platform.mjs").AsyncStorage<LockRequest[]> | undefined>} */
  static #storage() {
    return (LockRequest.#enclosing ??= newAsyncStorage());
  }

  /** Whether the caller runs inside the lock's holder, and so would wait for itself. Browsers cannot tell. */
  async isNested() {
    return Boolean((await LockRequest.#storage())?.getStore()?.includes(this.#queue[0]));
  }

  /**
   * Returns whether the lock was granted in time.
   * @param {number} timeoutMs
   * @param {AbortSignal} signal
   */
  async wait(timeoutMs, signal) {
    for (const waitMs of polls(timeoutMs)) {
      if (this.#queue[0] === this) break;
      const pause = new AbortController();
      this.#wake = () => pause.abort();
      await unlessAborted(sleep(waitMs, pause.signal), signal).finally(this.#wake);
    }
    return this.#queue[0] === this;
  }

  /**
   * Calls `body` as the holder, so that `isNested` recognizes its requests.
   * @template T
   * @param {() => T} body
   */
  async run(body) {
    const storage = await LockRequest.#storage();
    const holders = storage?.getStore()?.filter((request) => request.#queue[0] === request) ?? [];
    return storage ? storage.run([...holders, this], body) : body();
  }

  release() {
    this.#queue.splice(this.#queue.indexOf(this), 1);
    if (this.#queue.length) this.#queue[0].#wake();
    else LockRequest.#queues.delete(this.#name);
  }
}
