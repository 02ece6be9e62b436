// The inbox of approvals and of agents' questions.

import { api } from "./api.js";
import { h } from "./dom.js";
import { line, shortId } from "./format.js";
import { use, useGrant, useHandle, useList, useViewer, write } from "./store.js";
import { code, empty, executionLink, field, heading, json, link, muted, notify, pager, select, separated, show, tone, when } from "./ui.js";

/** The executions on one page of the inbox. */
const PAGE = 20;

/** The most cards that the inbox holds before it drops those that are no longer pending. */
const MAX_CARDS = 200;
/** The characters of each value that a card shows beside its question. */
const MAX_CONTEXT = 4_000;

/** A step can ask again after a partition, and then gets a new card. */
const keyOf = ({ execution_id, task_id, step, asked_at, question_digest }) => `${task_id ?? execution_id} ${step} ${asked_at} ${question_digest}`;

/**
 * The cards of the inbox. While the view is open, a card never moves: new ones are added at the end, and an answered one
 * stays with its `outcome`. Otherwise a click could answer a question that has just slid under the pointer.
 */
export function useCards(state, place) {
  const { cards } = useHandle(`cards ${place}`, () => ({ cards: new Map() }));
  if (!state.data) return state;
  const pending = new Map(state.data.map((approval) => [keyOf(approval), approval]));
  for (const [key, card] of cards) {
    if (!pending.has(key) && cards.size >= MAX_CARDS) cards.delete(key);
    // If there are further pages, the question may only have moved to the next one.
    card.isGone = !pending.has(key) && !state.next;
  }
  for (const [key, approval] of pending) {
    // The list omits questions when it is too long.
    if (cards.has(key)) cards.get(key).question ??= approval.question;
    else if (cards.size < MAX_CARDS) cards.set(key, { ...approval });
  }
  return { data: [...cards.values()] };
}

/** Pending approvals, one item for each question: those of one `execution`, or a page of all. */
export function useApprovals(execution, cursor) {
  const filter = execution ? { workflow: execution.workflow, start_at: execution.started_at, end_at: execution.started_at } : {};
  const state = useList(api`/api/approvals`.with(filter), { limit: execution ? 200 : PAGE, cursor });
  const wanted = state.data?.filter(({ execution_id }) => !execution || execution_id === execution.id);
  return { ...state, data: wanted?.flatMap(({ approvals, ...run }) => approvals.map((approval) => ({ ...run, ...approval }))) };
}

async function answer(event, approval) {
  event.preventDefault();
  const { comment, agent_id } = Object.fromEntries(new FormData(event.target));
  const approved = event.submitter.value === "approve";
  try {
    const body = { approved, question_digest: approval.question_digest, ...(agent_id && { agent_id }), ...(comment.trim() && { data: { comment } }) };
    await write("POST", api`/api/executions/${approval.execution_id}/steps/${approval.step}/answer`, body);
    approval.outcome = approved ? "approved" : "rejected";
    notify(approved ? "Approved." : "Rejected.");
  } catch (error) {
    notify(`Not answered: ${error.message}`, true);
  }
}

/** Replaces the buttons of a card that is no longer pending. */
const outcome = (card) =>
  (card.outcome || card.isGone) && h("p.outcome", { class: tone(card.outcome) }, card.outcome ? `You have ${card.outcome} this.` : "This is no longer pending.");

/** The question, any `background` for it, and the form to answer it. */
export function approvalForm(approval, background) {
  const [viewer, [step, element]] = [useViewer().data, approval.step.split(".")];
  const named = approval.by.slice(0, 10).filter(Boolean);
  // An operator has no name of its own, and may answer for any approver.
  const choices = viewer?.agent_id && named.includes(viewer.agent_id) ? [] : named.filter((name) => useGrant(`act agent ${name}`));
  const isApprover = !named.length || choices.length > 0 || approval.by.some((name) => name === viewer?.agent_id || name === viewer?.subject);
  const mayWrite = useGrant(`write task ${approval.workflow}`);
  return h("form.approval", { key: keyOf(approval), onsubmit: (event) => answer(event, approval) },
    typeof approval.question === "string" ? h("p.question", {}, element !== undefined && muted(`Element ${element} of ${step}: `), approval.question.slice(0, 10_000)) : json(approval.question, element === undefined ? "Question" : `Question for element ${element} of ${step}`),
    background && h("div.context", {}, background),
    mayWrite && isApprover
      ? h("div.stack", {},
        choices.length > 1 && field("Answer as", select("agent_id", choices, choices[0])),
        choices.length === 1 && h("p.muted", {}, `You answer as ${line(choices[0], 60)}.`, h("input", { type: "hidden", name: "agent_id", value: choices[0] })),
        field("Comment (optional)", h("textarea", { name: "comment", rows: 2 })),
        outcome(approval) || h("div.answers", {}, h("button.danger", { value: "reject" }, "Reject"), h("button.primary", { value: "approve" }, "Approve")))
      : h("p.note", {}, mayWrite ? `Only ${line(named.join(" or "))} can answer.` : "Your token can read this approval, but not answer it."));
}

