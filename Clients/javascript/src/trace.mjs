import { newAsyncStorage, platform } from "./platform.mjs";

/**
 * The trace of the task at hand, and the span that was already active when its handler began. Browsers have no such storage.
 * @type {import("./platform.mjs").AsyncStorage<TaskTrace> | undefined}
 * @typedef {{ traceparent: string | null, outerSpan: string | undefined }} TaskTrace
 */
let taskTraces;

/** The active span of OpenTelemetry as a `traceparent`. All copies of `@opentelemetry/api` 1.x share this global object. */
function activeSpan() {
  const context = platform[Symbol.for("opentelemetry.js.api.1")]?.context?.active();
  const span = context?.getValue(Symbol.for("OpenTelemetry Context Key SPAN"))?.spanContext();
  if (!span || [span.traceId, span.spanId].some((id) => /^0+$/.test(id))) return undefined;
  return `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, "0")}`;
}

/** The `traceparent` for a request (W3C Trace Context): that of the innermost span or task, if there is one. */
export function currentTraceparent() {
  const [span, task] = [activeSpan(), taskTraces?.getStore()];
  return task?.traceparent && span === task.outerSpan ? task.traceparent : span;
}

export function currentTraceId() {
  return currentTraceparent()?.split("-")[1];
}

/**
 * Runs the handler of a task, so that its requests carry the task's trace.
 * @template T
 * @param {string | null} traceparent
 * @param {() => T} handler
 */
export async function withTaskTrace(traceparent, handler) {
  const storage = taskTraces ?? (await newAsyncStorage());
  // Another task may have created the storage meanwhile.
  taskTraces ??= storage;
  return taskTraces ? taskTraces.run({ traceparent, outerSpan: activeSpan() }, handler) : handler();
}
