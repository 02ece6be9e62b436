import { hasReason, hasStatus, refuseUnknownOptions } from "./errors.mjs";
import { RESPONSE_MS } from "./transport.mjs";
import { onAbort, polls } from "./waiting.mjs";

/** How often one message takes the turn again. A node with a wrong clock may consider every turn expired. */
const MAX_RETAKES = 5;

/** An agent's turn to speak in one chat (docs/reference/chats.md#turns-and-presence). */
export class Turn {
  #routes;
  #presence;
  /**
   * The agent's latest turn, unless it was passed. `endsAt` is the end of its slot, by `performance.now()`.
   * @type {{ token: number, isStrict: boolean, endsAt: number } | undefined}
   */
  #grant;
  /**
   * The options of the calls of `during` that are running. They share the turn, and the last one to end passes it.
   * @type {Set<API.TurnOptions>}
   */
  #blocks = new Set();
  /**
   * The latest release. It must not overtake the next request.
   * @type {Promise<unknown>}
   */
  #release = Promise.resolve();

  /**
   * @param {import("./chat-routes.mjs").ChatRoutes} routes
   * @param {import("./presence.mjs").Presence} presence
   */
  constructor(routes, presence) {
    this.#routes = routes;
    this.#presence = presence;
  }

  /** @type {API.Chat["takeTurn"]} */
  async take(options = {}) {
    const { timeoutMs, priority, signal: callerSignal, ...unknown } = options;
    refuseUnknownOptions("takeTurn", unknown);
    callerSignal?.throwIfAborted();
    const { agent } = this.#routes.transport;
    const { signal, end } = this.#routes.transport.activities.begin(callerSignal);
    // Leaving the queue makes the node respond. An aborted request instead might still put the agent into the queue.
    const unlisten = onAbort(signal, () => this.#withdraw());
    try {
      await this.#presence.hold();
      for (const wait_ms of polls(timeoutMs)) {
        await this.#release;
        const request = { priority, wait_ms };
        const speaker = await this.#routes.send("POST", "/speaker/request", request, { signal, finishesAttempt: true });
        signal.throwIfAborted();
        if (!speaker.granted) continue;
        const isNew = speaker.token !== this.#grant?.token;
        if (isNew) this.#grant = { token: speaker.token, isStrict: speaker.strict, endsAt: performance.now() + speaker.slot_ms };
        return speaker;
      }
      throw new DOMException(`${agent} has not got the turn in chat ${this.#routes.id} within ${timeoutMs} ms`, "TimeoutError");
    } catch (error) {
      // The agent may be in the queue, or have the turn by now. Only a refusal rules that out.
      if (!hasStatus(error, 400, 401, 403, 404, 409)) await this.#withdraw();
      throw error;
    } finally {
      unlisten();
      end();
    }
  }

  /** Leaves the queue, unless another block needs the turn. */
  async #withdraw() {
    if (this.#blocks.size <= 1) await this.#abandon();
  }

  /** Passes the turn while an error is on its way, which this must neither replace nor delay for long. */
  async #abandon() {
    const { retryTimeoutMs, onError } = this.#routes.transport.settings;
    await this.pass({ retryTimeoutMs: Math.min(retryTimeoutMs, RESPONSE_MS) }).catch(onError);
  }

  /**
   * Sends no token, so that it also ends a place in the queue, and a turn that a heal has granted again.
   * @param {import("./transport.mjs").RetryOptions} [options]
   */
  async pass(options) {
    this.#grant = undefined;
    const release = this.#routes.send("POST", "/speaker/release", {}, options).catch((error) => {
      // The turn is over already, or the chat has been deleted.
      if (!hasStatus(error, 404, 409)) throw error;
    });
    this.#release = release.catch(() => {});
    await release;
  }

  /** @type {API.Chat["turn"]} */
  async during(body, options) {
    if (typeof body !== "function") throw new TypeError("turn: expected a function, as in chat.turn(async () => { … })");
    const block = { ...options };
    /** Returns whether the turn is to be passed. */
    const leave = () => this.#blocks.delete(block) && this.#blocks.size === 0 && this.#grant !== undefined;
    this.#blocks.add(block);
    let result;
    try {
      result = await body(await this.take(block));
    } catch (error) {
      if (leave()) await this.#abandon();
      throw error;
    }
    if (leave()) await this.pass();
    return result;
  }

  /**
   * Calls `send` with the token of the current turn, if there is one. Inside `during`, it takes the turn again if that was
   * revoked before the end of its slot, as after a failover or a heal. A strict turn promises one speaker, and is not retaken.
   * @template T
   * @param {(token: number | undefined) => Promise<T>} send
   */
  async withToken(send) {
    const beganAt = performance.now();
    for (let retakes = 0; ; retakes++) {
      const grant = this.#grant;
      try {
        return await send(grant?.token);
      } catch (error) {
        const [block] = this.#blocks;
        const wasRevoked = grant && !grant.isStrict && beganAt < grant.endsAt && hasReason(error, "turn_ended");
        if (!block || !wasRevoked || retakes === MAX_RETAKES) throw error;
        await this.take(block);
      }
    }
  }
}
