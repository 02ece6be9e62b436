const MAX_SINGLE_COPIES = 1_000;
const MAX_SINGLE_COPY_BYTES = 8 << 20;
/** How long the client uses a node without a peer before it looks for another, or waits to send writes again. */
const ALONE_INTERVAL_MS = 5_000;

/**
 * @typedef {{ method: string, path: string, body?: string, idempotent?: boolean }} Write
 * @typedef {{ write: Write, node: string, clock: string, id: string, bytes: number }} SingleCopy
 */

/**
 * The writes of a client that only one node has, because that node had no peer (docs/reference/retries.md).
 *
 * A write that has created something under an id is kept, to be sent again at another node. Any other write could
 * overwrite a later one, so it only marks its node as one that the client should not leave.
 */
export class SingleCopies {
  /** @type {SingleCopy[]} */
  #copies = [];
  /**
   * The nodes with writes that are not kept.
   * @type {Set<string>}
   */
  #irreplaceable = new Set();
  #accepted = { node: "", until: 0 };
  #postponed = { node: "", until: 0 };

  /**
   * Notes that a node has no peer, and that the client has no better one.
   * @param {string} node
   */
  accept(node) {
    this.#accepted = { node, until: Date.now() + ALONE_INTERVAL_MS };
  }

  /** @param {string} node */
  accepts(node) {
    return this.#accepted.node === node && Date.now() < this.#accepted.until;
  }

  /** @param {string} node */
  hasIrreplaceable(node) {
    return this.#irreplaceable.has(node);
  }

  /**
   * Notes a write with one copy. Returns whether it is the first at its node.
   * @param {Write} write
   * @param {string} node
   * @param {{ status: number, headers: Headers }} response
   */
  add(write, node, { status, headers }) {
    const isFirst = !this.#irreplaceable.has(node) && !this.#copies.some((copy) => copy.node === node);
    this.#dropUndone(write);
    const { method, body = "null", idempotent } = write;
    const [id, clock, bytes] = [JSON.parse(body)?.id, headers.get("Hypha-Clock"), new Blob([body]).size];
    const isRepeatable = method === "POST" && idempotent && [201, 202].includes(status) && !body.includes('"$blob"');
    const keptBytes = this.#copies.reduce((sum, copy) => sum + copy.bytes, 0);
    const fits = this.#copies.length < MAX_SINGLE_COPIES && keptBytes + bytes <= MAX_SINGLE_COPY_BYTES;
    if (isRepeatable && typeof id === "string" && clock && fits) this.#copies.push({ write, node, clock, id, bytes });
    else this.#irreplaceable.add(node);
    return isFirst;
  }

  /**
   * Notes that a peer has confirmed a write of a node, and so has the earlier ones.
   * @param {string} node
   */
  confirm(node) {
    this.#irreplaceable.delete(node);
    this.#remove((copy) => copy.node === node);
  }

  /**
   * Removes and returns the writes to send to a node, oldest first.
   * @param {string} node
   */
  take(node) {
    if (this.#postponed.node === node && Date.now() < this.#postponed.until) return [];
    return this.#remove((copy) => copy.node !== node);
  }

  /**
   * Returns writes that a node could not take now.
   * @param {SingleCopy[]} rest
   * @param {string} node
   */
  putBack(rest, node) {
    this.#copies.unshift(...rest);
    this.#postponed = { node, until: Date.now() + ALONE_INTERVAL_MS };
  }

  /**
   * Sending a creation again must not bring back what the client has deleted, cancelled or paused.
   * @param {Write} write
   */
  #dropUndone({ method, path }) {
    const [route] = path.split("?");
    const subject = method === "POST" ? route.replace(/\/(cancel|pause)$/, "") : route;
    if (method !== "DELETE" && subject === route) return;
    this.#remove(({ write, id }) => {
      return `${write.path.split("?")[0]}/`.startsWith(`${subject}/`) || subject.endsWith(`/${encodeURIComponent(id)}`);
    });
  }

  /** @param {(copy: SingleCopy) => boolean} isRemoved */
  #remove(isRemoved) {
    const removed = this.#copies.filter(isRemoved);
    if (removed.length) this.#copies = this.#copies.filter((copy) => !isRemoved(copy));
    return removed;
  }
}
