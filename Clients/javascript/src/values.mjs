// Functions on the values that users send and receive: JSON with binary data and references to blobs at any depth.

/** A value with more JSON than this moves into a blob. */
const LARGE_BYTES = 64 << 10;

/** @type {(value: any) => boolean} */
export const isReference = (value) => typeof value?.$blob === "string" && /^sha256:[\da-f]{64}$/.test(value.$blob);

/**
 * @param {unknown} value
 * @returns {value is API.Binary}
 */
export function isBinary(value) {
  return value instanceof Uint8Array || value instanceof ArrayBuffer || value instanceof Blob;
}

/** @type {(value: unknown) => boolean} */
export const isContainer = (value) => typeof value === "object" && value !== null && !isBinary(value);

/** @type {(text: unknown) => boolean} */
export const isLong = (text) =>
  typeof text === "string" && text.length > LARGE_BYTES / 3 && new TextEncoder().encode(text).length > LARGE_BYTES;

/** @type {(value: unknown) => boolean} */
export const isLarge = (value) => !isReference(value) && isLong(JSON.stringify(value));

/**
 * Copies a value by the rules of `JSON.stringify`, but keeps its binary data.
 * @param {any} given
 * @returns {unknown}
 */
export function toPlain(given, key = "") {
  const value = typeof given?.toJSON === "function" && !isBinary(given) ? given.toJSON(key) : given;
  if (typeof value === "string" || isBinary(value)) return value;
  if (ArrayBuffer.isView(value)) {
    throw new TypeError(`${key || "value"}: expected an array or a Uint8Array, found ${value.constructor.name}`);
  }
  if (Array.isArray(value)) return Array.from(value, (item, at) => toPlain(item, String(at)) ?? null);
  const isRaw = Reflect.get(JSON, "isRawJSON")?.(value);
  if (!isContainer(value) || [String, Number, Boolean, BigInt].includes(value.constructor) || isRaw) {
    const text = JSON.stringify(value);
    return text && JSON.parse(text);
  }
  const fields = Object.entries(value).map(([name, field]) => [name, toPlain(field, name)]);
  return Object.fromEntries(fields.filter(([, field]) => field !== undefined));
}

/**
 * Returns the outermost parts of a value that `isWanted` selects.
 * @param {any} value
 * @param {(part: unknown) => boolean} isWanted
 * @returns {any[]}
 */
export function findParts(value, isWanted) {
  if (isWanted(value)) return [value];
  return isContainer(value) ? Object.values(value).flatMap((item) => findParts(item, isWanted)) : [];
}

/**
 * Copies a value, with the parts that are keys of `replacements` exchanged.
 * @param {any} value
 * @param {Map<unknown, unknown>} replacements
 * @returns {any}
 */
export function replaceParts(value, replacements) {
  if (replacements.has(value)) return replacements.get(value);
  if (!replacements.size || !isContainer(value)) return value;
  if (Array.isArray(value)) return value.map((item) => replaceParts(item, replacements));
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, replaceParts(item, replacements)]));
}

/**
 * @template T
 * @param {AsyncIterable<T>} items
 */
export async function collect(items) {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}
