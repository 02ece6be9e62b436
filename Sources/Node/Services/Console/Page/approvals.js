// The inbox of approvals.

import { api } from "./api.js";
import { h } from "./dom.js";
import { line, shortId } from "./format.js";
import { use, useGrant, useList, useViewer, write } from "./store.js";
import { code, empty, executionLink, field, heading, json, link, notify, pager, select, separated, show, when } from "./ui.js";

/** The executions on one page of the inbox. */
const PAGE = 20;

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
    const body = { approved, ...(agent_id && { agent_id }), ...(comment.trim() && { data: { comment } }) };
    await write("POST", api`/api/executions/${approval.execution_id}/steps/${approval.step}/answer`, body);
    notify(approved ? "Approved. The execution continues." : "Rejected.");
  } catch (error) {
    notify(`Not answered: ${error.message}`, true);
  }
}

/** The question, any `background` for it, and the form to answer it. */
export function approvalForm(approval, background) {
  const viewer = useViewer().data;
  const named = approval.by.slice(0, 20).filter(Boolean);
  // An operator has no name of its own, and may answer for any approver.
  const choices = viewer?.agent_id && named.includes(viewer.agent_id) ? [] : named.filter((name) => useGrant(`act agent ${name}`));
  const isApprover = !named.length || choices.length > 0 || approval.by.some((name) => name === viewer?.agent_id || name === viewer?.subject);
  const mayWrite = useGrant(`write task ${approval.workflow}`);
  return h("form.approval", { key: `${approval.execution_id} ${approval.step}`, onsubmit: (event) => answer(event, approval) },
    typeof approval.question === "string" ? h("p.question", {}, approval.question.slice(0, 10_000)) : json(approval.question, "Question"),
    background && h("div.context", {}, background),
    mayWrite && isApprover
      ? h("div.stack", {},
        choices.length > 1 && field("Answer as", select("agent_id", choices, choices[0])),
        choices.length === 1 && h("p.muted", {}, `You answer as ${line(choices[0], 60)}.`, h("input", { type: "hidden", name: "agent_id", value: choices[0] })),
        field("Comment (optional)", h("textarea", { name: "comment", rows: 2 })),
        h("div.answers", {}, h("button.danger", { value: "reject" }, "Reject"), h("button.primary", { value: "approve" }, "Approve")))
      : h("p.note", {}, mayWrite ? `Only ${line(named.join(" or "))} can answer.` : "Your token can read this approval, but not answer it."));
}

/** The input of the execution that asks, and its results so far. A call shows those of its parent. */
function context(approval) {
  const own = use(api`/api/executions/${approval.execution_id}`, { everyMs: 30_000 });
  const isCall = approval.parent_id && own.data?.steps.length === 1;
  return show(isCall ? use(api`/api/executions/${approval.parent_id}`, { everyMs: 30_000 }) : own, (execution) =>
    h("div.stack", {},
      json(execution.input, "Input of the execution"),
      Object.keys(execution.step_results).length > 0 && h("details", {}, h("summary", {}, "Results so far"), json(execution.step_results, "Results by step"))));
}

function approvalCard(approval) {
  const id = approval.parent_id ?? approval.execution_id;
  return h("article.card", { key: `${approval.execution_id} ${approval.step}`, "aria-label": `Approval for ${line(approval.workflow, 60)} ${shortId(id)}` },
    h("header", {},
      h("h2", {}, executionLink(id, `${line(approval.workflow, 60)} ${shortId(id)}`)),
      h("p.muted", {}, separated([["asked ", when(approval.asked_at)], approval.deadline_at && ["expires ", when(approval.deadline_at)]]))),
    approvalForm(approval, context(approval)));
}

export function approvalsView({ segments: [id], query: { cursor } }) {
  if (id) {
    const execution = use(api`/api/executions/${id}`);
    const answered = ({ parent_id }) => empty("This approval is no longer pending.", executionLink(parent_id ?? id, "Open the execution"));
    return [
      heading("Approval", { section: [link(["approvals"], "Approvals")] }),
      show(execution, (run) => show(useApprovals(run), (all) => all.map(approvalCard), h("div.card", {}, answered(run)))),
    ];
  }
  const approvals = useApprovals(null, cursor);
  const none = empty("No approval is pending.", ["A workflow asks a person with a step such as ", code('{"id": "ok", "approve": {"question": "Publish?"}}'), ", or with ", code("await approve(…)"), " in Python."]);
  return [heading("Approvals"), show(approvals, (all) => all.map(approvalCard), h("div.card", {}, none)), pager(approvals)];
}
