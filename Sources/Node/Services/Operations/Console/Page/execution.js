// One execution: its steps and calls, the selected one in detail, and the actions on it.

import { api, newId, parseExactly } from "./api.js";
import { approvalForm, useApprovals, useCards } from "./approvals.js";
import { h } from "./dom.js";
import { clock, count, elapsed, line, plural, shortId } from "./format.js";
import { graph, timeline } from "./graph.js";
import { SKIP_CLEANUP, cleanupNote, costOf, failureDetail, isCleaningUp, usageFacts, warningList, workBadge } from "./journal.js";
import { go, href, hrefWith } from "./routes.js";
import { recordedSteps } from "./steps.js";
import { followStatus, use, useGrant, useList, useWorkList, write } from "./store.js";
import { concurrencyKey, logLines, taskDetail, useTask } from "./tasks.js";
import {
  agentLink, badge, button, card, confirm, conversationLink, empty, executionLink, facts, field, filters, heading, invalid, json, jsonField, link, muted,
  notify, pager, parseField, select, separated, show, table, tabs, when,
} from "./ui.js";

/** The most children in the graph, and the most steps whose single attempts the timeline shows. */
const [MAX_CHILDREN, MAX_RETRIED] = [200, 20];

const isOver = ({ status }) => !["running", "paused"].includes(status);
const name = (execution) => line(execution.description && (execution.parent_id || execution.parent_task_id) ? execution.description : execution.name, 80);
/** The only step of an execution that is one function, such as the run of an agent or a workflow in code. */
const soleTask = ({ steps: [step, ...others] }) => (others.length === 0 && step?.kind === "task" && step.elements === undefined ? step : null);
const isAgentRun = ({ name: title, workflow }) => title !== workflow;

/** The parameters of the address that belong to the selected item. */
const NO_SELECTION = { step: null, call: null, element: null, steps: null, operation: null, call_steps: null, call_operation: null };

/**
 * The step that has failed or paused the execution. Other steps may have failed without ending it. If there is only one step,
 * `failure.step` names an operation inside it.
 */
function failedStep({ steps, failure, status }) {
  const step = failure && (steps.length === 1 ? steps[0] : steps.find(({ id }) => id === failure.step?.split(".")[0]));
  return (status === "paused" || step?.status === "failed") && step;
}

export const executionTable = (executions) =>
  table(executions, ({ id }) => id, {
    Status: workBadge,
    Execution: (run) => h("a", { href: href(["executions", run.id]) }, name(run), " ", muted(shortId(run.id))),
    "Result.fill.wide": ({ error, failure, details_error, output }) =>
      error || failure || details_error ? h("span.error", {}, line((error ?? failure)?.message ?? details_error)) : output !== null && muted(line(output)),
    ...(executions.some((run) => run.conversation_id) && { "Conversation.wide": conversationLink }),
    "Cost.number.wide": costOf,
    "Started.number": ({ started_at }) => when(started_at),
    "Duration.number.wide": (run) => elapsed(run.started_at, run.completed_at),
  });

// Actions

/** The steps whose results a fork from `first` takes over. */
function reusedSteps({ steps }, first) {
  const again = new Set([first]);
  for (const id of again) for (const step of steps) if (step.depends_on.includes(id)) again.add(step.id);
  const isUndone = ({ undo_status }) => undo_status && undo_status !== "failed";
  return steps.filter((step) => step.status === "completed" && step.kind !== "approval" && !isUndone(step) && !again.has(step.id));
}

/** Forks from a step, or from an `operation` in the journal of one of its parts. */
function fork(execution, step, { part, operation } = {}) {
  // A repeated click starts no second execution.
  const id = newId();
  const reused = reusedSteps(execution, step);
  const names = (steps, first) => [first, ...steps.map((one) => one.id)].filter(Boolean).join(", ") || "none";
  const again = execution.steps.filter((one) => !reused.includes(one) && !(operation && one.id === step));
  confirm({
    title: `Fork from ${line(operation ?? step, 80)}`,
    action: "Start the fork",
    body: [
      h("p", {}, "This starts a new execution. Approvals are requested again, also those of child workflows. ",
        operation ? "The outcomes that were recorded before this step are reused." : "A step that runs again repeats all of its recorded steps."),
      facts({ "Steps that run": names(again, operation && `${line(operation, 200)} and the later steps`), "Reused results": names(reused, operation && "the steps before it") }),
      !operation && jsonField("Input", "input", parseExactly(execution.text).input),
    ],
    async run(values) {
      const start = operation ? { from: `${part}:${operation}` } : { from: step, input: parseField("The input", values.input) };
      await write("POST", api`/api/executions/${execution.id}/fork`, { id, ...start });
      go(href(["executions", id]));
    },
  });
}

