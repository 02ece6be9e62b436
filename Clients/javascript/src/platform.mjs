/** The global object, with the members that only some platforms have. */
export const platform = /** @type {Record<string | symbol, any>} */ (globalThis);

export const IS_BROWSER = !platform.process?.versions?.node;

/**
 * A value that follows the `await`s and callbacks of a function.
 * @template V
 * @typedef {{ getStore(): V | undefined, run<T>(store: V, body: () => T): T }} AsyncStorage
 */

/**
 * Returns a new `AsyncLocalStorage`. Browsers have none.
 * @returns {Promise<AsyncStorage<any> | undefined>}
 */
export async function newAsyncStorage() {
  // A variable keeps bundlers for browsers from resolving the module.
  const specifier = "node:async_hooks";
  return IS_BROWSER ? undefined : new (await import(specifier)).AsyncLocalStorage();
}

/** Node.js 18 has no global `crypto`, and pages without HTTPS have no `randomUUID`. */
function randomHexDigit() {
  const number = platform.crypto?.getRandomValues(new Uint8Array(1))[0] ?? Math.random() * 16;
  return (number & 15).toString(16);
}

/** Returns a random UUID. */
export function newId() {
  return "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, randomHexDigit);
}
