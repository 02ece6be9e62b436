import { EventsMissed } from "./errors.mjs";
import { POLL_MS } from "./waiting.mjs";

/** @typedef {{ messages: API.ChatMessage<any>[], cursor: string, more: boolean, recovered: boolean, gap?: EventsMissed }} FeedPage */

/**
 * Throws the gaps among the items. Unlike a generator, the iterator can continue afterwards.
 * @template T
 * @param {AsyncGenerator<T | EventsMissed, void>} items
 * @returns {AsyncIterableIterator<T>}
 */
function throwingGaps(items) {
  /** @type {AsyncIterableIterator<any>} */
  const iterator = {
    async next() {
      const item = await items.next();
      if (item.value instanceof EventsMissed) throw item.value;
      return item;
    },
    return: () => items.return(),
    [Symbol.asyncIterator]: () => iterator,
  };
  return iterator;
}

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
   * The cursors after which messages are missing, as the application already knows.
   * @type {Set<string>}
   */
  #knownGaps = new Set();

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
    const messages = [];
    let page;
    do {
      page = await this.#fetch(page ? { cursor: page.cursor } : position);
      if (page.gap) {
        if (start.cursor !== undefined) this.#advance(start.cursor);
        throw page.gap;
      }
      messages.push(...page.messages);
    } while (page.more);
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
      const page = await this.#fetch(position, { signal: activity.signal });
      return throwingGaps(this.#poll(page, skipped, activity));
    } catch (error) {
      activity.end();
      throw error;
    }
  }

  /**
   * @param {FeedPage} page
   * @param {Set<string>} skipped
   * @param {{ signal: AbortSignal, end(): void }} activity
   * @returns {AsyncGenerator<API.ChatMessage<any> | EventsMissed, void>}
   */
  async *#poll(page, skipped, { signal, end }) {
    try {
      for (;;) {
        if (page.gap) yield page.gap;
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
    const messages = [];
    for (const message of page.messages) messages.push(await this.#blobs.resolveItem(message, ["content"], options.signal));
    return { ...page, messages, gap: this.#newGap(position, page) };
  }

  /**
   * Returns an error for a gap before a page, once. A reader without a cursor starts with the oldest stored message.
   * @param {API.FeedStart} position
   * @param {FeedPage} page
   */
  #newGap({ cursor, last }, page) {
    if (page.recovered) return undefined;
    const gap = new EventsMissed(`messages of chat ${this.#routes.id} may be missing: they were deleted, or are too many`, []);
    if (last) this.#routes.transport.settings.onError(gap);
    if (page.more) this.#knownGaps.add(page.cursor);
    if (!cursor || this.#knownGaps.has(cursor)) return undefined;
    this.#knownGaps.add(cursor);
    return gap;
  }
}
