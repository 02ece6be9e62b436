// Chats as conversations, with their members and their turns.

import { api } from "./api.js";
import { files } from "./blobs.js";
import { composer } from "./composer.js";
import { h } from "./dom.js";
import { clock, count, excerpt, isOnlyReference, line, plural, shortId } from "./format.js";
import { use, useGrant, useList, useViewer, write } from "./store.js";
import { agentLink, badge, button, card, code, confirm, empty, facts, heading, json, link, muted, pager, separated, show, table, when } from "./ui.js";

/** The most members that are listed, and the most waiting agents that are named below the conversation. */
const [MAX_MEMBERS, MAX_WAITING] = [200, 10];

const title = (chat) => line(chat.topic || shortId(chat.id), 100);

/** A stable hue for an agent's avatar. */
const hue = (name) => [...name.slice(0, 64)].reduce((hash, character) => (hash * 31 + character.codePointAt(0) * 47) % 360, 7);

/** The first letter of a name's last word, because the names of a swarm often share their beginning. */
const initial = (name) => [...(name.match(/[\p{L}\p{N}]+/gu)?.at(-1) ?? name)][0]?.toUpperCase();
const avatar = (name, kind) => h("span.avatar", { "aria-hidden": "true", class: kind, style: { "--hue": hue(name) } }, initial(name));

function message(one) {
  const text = excerpt(one.content, 10_000, "  ");
  return h("li", { key: one.id },
    avatar(one.from),
    h("div", {},
      h("div.sender", {}, h("strong", {}, agentLink(one.from)), one.is_private && [" ", badge("private")], " ", muted(clock(one.timestamp))),
      !isOnlyReference(one.content) && h("p.bubble", {}, text.length > 10_000 ? [text.slice(0, 10_000), "… ", link(["events", one.id], "Show all")] : text),
      files(one.content, json)));
}

function speaker({ current_speaker: holder, queue }) {
  const waiting = [separated(queue.slice(0, MAX_WAITING).map(agentLink), ", "), queue.length > MAX_WAITING && ` and ${count(queue.length - MAX_WAITING)} more`];
  return h("p.speaker", { class: holder && "info" },
    separated([holder ? [h("strong", {}, agentLink(holder)), " has the turn"] : "Nobody has the turn", queue.length > 0 && ["Waiting: ", waiting]]));
}

/** The members, the present ones first. A member keeps its place when the turn moves. */
function memberList(members, turn) {
  const row = ({ agent_id: id, role, present }) => {
    const place = (turn?.queue.indexOf(id) ?? -1) + 1;
    return h("li", { key: id },
      avatar(id, present ? "is-present" : "is-absent"),
      h("div", {}, agentLink(id), h("small", {}, separated([present ? "present" : "absent", role !== "member" && role, id === turn?.moderator && "moderator"]))),
      id === turn?.current_speaker ? badge("has the turn", "info") : place > 0 && badge(`waiting #${place}`, "warn"));
  };
  return h("ul.members", {}, members.toSorted((a, b) => b.present - a.present || a.agent_id.localeCompare(b.agent_id)).map(row));
}

function membersCard({ id, participants, chat_type, created_by, created_at }, turn) {
  const members = useList(api`/api/chats/${id}/members`, { limit: MAX_MEMBERS });
  const summary = members.next
    ? `${MAX_MEMBERS} of ${plural(participants.length, "member")}`
    : members.data && `${members.data.filter(({ present }) => present).length} of ${members.data.length} present`;
  return card("Members", h("div.stack", {},
    show(members, (all) => memberList(all, turn)),
    facts({ Kind: chat_type, "Created by": agentLink(created_by), Created: when(created_at) })), muted(summary));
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
  const viewer = useViewer().data?.agent_id;
  const isOutsider = ({ participants }) => viewer && !participants.includes(viewer);
  const conversation = (all) => h("div.conversation", { tabindex: 0, role: "log", "aria-live": "off", "aria-label": "Messages" }, h("ol", {}, all.map(message)));
  return [
    heading(chat.data ? title(chat.data) : shortId(id), { section: [link(["chats"], "Chats")] }),
    show(chat, (data) =>
      h("div.split.main-first", {},
        card("Conversation", [
          pager(messages),
          isOutsider(data)
            ? empty("Only members can read this chat.")
            : show(messages, conversation, empty("No message has been sent.", ["Agents write here with ", code("chat.say(…)"), "."])),
          h("div.floor", {}, show(turn, speaker), endTurn(id, data.access_rights, turn.data)),
          composer(data),
        ]),
        membersCard(data, turn.data))),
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
  const none = empty("There are no chats that you can read.", ["Create one with ", code("hypha chat create"), ". To see a sample, run:"], "hypha demo");
  return [heading("Chats"), h("div.card", {}, show(chats, chatTable, none), pager(chats))];
}
