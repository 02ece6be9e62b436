import { ChatFeed } from "./chat-feed.mjs";
import { ChatRoutes } from "./chat-routes.mjs";
import { hasReason, hasStatus, refuseUnknownOptions } from "./errors.mjs";
import { newId } from "./platform.mjs";
import { segment } from "./transport.mjs";
import { Turn } from "./turn.mjs";

/**
 * An agent's handle for one chat (docs/reference/chats.md).
 * @implements {API.Chat}
 */
export class Chat {
  #routes;
  #blobs;
  #agents;
  #feed;
  #turn;

  /**
   * @param {import("./transport.mjs").Transport} transport
   * @param {import("./blobs.mjs").Blobs} blobs
   * @param {import("./agents.mjs").Agents} agents
   * @param {string} id
   */
  constructor(transport, blobs, agents, id) {
    this.#routes = new ChatRoutes(transport, id);
    this.#blobs = blobs;
    this.#agents = agents;
    this.#feed = new ChatFeed(this.#routes, blobs);
    this.#turn = new Turn(this.#routes, agents.presence);
  }

  /**
   * Makes the client's agent a member, and keeps it present.
   * @param {Chat} chat
   * @param {API.ChatOptions} options
   */
  static async join(chat, { create = false, topic, open = true, members, join = true, ...unknown } = {}) {
    refuseUnknownOptions("chat", unknown);
    if (typeof chat.id !== "string" || !chat.id) throw new TypeError(`id: expected the name of a chat, found ${chat.id}`);
    if (!create && (topic !== undefined || !open || members)) {
      throw new TypeError("topic, open and members describe a new chat; pass create: true too");
    }
    if (create && !join) throw new TypeError("the creator of a chat is its member; pass either create: true or join: false");
    if (!join) return;
    await chat.#agents.ensureRegistered();
    const settings = { id: chat.id, topic, join: open ? "open" : "invite", participants: members };
    await chat.#becomeMember(create ? settings : undefined);
    await chat.#agents.presence.hold();
  }

  /**
   * Of several agents that create the chat at once, one succeeds, and the others join. A node reports `chat_exists` only once it
   * has the chat.
   * @param {object} [settings] With these, a missing chat is created.
   */
  async #becomeMember(settings) {
    const { transport } = this.#routes;
    const agent = await transport.agent();
    try {
      return await this.add(agent);
    } catch (error) {
      if (!settings || !hasReason(error, "chat_not_found")) throw error;
    }
    try {
      await transport.post("/api/chats", settings);
    } catch (error) {
      if (!hasReason(error, "chat_exists")) throw error;
      await this.add(agent);
    }
  }

  get id() {
    return this.#routes.id;
  }

  get cursor() {
    return this.#feed.cursor;
  }

  /** @type {API.Chat["say"]} */
  async say(content, options = {}) {
    const { id = newId(), to, private: isPrivate, messageType, metadata, ...unknown } = options;
    refuseUnknownOptions("say", unknown);
    const stored = await this.#blobs.store(content);
    const message = { id, content: stored, to, is_private: isPrivate, message_type: messageType, metadata };
    /** @type {(token?: number, params?: { holder?: string, cursor?: string }) => Promise<any>} */
    const send = (token, params) => this.#routes.send("POST", "/messages", { ...message, token }, { params });
    const sent = await (isPrivate ? send() : this.#turn.withToken(send));
    // The chat's processor may have changed the content.
    const isUnchanged = JSON.stringify(sent.content) === JSON.stringify(stored);
    return isUnchanged ? { ...sent, content } : this.#blobs.resolveItem(sent, ["content"]);
  }

  /** @type {API.Chat["read"]} */
  async read(options = {}) {
    const { last, cursor, ...unknown } = options;
    refuseUnknownOptions("read", unknown);
    const messages = await this.#feed.read({ last, cursor });
    this.#turn.noteRead(this.#feed.cursor);
    return messages;
  }

  /** @type {API.Chat["follow"]} */
  async follow(options = {}) {
    const { last, cursor, signal, ...unknown } = options;
    refuseUnknownOptions("follow", unknown);
    return this.#feed.follow({ last, cursor }, signal);
  }

  /** @type {API.Chat["markRead"]} */
  async markRead(message) {
    message ??= this.#feed.lastId ?? (await this.#routes.send("GET", "/messages", undefined, { params: { limit: 1 } }))[0];
    if (message === undefined) return;
    await this.#routes.send("POST", `/messages/${segment(typeof message === "string" ? message : message.id)}/read`, {});
  }

  /** @type {API.Chat["members"]} */
  async members() {
    const members = await this.#routes.list("/members");
    return members.map(({ agent_id, role, present }) => ({ agent_id, role, present }));
  }

  /** @type {API.Chat["add"]} */
  async add(name, options = {}) {
    const { role, ...unknown } = options;
    refuseUnknownOptions("add", unknown);
    await this.#routes.send("PUT", `/members/${segment(name)}`, { role });
  }

  /** @type {API.Chat["remove"]} */
  async remove(name) {
    await this.#routes.send("DELETE", `/members/${segment(name)}`).catch((error) => {
      // The agent is no member, perhaps because of an earlier attempt at this request.
      if (!hasStatus(error, 404) || hasReason(error, "chat_not_found")) throw error;
    });
  }

  /** @type {API.Chat["leave"]} */
  async leave() {
    return this.remove(await this.#routes.transport.agent());
  }

  /** @type {API.Chat["turn"]} */
  turn(body, options) {
    return this.#turn.during(body, options);
  }

  /** @type {API.Chat["takeTurn"]} */
  takeTurn(options) {
    return this.#turn.take(options);
  }

  /** @type {API.Chat["passTurn"]} */
  passTurn() {
    return this.#turn.pass();
  }

  /** @type {API.Chat["grantTurn"]} */
  grantTurn(name) {
    // A repetition might skip a speaker.
    return this.#routes.send("POST", "/speaker/grant", { agent_id: name }, { idempotent: false });
  }

  /** @type {API.Chat["endTurn"]} */
  endTurn() {
    // A repetition would end the next speaker's turn.
    return this.#routes.send("POST", "/speaker/revoke", {}, { idempotent: false });
  }

  /** @type {API.Chat["speaker"]} */
  speaker() {
    return this.#routes.send("GET", "/speaker");
  }

  /** @type {API.Chat["setRules"]} */
  async setRules(rules) {
    const { order, slotMs, maxMessages, moderator, required, strict, ...unknown } = rules;
    refuseUnknownOptions("setRules", unknown);
    const fields = { order, slot_ms: slotMs, max_messages: maxMessages, moderator, required, strict };
    return this.#routes.send("PATCH", "/speaker", fields);
  }
}
