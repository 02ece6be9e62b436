import { hasReason, hasStatus, refuseUnknownOptions } from "./errors.mjs";
import { RESPONSE_MS } from "./transport.mjs";
import { LockRequest, onAbort, polls, unlessAborted } from "./waiting.mjs";

/** How often one message takes the turn again. A node with a wrong clock may consider every turn expired. */
const MAX_RETAKES = 5;
/** How long an agent still tries to leave the queue after its timeout. */
const WITHDRAWAL_MS = 1_000;

/**
 * @typedef {object} TurnWait One call's wait for the turn.
 * @property {string} agent
 * @property {number | undefined} priority
 * @property {AbortSignal} signal
 * @property {() => number} leftMs The time until the caller's timeout.
 * @property {() => import("./transport.mjs").RetryOptions} retry The options with which retries end at that timeout.
 * @property {(detail?: string) => DOMException} timedOut Returns the error for that timeout.
 */

/** An agent's turn to speak in one chat (docs/reference/chats.md#turns-and-presence). */
export class Turn {
  #routes;
  #presence;
  /**
   * The agent's latest turn, unless it was passed.
   * @type {{ token: number, isStrict: boolean } | undefined}
   */
  #grant;
  /**
   * The call of `during` whose body is running. `cursor` is how far it has read the chat.
   * @type {{ options: API.TurnOptions, cursor?: string } | undefined}
   */
  #block;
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
  take(options = {}) {
    return this.#asActivity("takeTurn", options, (wait) => this.#request(wait));
  }

  /**
   * Calls `body` with the wait that the options describe. `Client.close` aborts its signal too.
   * @template T
   * @param {string} method
   * @param {API.TurnOptions} options
   * @param {(wait: TurnWait) => Promise<T>} body
   */
  async #asActivity(method, { timeoutMs = Infinity, priority, signal: callerSignal, ...unknown }, body) {
    refuseUnknownOptions(method, unknown);
    callerSignal?.throwIfAborted();
    const { transport } = this.#routes;
    const deadline = Date.now() + timeoutMs;
    const leftMs = () => deadline - Date.now();
    const { signal, end } = transport.activities.begin(callerSignal);
    const retry = () => ({ signal, retryTimeoutMs: Math.min(transport.settings.retryTimeoutMs, leftMs()) });
    try {
      const agent = await transport.agent(retry());
      const timedOut = (detail = "") => {
        const message = `${agent} has not got the turn in chat ${this.#routes.id} within ${timeoutMs} ms${detail}`;
        return new DOMException(message, "TimeoutError");
      };
      return await body({ agent, priority, signal, leftMs, retry, timedOut });
    } finally {
      end();
    }
  }

  /**
   * Waits until the cluster grants the turn.
   * @param {TurnWait} wait
   * @returns {Promise<API.Speaker>}
   */
  async #request({ priority, signal, leftMs, retry, timedOut }) {
    signal.throwIfAborted();
    await unlessAborted(this.#presence.hold(retry().retryTimeoutMs), signal);
    const withdraw = () => this.#abandon(Math.max(leftMs(), WITHDRAWAL_MS));
    let withdrawal;
    // Leaving the queue makes the node respond. An aborted request instead might still put the agent into the queue.
    const unlisten = onAbort(signal, () => (withdrawal = withdraw()));
    try {
      await this.#release;
      for (const wait_ms of polls(leftMs())) {
        const options = { ...retry(), finishesAttempt: true };
        const speaker = await this.#routes.send("POST", "/speaker/request", { priority, wait_ms, holder: this.#presence.holder }, options);
        signal.throwIfAborted();
        if (!speaker.granted) continue;
        this.#grant = { token: speaker.token, isStrict: speaker.strict };
        return speaker;
      }
      throw timedOut();
    } catch (error) {
      unlisten();
      await withdrawal;
      // The agent may be in the queue, or have the turn by now. Only a refusal rules that out.
      if (!hasStatus(error, 400, 401, 403, 404, 409)) await withdraw();
      throw error;
    } finally {
      unlisten();
    }
  }

  /** Passes the turn while an error is on its way, which this must neither replace nor delay for long. */
  async #abandon(limitMs = Infinity) {
    const { retryTimeoutMs, onError } = this.#routes.transport.settings;
    await this.pass({ retryTimeoutMs: Math.min(retryTimeoutMs, RESPONSE_MS, limitMs) }).catch(onError);
  }

  /**
   * Sends no token, so that it also ends a place in the queue, and a turn that a heal has granted again.
   * @param {import("./transport.mjs").RetryOptions} [options]
   */
  async pass(options) {
    this.#grant = undefined;
    const release = this.#routes.send("POST", "/speaker/release", { holder: this.#presence.holder }, options).catch((error) => {
      // The turn is over already, or the chat has been deleted.
      if (!hasStatus(error, 404, 409)) throw error;
    });
    this.#release = release.catch(() => {});
    await release;
  }

  /**
   * The cluster grants the turn to a client, and cannot tell its calls apart. So they first queue in this process.
   * @type {API.Chat["turn"]}
   */
  async during(body, options = {}) {
    if (typeof body !== "function") throw new TypeError("turn: expected a function, as in chat.turn(async () => { … })");
    return this.#asActivity("turn", options, async (wait) => {
      const lock = new LockRequest(JSON.stringify([wait.agent, this.#routes.id]));
      try {
        if (await lock.isNested()) {
          throw new Error(`${wait.agent} called turn() inside its own turn in chat ${this.#routes.id}; call say() directly`);
        }
        if (!(await lock.wait(wait.leftMs(), wait.signal))) throw wait.timedOut("; another turn() in this process is ahead");
        const speaker = await this.#request(wait);
        return await this.#runBlock(() => lock.run(() => body(speaker)), options);
      } finally {
        lock.release();
      }
    });
  }

  /**
   * Calls `body`, and then passes the turn unless `body` has done so.
   * @template T
   * @param {() => Promise<T>} body
   * @param {API.TurnOptions} options
   */
  async #runBlock(body, options) {
    this.#block = { options };
    let result;
    try {
      result = await body().finally(() => (this.#block = undefined));
    } catch (error) {
      if (this.#grant) await this.#abandon();
      throw error;
    }
    if (this.#grant) await this.pass();
    return result;
  }

  /**
   * Records that the running block, if there is one, has read the chat up to a cursor.
   * @param {string | undefined} cursor
   */
  noteRead(cursor) {
    if (this.#block) this.#block.cursor = cursor;
  }

  /**
   * Calls `send` with the token of the current turn, if there is one, and the query of the request. If the turn is over, a
   * block takes a new one, unless it has read the chat or the turn was strict. Other code forgets the turn.
   * @template T
   * @param {(token: number | undefined, params: { holder?: string, cursor?: string }) => Promise<T>} send
   */
  async withToken(send) {
    for (let retakes = 0; ; retakes++) {
      const grant = this.#grant;
      if (!grant) return send(undefined, { holder: this.#presence.holder });
      try {
        return await send(grant.token, { cursor: this.#block?.cursor });
      } catch (error) {
        if (!hasReason(error, "turn_ended")) throw error;
        if (!this.#block && this.#grant === grant) this.#grant = undefined;
        if (!this.#block || this.#block.cursor || grant.isStrict || retakes === MAX_RETAKES) throw error;
        await this.take(this.#block.options);
      }
    }
  }
}
