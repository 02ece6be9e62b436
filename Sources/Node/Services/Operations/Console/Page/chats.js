// Chats as conversations.

import { api } from "./api.js";
import { files } from "./blobs.js";
import { h } from "./dom.js";
import { clock, excerpt, isOnlyReference, line, plural, shortId } from "./format.js";
import { use, useGrant, useList, useViewer, write } from "./store.js";
import { agentLink, badge, button, card, code, confirm, empty, facts, heading, json, link, muted, pager, separated, show, table, when } from "./ui.js";

const title = (chat) => line(chat.topic || shortId(chat.id), 100);

/** A stable hue for an agent's avatar. */
const hue = (name) => [...name.slice(0, 64)].reduce((hash, character) => (hash * 31 + character.codePointAt(0) * 47) % 360, 7);

function message(one) {
  const text = excerpt(one.content, 10_000, "  ");
  return h("li", { key: one.id },
    h("span.avatar", { "aria-hidden": "true", style: { "--hue": hue(one.from) } }, [...one.from.slice(0, 2)][0]?.toUpperCase()),
    h("div", {},
      h("div.sender", {}, h("strong", {}, agentLink(one.from)), one.is_private && [" ", badge("private")], " ", muted(clock(one.timestamp))),
      !isOnlyReference(one.content) && h("p.bubble", {}, text.length > 10_000 ? [text.slice(0, 10_000), "… ", link(["events", one.id], "Show all")] : text),
      files(one.content, json)));
}

function speaker(turn) {
  const queue = turn.queue.length > 0 && ["Next: ", separated(turn.queue.slice(0, 10).map(agentLink), ", ")];
  return h("p.speaker", { class: turn.current_speaker && "info" },
    separated([turn.current_speaker ? [h("strong", {}, agentLink(turn.current_speaker)), " has the turn"] : "Nobody has the turn", queue]));
}

/** A button that ends the current turn, for an operator and for the agents that lead the chat. */
function endTurn(id, roles, turn) {
  const [mayWrite, viewer] = [useGrant(`write chat ${id}`), useViewer().data?.agent_id];
  const leads = !viewer || viewer === turn?.moderator || ["owner", "admin"].includes(roles[viewer]);
  if (!turn?.current_speaker || !mayWrite || !leads) return null;
  const body = h("p", {}, `${line(turn.current_speaker, 60)} loses the turn, and the next agent can have it.`);
  const run = () => write("POST", api`/api/chats/${id}/speaker/revoke`, {});
  return button("End turn", () => confirm({ title: "End this turn", body, action: "End the turn", kind: "danger", run }), "danger");
}

function chatView(id, cursor) {
  const chat = use(api`/api/chats/${id}`, { everyMs: 5_000 });
  const messages = useList(api`/api/chats/${id}/messages`, { limit: 100, cursor, everyMs: 1_000 });
  const turn = use(api`/api/chats/${id}/speaker`, { everyMs: 1_000 });
  const conversation = (all) => h("div.conversation", { tabindex: 0, role: "log", "aria-live": "off", "aria-label": "Messages" }, h("ol", {}, all.map(message)));
  return [
    heading(chat.data ? title(chat.data) : shortId(id), { section: [link(["chats"], "Chats")] }),
    show(chat, ({ participants, access_rights, chat_type, created_by, created_at }) =>
      h("div.split.main-first", {},
        card("Conversation", [
          pager(messages),
          show(messages, conversation, empty("No message has been sent.", ["A member sends one with ", code("POST /api/chats/ID/messages"), "."])),
          show(turn, speaker),
        ], endTurn(id, access_rights, turn.data)),
        card(plural(participants.length, "member"), h("div.stack", {},
          h("ul.plain", {}, participants.slice(0, 200).map((member) => h("li", { key: member }, agentLink(member), " ", muted(Object.hasOwn(access_rights, member) && access_rights[member])))),
          facts({ Kind: chat_type, "Created by": agentLink(created_by), Created: when(created_at) }))))),
  ];
}

export function chatsView({ segments: [id], query: { cursor } }) {
  if (id) return chatView(id, cursor);
  const chats = useList(api`/api/chats`, { cursor });
  const chatTable = (all) =>
    table(all, (chat) => chat.id, {
      Chat: (chat) => link(["chats", chat.id], title(chat)),
      "Kind.wide": ({ chat_type }) => chat_type,
      "Members.fill": ({ participants }) => muted(line(participants.join(", "))),
      "Last activity.number": ({ last_activity_at }) => when(last_activity_at),
    });
  const none = empty("There are no chats that you can read.", ["An agent creates one with ", code("POST /api/chats"), ". To see a sample, run:"], "hypha demo");
  return [heading("Chats"), h("div.card", {}, show(chats, chatTable, none), pager(chats))];
}
