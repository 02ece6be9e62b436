import { hasStatus } from "./errors.mjs";
import { followFrames } from "./event-stream.mjs";
import { newId } from "./platform.mjs";
import { segment } from "./transport.mjs";

/**
 * A connection that keeps the client's agent present, and lets the cluster notice its crash
 * (docs/reference/agents.md#liveness-and-load). It is an event stream, because Node.js 20 has no WebSocket.
 */
export class Presence {
  /** The name under which the client holds turns. */
  holder = newId();
  #transport;
  /** @type {{ opened: Promise<unknown>, stop: AbortController } | undefined} */
  #connection;

  /** @param {import("./transport.mjs").Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /**
   * Opens the connection unless it is open. It lasts, through failovers, until `release` or the agent's retirement.
   * @param {number} [retryTimeoutMs] How long to try to open it.
   */
  async hold(retryTimeoutMs) {
    const agent = await this.#transport.agent();
    if (!this.#connection) {
      const stop = new AbortController();
      // A stream needs a filter, and this topic has no events.
      const frames = followFrames(this.#transport, { topic: "hypha.idle", agent, resumes: false, retryTimeoutMs }, stop.signal);
      const connection = { opened: frames.next(), stop };
      this.#connection = connection;
      const forget = () => {
        if (this.#connection === connection) this.#connection = undefined;
      };
      // The callers of `hold` receive the error of a failed opening.
      const keep = () => this.#keep(frames, stop.signal).catch(this.#transport.settings.onError);
      connection.opened.then(keep, () => {}).finally(forget);
    }
    await this.#connection.opened;
  }

  release() {
    this.#connection?.stop.abort();
    this.#connection = undefined;
  }

  /**
   * A node ends the streams of a retired agent without a message, so each reconnection checks for that.
   * @param {ReturnType<typeof followFrames>} frames
   * @param {AbortSignal} signal
   */
  async #keep(frames, signal) {
    const path = `/api/agents/${segment(await this.#transport.agent())}`;
    for await (const { name } of frames) {
      if (name !== "connected") continue;
      const isRetired = await this.#transport.get(path, {}, { signal }).then(() => false, (error) => hasStatus(error, 404));
      if (isRetired) return;
    }
  }
}
