// The list of executions.

import { api } from "./api.js";
import { h } from "./dom.js";
import { executionTable, executionView } from "./execution.js";
import { useWorkList } from "./store.js";
import { code, empty, filters, heading, pager, show } from "./ui.js";

const STATUSES = [["", "Any"], "running", "paused", "completed", "failed", "cancelled"];

export const noExecutions = () =>
  empty("No workflow has run yet.", ["Start one with ", code("hypha workflow run NAME"), ", or from an SDK."]);

export function executionsView({ segments: [id], query }) {
  if (id) return executionView(id, query);
  const { status, agent_id, workflow, conversation_id, label, parent_id, concurrency_key, until, cursor } = query;
  const end_at = Number.isNaN(Date.parse(until)) ? until : new Date(until).toISOString();
  const executions = useWorkList(api`/api/executions`.with({ status, agent_id, workflow, conversation_id, label, parent_id, concurrency_key, end_at }), { cursor });
  const isFiltered = status || agent_id || workflow || conversation_id || label || parent_id || concurrency_key || until || cursor;
  return [
    heading("Executions"),
    filters({
      status: ["Status", STATUSES], agent_id: ["Agent", "its exact id"], workflow: ["Workflow", "its exact name"], conversation_id: ["Conversation", "its exact id"],
      label: ["Label", "KEY=VALUE"], until: ["Started before", "2026-01-31 12:00"], concurrency_key: ["Concurrency key", "held or awaited"],
    }),
    h("div.card", {},
      show(executions, executionTable, isFiltered ? empty("No execution matches.", "Change or clear the filters.") : noExecutions()),
      pager(executions)),
  ];
}
