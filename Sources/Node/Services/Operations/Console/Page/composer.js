// The form in which a person writes to a chat.
//
// A message needs a sender that is a member, and it may need the turn. The form takes these steps for the person, with the
// same requests as an agent. So the chat's rules apply, and the agents see an ordinary member.

import { api, newId, request } from "./api.js";
import { h } from "./dom.js";
import { line } from "./format.js";
import { invalidate, useGrant, useHandle, useViewer, write } from "./store.js";
import { button, problem } from "./ui.js";

const NAME_KEY = "hypha-chat-name";
/** The length of one request for the turn. It is shorter than the timeout of a request. */
const WAIT_MS = 5_000;

const actingAs = (name) => ({ "Hypha-Agent": encodeURIComponent(name.toWellFormed()) });

/** A message on its way into a chat. */
class Delivery {
  isWaiting = false;
  #isCancelled = false;

  constructor(chatId, sender) {
    Object.assign(this, { chatId, sender });
  }

  /** Registers the sender and adds it to the chat. An operator does so as itself, and can thus enter a closed chat. */
  async join(isOperator) {
    const headers = isOperator ? {} : actingAs(this.sender);
    await request("PUT", api`/api/agents/${this.sender}`.with({ merge: true }), { body: {}, headers });
    await request("PUT", api`/api/chats/${this.chatId}/members/${this.sender}`, { body: {}, headers });
  }

  /** Sends a message, in a turn of its own if the chat requires that. Returns false if it was cancelled first. */
  async send(message) {
    try {
      await this.#post(message);
      return true;
    } catch (error) {
      if (error.reason !== "turn_required") throw error;
    }
    try {
      const token = await this.#takeTurn();
      if (this.#isCancelled) return false;
      await this.#post({ ...message, token });
      return true;
    } finally {
      await this.#passTurn();
    }
  }

  /** Leaves the queue at once, because the agents would otherwise wait for a person who has gone. */
  cancel() {
    this.#isCancelled = true;
    if (this.isWaiting) this.#passTurn();
  }

  #post(message) {
    return write("POST", api`/api/chats/${this.chatId}/messages`, message, actingAs(this.sender));
  }

  /** Returns the token of the turn, or null after `cancel`. */
  async #takeTurn() {
    this.isWaiting = true;
    invalidate();
    try {
      while (!this.#isCancelled) {
        const { data } = await request("POST", api`/api/chats/${this.chatId}/speaker/request`, { body: { wait_ms: WAIT_MS }, headers: actingAs(this.sender) });
        if (data.granted) return data.token;
      }
      return null;
    } finally {
      this.isWaiting = false;
    }
  }

  /** Ends the turn or leaves the queue. A failure is ignored: the turn is over already, or the view shows who still has it. */
  #passTurn() {
    return request("POST", api`/api/chats/${this.chatId}/speaker/release`, { body: {}, headers: actingAs(this.sender), keepalive: true }).catch(() => {});
  }
}

/** The state of the form. A `delivery` is cancelled when the person leaves the view or the page. */
function openDraft(name) {
  const cancel = () => draft.delivery?.cancel();
  const draft = {
    name,
    close() {
      removeEventListener("pagehide", cancel);
      cancel();
    },
  };
  addEventListener("pagehide", cancel);
  return draft;
}

/** The form for a chat, or the reason why the viewer cannot write to it. A token of an agent writes under that agent's name. */
export function composer({ id, chat_type, participants }) {
  const viewer = useViewer().data;
  if (!useGrant(`write chat ${id}`) || !viewer) return null;
  const draft = useHandle(`draft ${id}`, () => openDraft(sessionStorage.getItem(NAME_KEY) ?? viewer.subject ?? "operator"));
  const sender = () => viewer.agent_id ?? draft.name.trim();
  const isMember = () => participants.includes(sender());
  if (chat_type === "private" && !participants.includes(viewer.agent_id)) return h("p.caption", {}, "Only its two agents can write to a private chat.");

  const onsubmit = async (event) => {
    event.preventDefault();
    const input = event.currentTarget.elements.content;
    if (draft.delivery || !input.value.trim()) return;
    // A message that is sent again keeps its id, because a node that did not respond may have stored it.
    if (draft.message?.content !== input.value || draft.message.from !== sender()) draft.message = { id: newId(), from: sender(), content: input.value };
    Object.assign(draft, { delivery: new Delivery(id, sender()), error: null });
    invalidate();
    try {
      if (!isMember()) await draft.delivery.join(viewer.grants.includes("everything"));
      if (await draft.delivery.send(draft.message)) [input.value, draft.message] = ["", null];
    } catch (error) {
      draft.error = error;
    }
    draft.delivery = null;
    invalidate();
  };
  const sendOnEnter = (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    event.target.form.requestSubmit();
  };
  const rename = ({ target }) => {
    sessionStorage.setItem(NAME_KEY, (draft.name = target.value));
    invalidate();
  };
  const isBusy = Boolean(draft.delivery);
  return h("form.composer", { onsubmit },
    h("textarea", { name: "content", rows: 2, required: true, readonly: isBusy, "aria-label": "Message", placeholder: "Write a message", onkeydown: sendOnEnter }),
    draft.error && problem({ message: `Not sent: ${draft.error.cause ?? draft.error.message}` }),
    h("div.actions", {},
      viewer.agent_id
        ? h("span.muted", {}, `Write as ${line(viewer.agent_id, 60)}`)
        : h("label.muted", {}, "Write as ",
          h("input", { required: true, pattern: ".*\\S.*", readonly: isBusy, value: draft.name, autocomplete: "off", autocapitalize: "off", oninput: rename })),
      h("span.progress", { "aria-live": "polite" }, draft.delivery?.isWaiting && "Waiting for the turn…"),
      draft.delivery?.isWaiting
        ? button("Cancel", () => draft.delivery?.cancel())
        : h("button.primary", { "aria-disabled": isBusy && "true" }, isMember() ? "Send" : "Join and send")));
}
