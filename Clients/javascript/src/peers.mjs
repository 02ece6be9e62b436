import { APIError, SingleCopy, isTransient } from "./errors.mjs";
import { platform } from "./platform.mjs";
import { SingleCopies } from "./single-copies.mjs";

const PROBE_MS = 1_000;

/**
 * @typedef {import("./single-copies.mjs").Write} Write
 * @typedef {{ json: any, status: number, headers: Headers }} Reply
 * @typedef {object} Routing What `Peers` needs from its transport.
 * @property {() => readonly string[]} nodes The current one is the first.
 * @property {(from: string, to: string) => void} move
 * @property {(node: string) => void} forgetTokens
 * @property {(node: string, write: Write, tokens: string[]) => Promise<Reply>} sendOnce
 * @property {(error: Error) => void} warn
 */

/** Moves a client away from a node without a peer, and sends the writes that had only one copy after it. */
export class Peers {
  singleCopies = new SingleCopies();
  /**
   * An object for each worker. The other side of a partition does not know their claims, so the client stays.
   * @type {Set<object>}
   */
  residents = new Set();
  #routing;
  /**
   * Concurrent requests share one search.
   * @type {Promise<void> | undefined}
   */
  #search;

  /** @param {Routing} routing */
  constructor(routing) {
    this.#routing = routing;
  }

  /**
   * Moves from a node without a peer to one that has a peer, or else accepts it for a while.
   * @param {string} node
   */
  seek(node) {
    return (this.#search ??= this.#moveFrom(node).finally(() => (this.#search = undefined)));
  }

  /** @param {string} node */
  async #moveFrom(node) {
    const [current, ...others] = this.#routing.nodes();
    if (current !== node || this.singleCopies.accepts(node)) return;
    const candidates = this.residents.size || this.singleCopies.hasIrreplaceable(node) ? [] : others;
    const better = await Promise.any(candidates.map((other) => this.#probe(other))).catch(() => null);
    if (!better) return this.singleCopies.accept(node);
    // The other side cannot reach these tokens. The writes that they cover are there already, or are sent again.
    this.#routing.forgetTokens(node);
    this.#routing.move(node, better);
  }

  /** @param {string} node */
  async #probe(node) {
    const response = await fetch(`${node}/health`, { signal: platform.AbortSignal.timeout(PROBE_MS) });
    const { peers_alive } = await response.json();
    if (response.ok && peers_alive > 0) return node;
    throw new Error(`${node} has no peer`);
  }

  /**
   * Takes note of a successful response.
   * @param {Write} write
   * @param {string} node
   * @param {Reply} reply
   * @param {boolean} mayBeAlone False if the request had `Prefer: peer`.
   */
  note(write, node, reply, mayBeAlone) {
    const copies = reply.headers.get("Hypha-Ack");
    if (copies !== "mem:1") {
      if (copies && !mayBeAlone && !this.singleCopies.accepts(node)) this.singleCopies.confirm(node);
      return;
    }
    // A node can lose its peers while a write waits for them.
    if ((mayBeAlone || this.#routing.nodes().length > 1) && this.singleCopies.add(write, node, reply)) {
      this.#routing.warn(new SingleCopy(`${node} has no peer, so writes have only one copy until it reaches one`));
    }
  }

  /**
   * Sends a node the writes that only other nodes have. If it cannot take them now, a later request tries again.
   * @param {string} node
   */
  async resend(node) {
    const rest = this.singleCopies.take(node);
    const origins = new Set(rest.map((copy) => copy.node));
    // A node's log arrives in order, so all its writes after a missing one are missing too.
    const lacking = new Set();
    for (; rest.length; rest.shift()) {
      const { write, node: origin, clock } = rest[0];
      try {
        if (!lacking.has(origin) && (await this.#has(node, clock))) continue;
        lacking.add(origin);
        this.note(write, node, await this.#routing.sendOnce(node, write, []), true);
      } catch (error) {
        if (!(error instanceof APIError) || isTransient(error)) return this.singleCopies.putBack(rest, node);
        this.#routing.warn(new SingleCopy(`only ${origin} has a write to ${write.path}, which ${node} refuses: ${error.message}`));
      }
    }
    for (const origin of origins) if (!this.singleCopies.hasIrreplaceable(origin)) this.#routing.forgetTokens(origin);
  }

  /**
   * Whether a node has a write. Its id alone would not do: a node forgets that after a while, or when its resource is deleted.
   * @param {string} node
   * @param {string} clock
   */
  async #has(node, clock) {
    try {
      const { headers } = await this.#routing.sendOnce(node, { method: "GET", path: "/api/access/me" }, [clock]);
      return !headers.has("Hypha-Clock-Lost");
    } catch (error) {
      if (error instanceof APIError && error.code === "clock_not_reached") return false;
      throw error;
    }
  }
}
