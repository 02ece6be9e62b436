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
