import { EventsMissed } from "./errors.mjs";
import { newId } from "./platform.mjs";
import { segment } from "./transport.mjs";
import { polls } from "./waiting.mjs";

/** A lease lasts 30 seconds, so several renewals may fail. */
const RENEWAL_MS = 6_000;
/** The longest that closing retries. After that, the messages are offered again. */
const CLOSING_MS = 10_000;

/** The messages of one `receive`, whose lease is renewed until `stop`. */
class MessageBatch {
  /** Whether a loop over the messages is running. */
  isInLoop = false;
  /**
   * The index of the message at which the last loop has ended early.
   * @type {number | undefined}
   */
  leftAt;
  #timer;

  /**
   * @param {string} lease
   * @param {string[]} stamps
   * @param {() => void} renew
   */
  constructor(lease, stamps, renew) {
    this.lease = lease;
    this.stamps = stamps;
    this.#timer = setInterval(renew, RENEWAL_MS);
    /** @type {any} */ (this.#timer).unref?.();
  }

  stop() {
    clearInterval(this.#timer);
  }

  /**
   * Makes loops over the array report their progress. JavaScript has no other way to notice an exception in the caller.
   * @template T
   * @param {T[]} messages
   */
  track(messages) {
    const batch = this;
    const { stamps } = this;
    function* iterate() {
      batch.isInLoop = true;
      try {
        for (const message of messages.values()) {
          batch.leftAt = stamps.indexOf(/** @type {any} */ (message)?.stamp);
          yield message;
        }
        batch.leftAt = undefined;
      } finally {
        batch.isInLoop = false;
      }
    }
    return Object.defineProperty(messages, Symbol.iterator, { value: iterate });
  }
}

/** An agent's direct messages, with at-least-once delivery (docs/reference/agents.md#leases). */
export class Inbox {
  #transport;
  #blobs;
  /**
   * The batches that the application has received, and that are not acknowledged yet.
   * @type {Set<MessageBatch>}
   */
  #batches = new Set();

  /**
   * @param {import("./transport.mjs").Transport} transport
   * @param {import("./blobs.mjs").Blobs} blobs
   */
  constructor(transport, blobs) {
    this.#transport = transport;
    this.#blobs = blobs;
  }

  /** @type {API.Client["receive"]} */
  async receive(options = {}) {
    const { waitMs = 0, limit } = options;
    const { signal, end } = this.#transport.activities.begin(options.signal);
    const lease = newId();
    /** @type {MessageBatch | undefined} */
    let batch;
    try {
      // Another loop may still be working through its messages.
      for (const done of [...this.#batches].filter(({ isInLoop }) => !isInLoop)) await this.#settle(done, signal);
      const leased = await this.#lease({ lease, max: limit }, waitMs, signal);
      if (!leased.length) return [];
      const renew = () => this.#post("renew", { lease }, { ack: "local" }).catch(this.#transport.settings.onError);
      batch = new MessageBatch(lease, leased.map(({ stamp }) => stamp), renew);
      const messages = await Promise.all(leased.map((message) => this.#blobs.resolveItem(message, ["content"], signal)));
      signal.throwIfAborted();
      this.#batches.add(batch);
      return batch.track(messages);
    } catch (error) {
      batch?.stop();
      // If this fails too, the lease ends by itself.
      await this.#post("ack", { lease, stamps: [] }, { retryTimeoutMs: 0, ack: "local" }).catch(() => {});
      throw error;
    } finally {
      end();
    }
  }

  /** @type {API.Client["acknowledge"]} */
  async acknowledge() {
    for (const batch of [...this.#batches]) await this.#settle(batch);
  }

  /**
   * Acknowledges the messages that loops have finished, and returns the others.
   *
   * A loop that has ended early may have thrown, with `close` in a `finally` block. So its last message is acknowledged in a later
   * turn of the event loop, which a process with an uncaught exception does not reach.
   */
  async close() {
    const batches = [...this.#batches];
    this.#batches.clear();
    for (const batch of batches) batch.stop();
    /** @type {string[]} */
    const doubtful = [];
    for (const { lease, stamps, leftAt } of batches) {
      await this.#tryToAcknowledge({ lease, stamps: stamps.slice(0, leftAt) });
      if (leftAt !== undefined && leftAt >= 0) doubtful.push(stamps[leftAt]);
    }
    if (doubtful.length) setTimeout(() => this.#tryToAcknowledge({ stamps: doubtful }));
  }

  /** @param {object} body */
  async #tryToAcknowledge(body) {
    const { retryTimeoutMs, onError } = this.#transport.settings;
    await this.#post("ack", body, { retryTimeoutMs: Math.min(retryTimeoutMs, CLOSING_MS) }).catch(onError);
  }

  /**
   * @param {{ lease: string, max?: number }} terms
   * @param {number} waitMs
   * @param {AbortSignal} signal
   * @returns {Promise<any[]>}
   */
  async #lease(terms, waitMs, signal) {
    for (const wait_ms of polls(waitMs)) {
      /** @type {import("./transport.mjs").SendOptions} */
      const options = { ack: "local", signal, timeoutMs: wait_ms + 10_000 };
      const { messages, dropped, dropped_total } = await this.#post("lease", { ...terms, wait_ms }, options).catch((error) => {
        // The messages wait until the partition has healed.
        if (error.code !== "no_majority") throw error;
        this.#transport.settings.onError(error);
        return { messages: [] };
      });
      if (dropped) {
        await this.#post("ack", { dropped_total });
        throw new EventsMissed(`the mailbox has dropped ${dropped} messages before they were received`, []);
      }
      if (messages.length) return messages;
    }
    return [];
  }

  /**
   * @param {MessageBatch} batch
   * @param {AbortSignal} [signal]
   */
  async #settle(batch, signal) {
    await this.#post("ack", { lease: batch.lease, stamps: batch.stamps }, { signal });
    batch.stop();
    this.#batches.delete(batch);
  }

  /**
   * @param {"lease" | "renew" | "ack"} action
   * @param {object} body
   * @param {import("./transport.mjs").SendOptions} [options]
   */
  async #post(action, body, options) {
    return this.#transport.post(`/api/bus/mailbox/${segment(await this.#transport.agent())}/${action}`, body, options);
  }
}
