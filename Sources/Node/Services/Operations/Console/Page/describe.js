// One readable line for each event.
//
// The meaning of an event is taken from its topic, never from its type alone: only nodes can publish on the system topics
// (docs/reference/topics.md), while any agent can choose any type. All fields are still treated as untrusted values.

import { count, dollars, line, plural, shortId } from "./format.js";
import { agentLink, executionLink, link, muted } from "./ui.js";

/** `TaskClaimed`, `member_joined` and `token.created` as lower-case words. */
const words = (name) => line(name, 60).replace(/([a-z])([A-Z])/g, "$1 $2").replace(/[_.]/g, " ").toLowerCase();
const agent = (id) => (typeof id === "string" && id ? agentLink(id) : "an operator");
const named = (section, id, text) => link([section, line(id, 1_024)], line(text || shortId(line(id, 1_024)), 80));
const reason = (text) => (text == null ? null : [": ", muted(line(text))]);

/** The remaining fields of an event that has no sentence of its own. */
const fields = (data) =>
  muted(line(Object.entries(data).filter(([, value]) => value !== null).map(([name, value]) => `${words(name)} ${line(value, 60)}`).join(", "), 240));

function execution({ type, data }) {
  const [id, selected] = data.parent_id ? [data.parent_id, { call: data.execution_id }] : [data.execution_id, { step: data.step?.split(".")[0] }];
  const run = executionLink(id, `${line(data.name ?? data.workflow, 60)} ${shortId(id)}`, selected);
  if (type === "started") return [run, " started"];
  if (type === "asked") return [run, " asks for approval", reason(data.question)];
  if (type === "step") return [data.parent_id ? "A call" : `Step ${data.step}`, data.agent_id && [" (", agent(data.agent_id), ")"], " of ", run, ` ${data.status}`, reason(data.reason)];
  return [run, ` ${data.status ?? words(type)}`, reason(data.error)];
}

function task({ type, data, correlation_id }) {
  const subject = named("tasks", data.task_id ?? correlation_id);
  if (type === "TaskBid") return [agent(data.agent_id), " bid for task ", subject];
  const verb = type === "TaskFailed" ? (data.is_final ? "failed" : "failed an attempt") : `was ${words(type).replace("task ", "")}`;
  const actor = { TaskClaimed: " by ", TaskCompleted: " by ", TaskFailed: " at " }[type];
  return ["Task ", subject, ` ${verb}`, actor && data.agent_id && [actor, agent(data.agent_id)], reason(data.reason ?? data.description)];
}

const CHAT_CHANGES = new Map([
  ["member_joined", "joined"], ["member_left", "left"], ["member_removed", "was removed from"], ["role_changed", "has a new role in"],
  ["speaker_requested", "requested the turn in"], ["speaker_granted", "has the turn in"], ["speaker_released", "released the turn in"],
  ["speaker_revoked", "lost the turn in"], ["speaker_expired", "ran out of time in"],
]);

function chat({ type, data }) {
  const subject = ["chat ", named("chats", data.chat_id)];
  if (type !== "ChatUpdated") return [agent(data.created_by ?? data.by), ` ${words(type).replace("chat ", "")} `, subject];
  return CHAT_CHANGES.has(data.change) ? [agent(data.agent_id), ` ${CHAT_CHANGES.get(data.change)} `, subject] : ["In ", subject, `: ${words(data.change)}`];
}

function cluster({ type, data }) {
  if (type === "cluster.conflict") return [link(["cluster"], "A conflict"), ` in ${data.subject}: ${data.lost} has lost to ${data.kept}`];
  if (type === "cluster.healed") return [link(["cluster"], "A partition healed"), ` with ${plural(data.conflict_count, "conflict")}`];
  if (type === "events.dropped") return `${plural(data.count, "pending event")} of ${data.kind} ${line(data.name, 60)} were dropped`;
  if (type === "topic.purged") return `${line(data.by, 60)} purged the topic ${line(data.topic)}`;
  if (type === "event.erased") return `${line(data.by, 60)} erased the event ${line(data.id)}`;
  return [`Cluster: ${words(type)}`, ": ", fields(data)];
}

