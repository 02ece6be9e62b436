// The turns of one conversation: the executions and posted tasks that have its `conversation_id`.

import { api } from "./api.js";
import { h } from "./dom.js";
import { clock, count, dollars, elapsed, line, plural, shortId } from "./format.js";
import { workBadge } from "./journal.js";
import { hrefWith } from "./routes.js";
import { recordedSteps } from "./steps.js";
import { use, useWorkList } from "./store.js";
import { useTask } from "./tasks.js";
import { code, empty, facts, guarded, heading, link, muted, outline, pager, separated, show } from "./ui.js";

/** A list omits the inputs, so each turn costs one more request. */
const TURNS_PER_PAGE = 20;
const MAX_TEXT = 4_000;

const content = (value) => outline(value, (text) => (text.length > MAX_TEXT ? `${text.slice(0, MAX_TEXT)}…` : text));

function turn(section, work, query) {
  const [isTask, isOpened] = [section === "tasks", query.turn === work.id];
  const whole = use(isTask ? api`/api/tasks/${work.id}` : api`/api/executions/${work.id}`, { everyMs: isOpened || !(work.completed_at || work.status === "completed") ? 2_000 : 300_000 });
  const [start, output] = isTask ? [work.created_at, work.result] : [work.started_at, work.output];
  const taskId = isTask ? work.id : whole.data?.steps.length === 1 && whole.data.steps[0].task_id;
  return h("article.turn", { key: work.id, "aria-label": `Turn ${shortId(work.id)}` },
    h("div.bubble.asked", { role: "group", "aria-label": "Input" }, show(whole, ({ input, description }) => content(input ?? description ?? null))),
    h("header.title", {},
      h("h2", {}, link([section, work.id], line(work.name ?? work.attempts?.at(-1)?.agent_id ?? shortId(work.id), 60))), workBadge(work),
      work.fork_of && link(["executions", work.fork_of], `fork of ${shortId(work.fork_of)}`),
      muted(separated([clock(start), work.completed_at && elapsed(start, work.completed_at), work.token_usage && plural(work.token_usage.total_tokens, "token"), work.cost !== undefined && dollars(work.cost)])),
      taskId && h("a", { href: hrefWith({ turn: isOpened ? null : work.id, operation: null, steps: null }), "aria-expanded": String(isOpened) }, isOpened ? "Hide steps" : "Show steps")),
    isOpened && taskId && show(useTask(taskId, 2_000), (task) => recordedSteps(task, 2_000) ?? h("p.muted", {}, "This turn has no recorded steps.")),
    work.failure && h("p.problem", {}, line(work.failure.message, 2_000)),
    output != null && h("div.bubble", { role: "group", "aria-label": "Output" }, content(output)));
}

function turns(section, state, query) {
  const [isWhole, sum] = [!state.next && !query[section], (part) => state.data.reduce((total, work) => total + (part(work) ?? 0), 0)];
  const [tokens, cost] = [sum((work) => work.token_usage?.total_tokens), sum((work) => work.cost)];
  return (state.data.length > 0 || !isWhole) && h("div.card.stack", { key: section },
    facts({ [`${section === "tasks" ? "Posted tasks" : "Turns"}${isWhole ? "" : " on this page"}`]: count(state.data.length), Tokens: tokens > 0 && count(tokens), Cost: cost > 0 && dollars(cost) }),
    pager(state, section, ["Newest turns", "Earlier turns"]),
    state.data.toReversed().map((work) => guarded(() => turn(section, work, query))));
}

export function conversationView({ segments: [id], query }) {
  const title = heading(`Conversation ${line(id ?? "", 80)}`, { section: [link(["executions"], "Executions")] });
  const none = h("div.card", {}, empty("This conversation has no turns.", ["In Python, start one with ", code("client.start(agent, text, conversation=ID)"), "."]));
  if (!id) return [title, none];
  const lists = Object.entries({ executions: api`/api/executions`, tasks: api`/api/tasks` }).map(([section, path]) =>
    [section, useWorkList(path.with({ conversation_id: id }), { limit: TURNS_PER_PAGE, cursor: query[section] })]);
  const parts = lists.map(([section, state]) => show(state, () => turns(section, state, query)));
  return [title, parts.some(Boolean) ? parts : none];
}