/** The input of the execution that asks, and its results so far. A call shows those of its parent. */
function context(approval) {
  const own = use(api`/api/executions/${approval.execution_id}`, { everyMs: 30_000 });
  const isCall = approval.parent_id && own.data?.steps.length === 1;
  return show(isCall ? use(api`/api/executions/${approval.parent_id}`, { everyMs: 30_000 }) : own, (execution) =>
    h("div.stack", {},
      json(execution.input, "Input of the execution", MAX_CONTEXT),
      Object.keys(execution.step_results).length > 0 && h("details", {}, h("summary", {}, "Results so far"), json(execution.step_results, "Results by step", MAX_CONTEXT))));
}

async function answerQuestion(event, question) {
  event.preventDefault();
  try {
    const { step, question_digest } = question;
    await write("POST", api`/api/tasks/${question.task_id}/input`, { step, question_digest, text: new FormData(event.target).get("text") });
    question.outcome = "answered";
    notify("Answered.");
  } catch (error) {
    notify(`Not answered: ${error.message}`, true);
  }
}

/** An agent's question, the input of its task, and the form to answer it. */
function questionForm(question) {
  const task = use(api`/api/tasks/${question.task_id}`, { everyMs: 30_000 });
  const text = question.question ?? (task.data?.question_step === question.step ? task.data.question : "The question is too long for this list. Open its task.");
  return h("form.approval", { key: keyOf(question), onsubmit: (event) => answerQuestion(event, question) },
    typeof text === "string" ? h("p.question", {}, text.slice(0, 10_000)) : json(text, "Question"),
    h("div.context", {}, show(task, ({ input, description }) => json(input ?? description, "Input of the task", MAX_CONTEXT))),
    useGrant(`write task ${question.workflow ?? question.task_id}`)
      ? h("div.stack", {},
        field("Answer", h("textarea", { name: "text", rows: 2, required: true })),
        outcome(question) || h("div.answers", {}, h("button.primary", {}, "Send")))
      : h("p.note", {}, "Your token can read this question, but not answer it."));
}

function approvalCard(approval) {
  const id = approval.parent_id ?? approval.execution_id;
  const [isQuestion, title] = [approval.kind === "question", id ? `${line(approval.name, 60)} ${shortId(id)}` : `Task ${shortId(approval.task_id)}`];
  return h("article.card", { key: keyOf(approval), "aria-label": `${isQuestion ? "Question of" : "Approval for"} ${title}` },
    h("header", {},
      h("h2", {}, id ? executionLink(id, title) : link(["tasks", approval.task_id], title)),
      h("p.muted", {}, separated([["asked ", when(approval.asked_at)], approval.deadline_at && ["expires ", when(approval.deadline_at)]]))),
    isQuestion ? questionForm(approval) : approvalForm(approval, context(approval)));
}

export function approvalsView({ segments: [id], query: { cursor } }) {
  if (id) {
    const execution = use(api`/api/executions/${id}`);
    const answered = ({ parent_id }) => empty("This approval is no longer pending.", executionLink(parent_id ?? id, "Open the execution"));
    return [
      heading("Approval", { section: [link(["approvals"], "Approvals")] }),
      show(execution, (run) => show(useCards(useApprovals(run), id), (all) => all.map(approvalCard), h("div.card", {}, answered(run)))),
    ];
  }
  const approvals = useApprovals(null, cursor);
  const none = empty("No approval or question is pending.", ["A workflow asks a person with a step such as ", code('{"id": "ok", "approve": {"question": "Publish?"}}'), ", or with ", code("await approve(…)"), " or ", code("await ask(…)"), " in Python."]);
  return [heading("Approvals"), show(useCards(approvals, `page ${cursor}`), (all) => all.map(approvalCard), h("div.card", {}, none)), pager(approvals)];
}