/** A function that opens the dialog for a retry, if the viewer can retry the execution. */
function useRetry({ id, status, workflow, parent_id, parent_task_id }) {
  const retry = () =>
    confirm({
      title: "Retry this execution",
      body: h("p", {}, "The execution continues where it has failed, under the same id. Completed steps do not run again."),
      action: "Retry",
      run: () => write("POST", api`/api/executions/${id}/retry`),
    });
  return status === "failed" && !parent_id && !parent_task_id && useGrant(`write task ${workflow}`) && retry;
}

/** The actions on the recorded steps of a `part`, which is a step or one of its elements. */
const stepActions = (execution, step, part = step) => ({
  retry: useRetry(execution),
  fork: useGrant(`write task ${execution.workflow}`) && ((operation) => fork(execution, step, { part, operation })),
});

function actions(execution) {
  if (!useGrant(`write task ${execution.workflow}`)) return null;
  const change = (verb, body) => write("POST", api`/api/executions/${execution.id}/${verb}`, body);
  const retry = useRetry(execution);
  if (isOver(execution)) return retry && button("Retry", retry, "primary");
  if (isCleaningUp(execution)) return button("Skip cleanup", () => confirm({ ...SKIP_CLEANUP, run: () => change("cancel", { force: true }) }), "danger");
  const resumeAfterMismatch = () =>
    confirm({
      title: "Resume this execution",
      body: field("If the code still does not match the recorded steps", select("accept", [["", "Pause again"], ["yes", "Keep their outcomes and continue"]], "")),
      action: "Resume",
      run: ({ accept }) => change("resume", { accept: accept === "yes" }),
    });
  const cancel = () =>
    confirm({
      title: "Cancel this execution",
      body: h("p", {}, "Its running steps and its children are stopped, and finished steps that have an undo are reversed."),
      action: "Cancel the execution",
      kind: "danger",
      run: () => change("cancel"),
    });
  const [text, verb] = execution.status === "paused" ? ["Resume", "resume"] : ["Pause", "pause"];
  const toggle = verb === "resume" && execution.failure?.code === "mismatch" ? resumeAfterMismatch : () => change(verb).catch((error) => notify(error.message, true));
  return [button(text, toggle, null, "toggle"), button("Cancel", cancel, "danger")];
}

// Steps and calls as items of the graph

/** The status of a completed step is misleading once its undo has begun. */
const UNDO_STATES = { running: "undoing", waiting: "undoing", completed: "undone", failed: "undo failed" };

function stepItem(step) {
  const note = step.elements === undefined ? (step.attempt > 1 ? plural(step.attempt, "attempt") : line(step.agent_id ?? "", 40)) : `×${count(step.elements)}`;
  return {
    step, note, key: `step ${step.id}`, title: step.id, status: (step.status === "completed" && UNDO_STATES[step.undo_status]) || step.status, after: step.depends_on.map((id) => `step ${id}`),
    start: Date.parse(step.started_at), end: Date.parse(step.completed_at), address: hrefWith({ ...NO_SELECTION, step: step.id }),
  };
}

