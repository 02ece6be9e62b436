// Tasks: the list of posted ones, and the attempts at one task or step with their logs and model calls.

import { api } from "./api.js";
import { files } from "./blobs.js";
import { h } from "./dom.js";
import { clock, count, dollars, elapsed, line, shortId } from "./format.js";
import { SKIP_CLEANUP, cleanupNote, costOf, isCleaningUp, streamedOutput, usageFacts, warningList, workBadge } from "./journal.js";
import { recordedSteps } from "./steps.js";
import { use, useGrant, useList, useWorkList, write } from "./store.js";
import {
  agentLink, badge, button, code, confirm, conversationLink, empty, executionLink, facts, field, filters, heading, json, link, muted, pager, separated, show, table,
  traceback, when,
} from "./ui.js";

const STATUSES = [["", "Any"], "open", "claimed", "waiting", "completed", "failed", "expired", "cancelled"];
/** The most log lines of one task, and the most attempts, that are shown. */
const [MAX_LINES, MAX_ATTEMPTS] = [300, 50];

const isOpen = ({ status }) => ["open", "claimed", "waiting"].includes(status);
export const useTask = (id, everyMs) => use(api`/api/tasks/${id}`, { everyMs });

/** Links to the work that holds the same key or waits for it. */
export const concurrencyKey = (section, { concurrency_key }) => concurrency_key && link([section], line(concurrency_key), { concurrency_key });

export const taskTable = (tasks) =>
  table(tasks, ({ id }) => id, {
    Status: workBadge,
    "Task.fill": ({ id, description }) => link(["tasks", id], line(description) || shortId(id)),
    "Posted by.wide": ({ created_by }) => agentLink(created_by),
    "Agent.wide": ({ attempts }) => agentLink(attempts.at(-1)?.agent_id),
    "Cost.number.wide": costOf,
    "Posted.number": ({ created_at }) => when(created_at),
  });

/** Log lines, given newest first as the API lists them. The newest is shown at the bottom. */
export function logLines(lines, showsAgent) {
  return h("ol.logs", { tabindex: 0, "aria-label": "Log lines" }, lines.map((one) =>
    h("li", { key: one.id, class: ["error", "warn"].includes(one.level) && `is-${one.level}` },
      h("time", {}, clock(one.created_at)), h("b", {}, one.level),
      h("span", {}, showsAgent && [agentLink(one.agent_id), " "], one.message.slice(0, 16_000), one.metadata !== null && [" ", muted(line(one.metadata, 500)), files(one.metadata, json)]))));
}

const modelCalls = (calls) =>
  table(calls, () => "", {
    "Model call.fill": ({ model }) => line(model),
    "Prompt.number": ({ prompt_tokens }) => count(prompt_tokens),
    "Completion.number": ({ completion_tokens }) => count(completion_tokens),
    "Cost.number": ({ cost }) => (cost === undefined ? muted("no price") : dollars(cost)),
  });

/** The attempts, the newest first. In the API, one that follows a lost worker repeats its number, because a loss uses up no retry. */
function attemptList(task, logs) {
  const { attempts } = task;
  const winner = task.status === "completed" ? attempts.findLastIndex(({ error }) => !error) : -1;
  const [decisive, owners] = [winner < 0 ? attempts.length - 1 : winner, new Map()];
  for (const one of logs) {
    const namesakes = attempts.filter(({ attempt, agent_id }) => one.attempt === attempt && one.agent_id === agent_id);
    owners.set(one, namesakes.findLast(({ started_at }) => Date.parse(started_at) <= Date.parse(one.created_at)) ?? namesakes[0]);
  }
  const statusOf = ({ error, ended_at }, at) => {
    if (!error) return ended_at ? "completed" : "running";
    if (at > decisive) return "superseded";
    return at === decisive && ["cancelled", "expired"].includes(task.status) && !task.retry_at ? task.status : "failed";
  };
  return [...attempts.entries()].slice(-MAX_ATTEMPTS).reverse().map(([at, attempt]) =>
    attemptDetail(task, attempt, logs.filter((one) => owners.get(one) === attempt), { number: attempts[0].attempt + at, status: statusOf(attempt, at), isDecisive: at === decisive }));
}

function attemptDetail(task, attempt, own, { number, status, isDecisive }) {
  // The SDKs log the traceback of an exception as the attempt's last error.
  const logged = attempt.error && own.find(({ level, message }) => level === "error" && message.includes("\n"));
  const stack = (attempt.error && isDecisive && task.failure?.traceback) || logged?.message;
  const others = own.filter((one) => one !== logged);
  return h("details.attempt", { key: attempt.started_at, open: isDecisive },
    h("summary", {}, h("strong", {}, `Attempt ${number}`), " ", badge(status), " ",
      muted(separated([line(attempt.agent_id, 60), clock(attempt.started_at), elapsed(attempt.started_at, attempt.ended_at), attempt.cost && dollars(attempt.cost)]))),
    h("div.stack", {},
      attempt.error && h(["cancelled", "superseded"].includes(status) ? "p.note" : "p.problem", {}, line(attempt.error, 2_000)),
      stack && traceback(stack, "Traceback"),
      status === "completed" && json(task.result, "Output"),
      status === "completed" && task.result_parts?.length > 0 && json(task.result_parts, "Parts of the output"),
      others.length > 0 && h("div.value", {}, h("h3", {}, "Logs"), logLines(others)),
      attempt.model_calls && modelCalls(attempt.model_calls),
      !attempt.error && !attempt.ended_at && !own.length && h("p.muted", {}, "The agent has logged nothing yet.")));
}