function context({ topic, data }) {
  const namespace = data.namespace ?? topic.slice("hypha.context.".length);
  const key = link(["context", namespace, data.key], `${line(namespace, 40)}/${line(data.key, 60)}`);
  if (data.action === "expire") return [key, " expired"];
  if (data.omitted?.includes("new_value")) return [agent(data.agent_id), " set ", key];
  return [agent(data.agent_id), ...(data.action === "delete" ? [" deleted ", key] : [" set ", key, " to ", muted(line(data.new_value, 100))])];
}

const modelCall = ({ data }) => [
  agent(data.agent_id),
  ` called ${line(data.model, 60)}: ${count(data.prompt_tokens + data.completion_tokens)} tokens`,
  data.cost !== undefined && `, ${dollars(data.cost)}`,
];

const SYSTEM_TOPICS = [
  [/^hypha\.executions\./, execution],
  [/^hypha\.tasks$/, task],
  [/^hypha\.tasks\.[^.]+\.output$/, ({ type, source, data, correlation_id }) =>
    [agent(source), type === "question" ? " asks about task " : " sent output for task ", named("tasks", correlation_id), reason(data.question ?? data.text ?? data.data)]],
  [/^hypha\.logs\./, ({ type, source, data }) => [agent(source), ` logged${type === "info" ? "" : ` (${type})`}`, reason(data.message)]],
  [/^hypha\.model_calls$/, modelCall],
  [/^hypha\.context\./, context],
  [/^hypha\.cluster$/, cluster],
  [/^hypha\.audit$/, ({ type, data }) => [`Audit: ${words(type)}: `, fields(data)]],
  [/^hypha\.accounts$/, ({ type, source, data }) => [agent(data.agent_id ?? source), ` ${type === "CreditsEarned" ? "earned" : "spent"} ${plural(Math.abs(data.amount), "credit")}`, reason(data.reason)]],
  [/^hypha\.votes$/, ({ type, data }) => [`A vote was ${words(type).replace("vote ", "")}`, reason(data.question), data.outcome != null && ` Outcome: ${line(data.outcome, 60)}`]],
  [/^AgentLifecycle$/, ({ type, data }) => [agent(data.agent_id), type === "AgentRetired" ? " retired" : " registered"]],
  [/^AgentStatusUpdates$/, ({ data }) => [agent(data.agent_id), ` is now ${line(data.new_status, 60)}`]],
  [/^ChatEvents$/, chat],
  [/^Messages$/, ({ data }) => [agent(data.from), " wrote in chat ", named("chats", data.chat_id), reason(data.content)]],
  // Clients may publish on the following topics too, so these lines name the sender and do not rely on any field.
  [/^hypha\.tasks\.[^.]+\.input$/, ({ source, data }) => [agent(source), " sent input to a task", reason(data?.text ?? data)]],
  [/^hypha\.dead_letters\./, ({ topic, source, data }) =>
    [source === "hypha" ? "An event became a dead letter of group " : [agent(source), " published among the dead letters of group "], named("groups", topic.slice("hypha.dead_letters.".length)), reason(data?.reason)]],
  [/^hypha\.replies\./, ({ source, data }) => [agent(source), " replied", reason(data)]],
];

/** The topic of a bus event. An event with a scope has none, even if its sender has added a field of that name. */
export const topicOf = (event) => (typeof event.scope === "string" ? null : event.topic);

export function describe(event) {
  const topic = topicOf(event);
  const describeSystem = topic && SYSTEM_TOPICS.find(([pattern]) => pattern.test(topic))?.[1];
  if (describeSystem) return describeSystem(event);
  if (topic) return [agent(event.source), ` published ${line(event.type, 60)}`, reason(event.data)];
  const { pattern, action, value } = event.payload ?? {};
  const detail = pattern ?? action;
  return [agent(event.agent_id), ` sent a ${event.type}`, reason(detail === undefined ? event.payload : `${line(detail)} ${value === undefined ? "" : line(value, 20)}`)];
}