/** The calls of a workflow in code have no declared order. Those that overlap in time are drawn side by side. */
function callItems(step, children) {
  let [previous, row] = [[`step ${step.id}`], []];
  return children.filter(({ parent_step }) => parent_step?.split(".")[0] === step.id).reverse().map((call) => {
    const start = Date.parse(call.started_at);
    if (row.some(({ end }) => end <= start)) [previous, row] = [row.map(({ key }) => key), []];
    row.push({
      call, start, key: `call ${call.id}`, title: name(call).replace(/#1$/, ""), status: call.status,
      note: elapsed(call.started_at, call.completed_at), after: previous,
      end: Date.parse(call.completed_at), address: hrefWith({ ...NO_SELECTION, call: call.id }),
    });
    return row.at(-1);
  });
}

/** The item in the address, or else the one that most likely explains the execution's state. */
function selection(execution, items, query) {
  const named = items.find(({ step, call }) => (step ? step.id === query.step : call.id === query.call));
  if (named) return named;
  const cause = failedStep(execution);
  // A workflow in code may have caught the failure of a call. If it has not, its own failure names that call.
  if (cause) return items.findLast(({ call }) => call?.error && call.description === execution.failure.step) ?? items.find(({ step }) => step === cause);
  const telling = [["waiting", "running"], ["cancelled"], ["completed"]].map((statuses) => items.findLast(({ status }) => statuses.includes(status)));
  return telling.find(Boolean) ?? items[0];
}

function withAttempts(items, everyMs) {
  for (const item of items.filter(({ step }) => step?.task_id && step.attempt > 1).slice(0, MAX_RETRIED)) {
    item.attempts = useTask(item.step.task_id, everyMs).data?.attempts.map(({ started_at, ended_at, error }) => ({
      start: Date.parse(started_at), end: Date.parse(ended_at), status: error ? "failed" : ended_at ? "completed" : "running",
    }));
    item.start = item.attempts?.[0]?.start ?? item.start;
  }
  return items;
}

// The selected item

function elementPicker(step, element) {
  const failed = step.failed_elements.map((index) => h("a", { href: hrefWith({ ...NO_SELECTION, step: step.id, element: index }) }, index));
  return [
    filters({ element: [`Element, from 0 to ${count(step.elements - 1)}`, String(element)] }),
    failed.length > 0 && h("p", {}, "Failed elements: ", separated(failed, ", ")),
  ];
}

/** `prefix` is set for the step of a call. See `recordedSteps`. */
function stepDetail(execution, step, children, query, everyMs, prefix) {
  const isOwn = (part) => part?.split(".")[0] === step.id;
  const element = step.elements && (/^\d+$/.test(query.element) ? query.element : String(step.failed_elements[0] ?? 0));
  const asking = step.kind === "approval" && !isOver(execution) ? (useCards(useApprovals(execution), execution.id).data ?? []) : [];
  const task = step.task_id && step.elements !== 0 && (element ? `${step.task_id}.${element}` : step.task_id);
  const own = step.kind === "workflow" ? children.filter(({ parent_step }) => isOwn(parent_step)) : [];
  const stepOptions = prefix || !soleTask(execution) ? { prefix, ...stepActions(execution, step.id, element ? `${step.id}.${element}` : step.id) } : null;
  return h("div.stack", { key: step.id },
    facts({
      Status: (prefix || !soleTask(execution)) && badge(step.status),
      [step.kind === "approval" ? "Answered by" : "Agent"]: agentLink(step.agent_id),
      Started: !task && step.started_at && clock(step.started_at),
      Duration: !task && step.started_at && elapsed(step.started_at, step.completed_at ?? execution.completed_at),
      Undo: step.undo_status && !element && link(["tasks", `${execution.id}:undo.${step.id}`], badge(step.undo_status)),
      "Undo of the finished elements": step.undo_status && element && badge(step.undo_status),
    }),
    [!task && step.error, step.undo_error && `Its undo has failed: ${step.undo_error}`].map((text) => text && h("p.problem", {}, line(text, 2_000))),
    asking.filter((approval) => approval.kind === "approval" && isOwn(approval.step)).map((approval) => approvalForm(approval)),
    task && element && [elementPicker(step, element), invalid("element", query.element, query.element === element)],
    task && taskDetail(task, everyMs, stepOptions),
    own.length > 0 && executionTable(own),
    !task && Object.hasOwn(execution.step_results, step.id) && json(execution.step_results[step.id], "Output"),
    step.status === "pending" && h("p.muted", {}, "This step has not begun."),
    step.status === "skipped" && h("p.muted", {}, "Its condition was false, or a step that it depends on did not complete."));
}

function itemDetail(execution, { step, call, title }, children, query, everyMs) {
  if (call) {
    const child = use(api`/api/executions/${call.id}`, { everyMs });
    return card(`Call ${title}`, show(child, (run) => run.steps.map((one) => stepDetail(run, one, [], query, everyMs, "call_"))), executionLink(call.id, "Open as an execution"));
  }
  const onclick = () => fork(execution, step.id);
  return card(isAgentRun(execution) ? "Attempts" : `Step ${title}`, stepDetail(execution, step, children, query, everyMs), useGrant(`write task ${execution.workflow}`) && button(isAgentRun(execution) ? "Fork from the start" : "Fork from here", onclick));
}

function steps(execution, query, everyMs) {
  const children = useWorkList(api`/api/executions`.with({ parent_id: execution.id }), { limit: MAX_CHILDREN, everyMs });
  return show(children, (all) => {
    const items = execution.steps.flatMap((step) => [stepItem(step), ...(step.kind === "task" ? callItems(step, all) : [])]);
    const selected = Object.assign(selection(execution, items, query), { isSelected: true });
    if (soleTask(execution) && (items.length === 1 || isAgentRun(execution))) {
      // The recorded steps list the calls, so only one that the address names gets a card.
      return [query.call && selected.call && itemDetail(execution, selected, all, query, everyMs), itemDetail(execution, items[0], all, query, everyMs)];
    }
    const picture = query.view === "timeline"
      ? timeline(withAttempts(items, everyMs), Date.parse(execution.started_at), Date.parse(execution.completed_at))
      : graph(items);
    const others = children.next && h("p", {}, `Only the newest ${MAX_CHILDREN} children are shown. `, link(["executions"], "Show all", { parent_id: execution.id }));
    return h("div.split", {},
      card("Steps", [invalid("step", query.step, selected.step?.id === query.step), invalid("call", query.call, selected.call?.id === query.call), picture, others],
        tabs("Picture", "view", [["", "Graph"], ["timeline", "Timeline"]])),
      itemDetail(execution, selected, all, query, everyMs));
  });
}

function functionSteps(execution, everyMs) {
  const step = soleTask(execution);
  const task = step?.task_id && useTask(step.task_id, everyMs).data;
  return task && recordedSteps(task, everyMs, { ...stepActions(execution, step.id), isCard: true });
}

function summary(execution) {
  return h("div.card.stack", {},
    facts({
      Id: h("code", {}, line(execution.id, 200)),
      Started: clock(execution.started_at),
      Duration: elapsed(execution.started_at, execution.completed_at),
      Deadline: !isOver(execution) && when(execution.deadline_at),
      "Started by": line(execution.author, 60),
      Conversation: conversationLink(execution),
      "Concurrency key": execution.concurrency_key !== execution.conversation_id && concurrencyKey("executions", execution),
      ...usageFacts(execution),
      Retries: execution.retries,
      Parent: execution.parent_id && executionLink(execution.parent_id),
      "Called by task": execution.parent_task_id && link(["tasks", execution.parent_task_id], shortId(execution.parent_task_id)),
      "Fork of": execution.fork_of && executionLink(execution.fork_of),
      Labels: execution.labels && separated(Object.entries(execution.labels).map((pair) => link(["executions"], pair.join("="), { label: pair.join("=") })), ", "),
    }),
    execution.error && h("p.problem", {}, line(execution.error.message, 2_000)),
    execution.status === "paused" && execution.failure && failureDetail(execution.failure, "Traceback of the bug"),
    warningList(execution, soleTask(execution)?.task_id),
    cleanupNote(execution),
    execution.waiting.slice(0, 3).map(({ step, why }) => h("p.note", { key: step }, h("strong", {}, step), `: ${line(why, 400)}`)));
}

export function executionView(id, query) {
  const state = use(api`/api/executions/${id}`, { everyMs: 1_000 });
  const execution = state.data && { ...state.data, text: state.text };
  if (execution) followStatus(execution);
  const section = [link(["executions"], "Executions"), execution && link(["executions"], line(execution.name, 60), { [isAgentRun(execution) ? "agent_id" : "workflow"]: execution.name })];
  // The details of a finished execution can still change, for example when a partition heals.
  const everyMs = execution && isOver(execution) ? 10_000 : 1_000;
  const logs = useList(api`/api/logs`.with({ execution_id: id }), { limit: 100, cursor: query.logs, everyMs });
  return [
    heading(execution ? name(execution) : shortId(id), { section, status: execution && workBadge(execution), actions: execution && actions(execution) }),
    show(state, () => [
      summary(execution),
      functionSteps(execution, everyMs),
      steps(execution, query, everyMs),
      card("Input and output", h("div.columns", {}, json(execution.input, "Input of the execution"), (execution.status === "completed" || execution.output !== null) && json(execution.output, "Output of the execution"))),
      card("Logs", [show(logs, (lines) => logLines(lines, true), empty("No agent has logged a line.", "In Python, an agent calls task.log().")), pager(logs, "logs")]),
    ]),
  ];
}