function question(task) {
  const answer = () =>
    confirm({
      title: "Answer the agent",
      body: [h("p", {}, line(task.question, 2_000)), field("Answer", h("textarea", { name: "text", required: true }))],
      action: "Send",
      run: ({ text }) => write("POST", api`/api/tasks/${task.id}/input`, { text, step: task.question_step, question_digest: task.question_digest }),
    });
  return h("div.note", {}, "The agent asks: ", line(task.question, 2_000), " ",
    useGrant(`write task ${task.workflow ?? task.id}`) && button("Answer", answer), files(task.question, json));
}

/** The input of a task and its attempts, the newest first. `stepOptions` are those of `recordedSteps`, or null to omit the steps. */
export function taskDetail(id, everyMs, stepOptions) {
  return show(useTask(id, everyMs), (task) => {
    // The lines of a posted task have no index. New ones are on the first page, and a full search is rarely repeated.
    const search = task.execution_id ? { everyMs: Math.max(everyMs, 2_000) } : isOpen(task) ? { maxPages: 1 } : { everyMs: 300_000 };
    const logs = useList(api`/api/logs`.with({ execution_id: task.execution_id, task_id: id }), { limit: MAX_LINES, ...search });
    const hasOwnReason = task.reason && task.reason !== task.attempts.at(-1)?.error && task.status !== "completed";
    return [
      isOpen(task) && task.question != null && question(task),
      task.waiting_for && task.waiting_for !== task.reason && h("p.note", {}, "The task waits: ", line(task.waiting_for, 2_000)),
      hasOwnReason && h(isOpen(task) ? "p.note" : "p.problem", {}, isOpen(task) && "The task waits: ", line(task.reason, 2_000)),
      attemptList(task, logs.data ?? []),
      stepOptions && recordedSteps(task, everyMs, stepOptions),
      streamedOutput(task, everyMs),
      logs.error && h("p.muted", {}, `The logs cannot be read: ${logs.error.message}`),
      logs.data?.length === MAX_LINES && h("p.muted", {}, `Only the newest ${MAX_LINES} log lines are shown here.`),
      task.attempts.length === 0 && (task.status === "completed" ? json(task.result, "Output") : !task.reason && h("p.muted", {}, "No agent has taken this task.")),
      task.input != null && json(task.input, "Input"),
      task.parts?.length > 0 && json(task.parts, "Parts of the input"),
      task.checkpoint != null && json(task.checkpoint, "Last checkpoint"),
    ];
  });
}

/** A function that opens the dialog for a retry, if the viewer can retry the task. */
function useRetry({ id, status, execution_id }) {
  const retry = () =>
    confirm({ title: "Retry this task", body: h("p", {}, "The task continues under the same id. Its recorded steps do not run again."), action: "Retry", run: () => write("POST", api`/api/tasks/${id}/retry`) });
  return status === "failed" && !execution_id && useGrant(`write task ${id}`) && retry;
}

function actions(task) {
  const { id } = task;
  if (!useGrant(`write task ${task.workflow ?? id}`)) return null;
  const retry = useRetry(task);
  const skipCleanup = () => confirm({ ...SKIP_CLEANUP, run: () => write("DELETE", api`/api/tasks/${id}`.with({ force: true })) });
  const cancel = () =>
    confirm({ title: "Cancel this task", body: h("p", {}, "Its agent is told to stop."), action: "Cancel the task", kind: "danger", run: () => write("DELETE", api`/api/tasks/${id}`) });
  if (!isOpen(task)) return retry && button("Retry", retry, "primary");
  return isCleaningUp(task) ? button("Skip cleanup", skipCleanup, "danger") : button("Cancel", cancel, "danger");
}

function taskView(id) {
  const task = useTask(id, 1_000).data;
  return [
    heading(line(task?.description || shortId(id), 120), {
      section: [link(["tasks"], "Tasks")],
      status: task && workBadge(task),
      actions: task && actions(task),
    }),
    task && h("div.card.stack", { key: "summary" },
      facts({
        Id: code(line(id, 200)),
        Posted: clock(task.created_at),
        "Posted by": agentLink(task.created_by),
        Execution: task.execution_id && executionLink(task.execution_id),
        Skills: line(task.skills_required.join(", ")),
        "Concurrency key": concurrencyKey("tasks", task),
        Deadline: when(task.deadline_at),
        Conversation: conversationLink(task),
        ...usageFacts(task),
        Retries: task.retries,
      }),
      warningList(task, id),
      cleanupNote(task)),
    task && recordedSteps(task, 1_000, { retry: useRetry(task), isCard: true }),
    h("div.card.stack", {}, taskDetail(id, 1_000, null)),
  ];
}

export function tasksView({ segments: [id], query: { status, agent_id, skill, conversation_id, concurrency_key, cursor } }) {
  if (id) return taskView(id);
  const tasks = useWorkList(api`/api/tasks`.with({ status, agent_id, skill, conversation_id, concurrency_key }), { cursor });
  const none = status || agent_id || skill || conversation_id || concurrency_key || cursor
    ? empty("No task matches.", "Change or clear the filters.")
    : empty("No task has been posted.", ["Post one with ", code("hypha task post"), ", or from an SDK. The steps of workflows are under Executions."]);
  return [
    heading("Tasks"),
    filters({
      status: ["Status", STATUSES], agent_id: ["Agent", "its exact id"], skill: ["Skill", "its exact name"], conversation_id: ["Conversation", "its exact id"],
      concurrency_key: ["Concurrency key", "held or awaited"],
    }),
    h("div.card", {}, show(tasks, taskTable, none), pager(tasks)),
  ];
}
