/** The global object, with the members that only some platforms have. */
export const platform = /** @type {Record<string | symbol, any>} */ (globalThis);

export const IS_BROWSER = !platform.process?.versions?.node;

/** Node.js 18 has no global `crypto`, and pages without HTTPS have no `randomUUID`. */
function randomHexDigit() {
  const number = platform.crypto?.getRandomValues(new Uint8Array(1))[0] ?? Math.random() * 16;
  return (number & 15).toString(16);
}

/** Returns a random UUID. */
export function newId() {
  return "xxxxxxxx-xxxx-4xxx-8xxx-xxxxxxxxxxxx".replace(/x/g, randomHexDigit);
}
