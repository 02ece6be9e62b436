import { EventsMissed } from "./errors.mjs";
import { POLL_MS } from "./waiting.mjs";

/** @typedef {{ messages: API.ChatMessage<any>[], cursor: string, more: boolean, recovered: boolean }} FeedPage */

/** Reads the messages of a chat, and remembers how far (docs/reference/chats.md#catching-up). */
export class ChatFeed {
  #routes;
  #blobs;
  /** @type {string | undefined} */
  cursor;
  /**
   * The id of the last message that the application has received.
   * @type {string | undefined}
   */
  lastId;
  /**
   * The ids of the messages after `cursor` that `follow` has already yielded. A cursor covers only whole pages.
   * @type {Set<string>}
   */
  #yielded = new Set();

  /**
   * @param {import("./chat-routes.mjs").ChatRoutes} routes
   * @param {import("./blobs.mjs").Blobs} blobs
   */
  constructor(routes, blobs) {
    this.#routes = routes;
    this.#blobs = blobs;
  }

  /**
   * @param {API.FeedStart} start
   * @returns {Promise<API.ChatMessage<any>[]>}
   */
  async read(start) {
    const { position, skipped } = this.#begin(start, {});
    let page = await this.#fetch(position);
    const messages = [...page.messages];
    while (page.more) {
      page = await this.#fetch({ cursor: page.cursor });
      messages.push(...page.messages);
    }
    this.#advance(page.cursor);
    this.lastId = messages.at(-1)?.id ?? this.lastId;
    return messages.filter(({ id }) => !skipped.has(id));
  }

  /**
   * Resolves once the start is fixed, so that no later message is missed.
   * @param {API.FeedStart} start
   * @param {AbortSignal} [signal]
   */
  async follow(start, signal) {
    const { position, skipped } = this.#begin(start, { last: 0 });
    const activity = this.#routes.transport.activities.begin(signal);
    try {
      return this.#poll(await this.#fetch(position, { signal: activity.signal }), skipped, activity);
    } catch (error) {
      activity.end();
      throw error;
    }
  }

  /**
   * @param {FeedPage} page
   * @param {Set<string>} skipped
   * @param {{ signal: AbortSignal, end(): void }} activity
   * @returns {AsyncGenerator<API.ChatMessage<any>, void>}
   */
  async *#poll(page, skipped, { signal, end }) {
    try {
      for (;;) {
        const messages = page.messages.filter(({ id }) => !skipped.has(id));
        if (!messages.length) this.#advance(page.cursor);
        for (const message of messages) {
          if (signal.aborted) return;
          if (message === messages.at(-1)) this.#advance(page.cursor);
          else this.#yielded.add(message.id);
          this.lastId = message.id;
          yield message;
        }
        page = await this.#fetch({ cursor: page.cursor, wait_ms: POLL_MS }, { signal, retryTimeoutMs: Infinity });
      }
    } catch (error) {
      if (!signal.aborted) throw error;
    } finally {
      end();
    }
  }

  /**
   * Returns the parameters of the first request, and the ids of the messages to leave out.
   * @param {API.FeedStart} start
   * @param {API.FeedStart} initial The start if none is given and nothing has been read.
   */
  #begin({ last, cursor }, initial) {
    if (last !== undefined && cursor !== undefined) throw new TypeError("pass either last or cursor, not both");
    if (last !== undefined || cursor !== undefined) return { position: { last, cursor }, skipped: new Set() };
    return { position: this.cursor === undefined ? initial : { cursor: this.cursor }, skipped: new Set(this.#yielded) };
  }

  /** @param {string} cursor */
  #advance(cursor) {
    this.cursor = cursor;
    this.#yielded.clear();
  }

  /**
   * @param {API.FeedStart & { wait_ms?: number }} position
   * @param {import("./transport.mjs").RetryOptions} options
   * @returns {Promise<FeedPage>}
   */
  async #fetch(position, options = {}) {
    /** @type {FeedPage} */
    const page = await this.#routes.send("GET", "/feed", undefined, { params: { ...position }, ...options });
    if (!page.recovered && (position.cursor || position.last)) {
      const gap = new EventsMissed(`messages of chat ${this.#routes.id} may be missing: they were deleted, or are too many`, []);
      this.#routes.transport.settings.onError(gap);
    }
    const messages = [];
    for (const message of page.messages) messages.push(await this.#blobs.resolveItem(message, ["content"], options.signal));
    return { ...page, messages };
  }
}
