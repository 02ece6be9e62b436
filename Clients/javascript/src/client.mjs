import { Agents } from "./agents.mjs";
import { hasEnded } from "./attempt.mjs";
import { Blobs, storeForTask } from "./blobs.mjs";
import { Chat } from "./chat.mjs";
import { EventsMissed, ExecutionFailed, nullIfNotFound, refuseUnknownOptions } from "./errors.mjs";
import { eventsIn, openStream } from "./event-stream.mjs";
import { Inbox } from "./inbox.mjs";
import { newId, platform } from "./platform.mjs";
import { Signals } from "./signals.mjs";
import { Transport, segment } from "./transport.mjs";
import { isLarge } from "./values.mjs";
import { polls } from "./waiting.mjs";
import { runWorker } from "./worker.mjs";

/** The time limit for a request whose work is unknown or grows with the data. */
const SLOW_REQUEST_MS = 90_000;

/**
 * hypha.d.mts documents each method.
 * @implements {API.Client}
 */
export class Client {
  #transport;
  #blobs;
  #signals;
  #agents;
  #inbox;
  #hasErrorHandler;
  /**
   * The first gap in a subscription that no `onError` has received.
   * @type {unknown}
   */
  #unseenGap;
  /** @type {string | undefined} */
  #forTask;

  /**
   * @param {string | readonly string[]} [nodes]
   * @param {API.ClientOptions} options
   */
  constructor(nodes, options = {}) {
    const { agent, token, ack, retryTimeoutMs = 60_000, maxLoadedBytes = 64 << 20 } = options;
    const { onError = (error) => console.error(error) } = options;
    /** @type {Record<string, string | undefined>} */
    const env = platform.process?.env ?? {};
    // In a process that does one task for `hypha run`, that task's starters also pay for new work.
    if (!nodes && token === undefined && (!agent || agent === env.HYPHA_AGENT)) this.#forTask = env.HYPHA_TASK || undefined;
    nodes ??= env.HYPHA_NODES || globalThis.location?.origin || "http://127.0.0.1:5000";
    const identity = { agent: agent || env.HYPHA_AGENT, token: token ?? env.HYPHA_TOKEN };
    const settings = { ...identity, ack, retryTimeoutMs, maxLoadedBytes, onError };
    this.#transport = new Transport(typeof nodes === "string" ? nodes.split(",") : nodes, settings);
    this.#blobs = new Blobs(this.#transport);
    this.#signals = new Signals(this.#transport, this.#blobs);
    this.#agents = new Agents(this.#transport);
    this.#inbox = new Inbox(this.#transport, this.#blobs);
    this.#hasErrorHandler = Boolean(options.onError);
  }

  /** @type {API.Client["close"]} */
  async close() {
    this.#agents.presence.release();
    this.#transport.activities.abortAll();
    await this.#inbox.close();
    const gap = this.#unseenGap;
    this.#unseenGap = undefined;
    if (gap) throw gap;
  }

  // Signals

  /** @type {API.Client["propose"]} */
  propose(scope, pattern, options) {
    return this.#signals.publish("proposal", scope, { pattern }, options);
  }

  /** @type {API.Client["reward"]} */
  reward(scope, pattern, value = 1, options) {
    return this.#signals.publish("reward", scope, { pattern, value }, options);
  }

  /** @type {API.Client["penalize"]} */
  penalize(scope, pattern, value = 1, options) {
    return this.#signals.publish("penalty", scope, { pattern, value }, options);
  }

  /** @type {API.Client["report"]} */
  report(scope, pattern, outcome, options) {
    return this.#signals.report(scope, pattern, outcome, options);
  }

  /** @type {API.Client["choose"]} */
  choose(scope, patterns) {
    return this.#signals.choose(scope, patterns);
  }

  /** @type {API.Client["rank"]} */
  rank(scope) {
    return this.#signals.rank(scope);
  }

  /** @type {API.Client["signals"]} */
  signals(scope, options) {
    return this.#signals.list(scope, options);
  }

  /** @type {API.Client["watchSignals"]} */
  watchSignals(scope, options) {
    return this.#signals.watch(scope, options);
  }

  /** @type {API.Client["followSignals"]} */
  followSignals(scope, options) {
    return this.#openEvents({ scope }, options);
  }

  // Agents

  /** @type {API.Client["register"]} */
  register(registration) {
    return this.#agents.register(registration);
  }

  /** @type {API.Client["showAgent"]} */
  showAgent(name) {
    return this.#agents.show(name);
  }

  /** @type {API.Client["agents"]} */
  agents() {
    return this.#transport.paginate("/api/agents");
  }

  /** @type {API.Client["findAgents"]} */
  findAgents(options) {
    return this.#agents.find(options);
  }

  /** @type {API.Client["watchAgents"]} */
  watchAgents(options) {
    return this.#agents.watch(options);
  }

  /** @type {API.Client["retire"]} */
  retire(name) {
    return this.#agents.retire(name);
  }

  // Chats

  /** @type {API.Client["chat"]} */
  async chat(id, options) {
    const chat = new Chat(this.#transport, this.#blobs, this.#agents, id);
    await Chat.join(chat, options);
    return chat;
  }

  /** @type {API.Client["privateChat"]} */
  async privateChat(other) {
    await this.#agents.ensureRegistered();
    const { id } = await this.#transport.post("/api/chats", { chat_type: "private", participants: [other] });
    await this.#agents.presence.hold();
    return new Chat(this.#transport, this.#blobs, this.#agents, id);
  }

  /** @type {API.Client["chats"]} */
  async *chats() {
    yield* this.#transport.paginate("/api/chats", { agent_id: await this.#transport.agent() });
  }

  // Votes

  /** @type {API.Client["openVote"]} */
  async openVote(question, options, settings = {}) {
    const { id = newId(), chat, voters, quorum, closesInMs, ...unknown } = settings;
    refuseUnknownOptions("openVote", unknown);
    return this.#transport.post("/api/votes", { id, question, options, chat_id: chat, voters, quorum, closes_in_ms: closesInMs });
  }

  /** @type {API.Client["castBallot"]} */
  async castBallot(id, option) {
    return this.#transport.post(`/api/votes/${segment(id)}/ballots`, { option });
  }

  /** @type {API.Client["showVote"]} */
  async showVote(id) {
    return this.#transport.get(`/api/votes/${segment(id)}`);
  }

  /** @type {API.Client["waitForVote"]} */
  async waitForVote(id, options = {}) {
    const { timeoutMs, ...unknown } = options;
    refuseUnknownOptions("waitForVote", unknown);
    for (const wait_ms of polls(timeoutMs)) {
      const vote = await this.#transport.get(`/api/votes/${segment(id)}`, { wait_ms });
      if (vote.status !== "open") return vote;
    }
    throw new DOMException(`vote ${id} has not ended within ${timeoutMs} ms`, "TimeoutError");
  }

  // Any route

  /** @type {API.Client["request"]} */
  request(method, path, body, options = {}) {
    const { params, idempotent = method.toUpperCase() !== "POST", timeoutMs = SLOW_REQUEST_MS, signal } = options;
    return this.#transport.json(method.toUpperCase(), path, body, { params, idempotent, timeoutMs, signal });
  }

  /** @type {API.Client["paginate"]} */
  paginate(path, params) {
    return this.#transport.paginate(path, params);
  }

  // Blobs

  /** @type {API.Client["upload"]} */
  upload(data, options) {
    return this.#blobs.upload(data, options);
  }

  /** @type {API.Client["download"]} */
  download(blob, options) {
    return this.#blobs.download(blob, options);
  }

  /** @type {API.Client["stream"]} */
  stream(blob, options) {
    return this.#blobs.stream(blob, options);
  }

  /** @type {API.Client["store"]} */
  store(value, options = {}) {
    const { signal } = options;
    return this.#blobs.store(value, { signal });
  }

  /** @type {API.Client["resolve"]} */
  resolve(value, options) {
    return this.#blobs.resolve(value, options);
  }

  // Events

  /** @type {API.Client["publish"]} */
  async publish(topic, type, data, options = {}) {
    const { id = newId(), correlationId } = options;
    const stored = await this.#blobs.store(data ?? null);
    const event = { id, topic, type, source: await this.#transport.source(), data: stored, correlation_id: correlationId };
    return { ...(await this.#transport.post("/api/events", event)), data: data ?? null };
  }

  /** @type {API.Client["events"]} */
  async events(topic, options) {
    if (typeof topic !== "string") throw new TypeError("topic: expected a name or a pattern; for a scope, use followSignals()");
    return this.#openEvents({ topic }, options);
  }

  /** @type {(filter: API.Params, options?: API.StreamOptions) => Promise<AsyncIterableIterator<any>>} */
  async #openEvents(filter, options = {}) {
    const { types, cursor, signal, ...unknown } = options;
    refuseUnknownOptions("events", unknown);
    /** @param {object} event */
    const resolve = (event) => this.#blobs.resolveItem(event, ["data", "payload"], signal);
    const params = { ...filter, types: types?.join(), cursor };
    return openStream(this.#transport, params, signal, (frame) => Promise.all(eventsIn(frame).map(resolve)));
  }

  /** @type {API.Client["subscribe"]} */
  async subscribe(topic, handler, options) {
    /** @type {AsyncIterableIterator<any>} */
    const events = await this.events(topic, options);
    const { onError } = this.#transport.settings;
    // After any error of the stream other than a gap, the next loop finds it finished.
    const consume = async () => {
      for await (const event of events) await Promise.resolve(event).then(handler).catch(onError);
    };
    /** @param {unknown} error */
    const resume = (error) => {
      if (error instanceof EventsMissed && !this.#hasErrorHandler) this.#unseenGap ??= error;
      onError(error);
      consume().catch(resume);
    };
    consume().catch(resume);
  }

  // Mailboxes

  /** @type {API.Client["send"]} */
  async send(to, content, options = {}) {
    const { messageType = "notification", correlationId, priority } = options;
    const fields = { message_type: messageType, correlation_id: correlationId, priority };
    const stored = await this.#blobs.store(content);
    const message = { id: newId(), sender: await this.#transport.source(), receiver: to, content: stored, ...fields };
    return { ...(await this.#transport.post("/api/bus/messages", message)), content };
  }

  /** @type {API.Client["receive"]} */
  receive(options) {
    return this.#inbox.receive(options);
  }

  /** @type {API.Client["acknowledge"]} */
  acknowledge() {
    return this.#inbox.acknowledge();
  }

  // Shared context

  /** @type {API.Client["getContext"]} */
  async getContext(key, options = {}) {
    const { namespace = "global" } = options;
    const entry = await this.#transport.get(`/api/context/${segment(namespace)}/${segment(key)}`).catch(nullIfNotFound);
    return this.#blobs.resolve(entry);
  }

  /** @type {API.Client["setContext"]} */
  async setContext(key, value, options = {}) {
    const { namespace = "global", ttlMs } = options;
    const entry = { value: await this.#blobs.store(value), ttl_ms: ttlMs, write_id: newId() };
    return { ...(await this.#transport.json("PUT", `/api/context/${segment(namespace)}/${segment(key)}`, entry)), value };
  }

  /** @type {API.Client["listContext"]} */
  async *listContext(options = {}) {
    const { namespace = "global", search, prefix, order } = options;
    const params = { q: search, prefix: prefix || null, order };
    for await (const entry of this.#transport.paginate(`/api/context/${segment(namespace)}`, params)) {
      yield this.#blobs.resolveItem(entry, ["value"]);
    }
  }

  /** @type {API.Client["deleteContext"]} */
  async deleteContext(key, options = {}) {
    const { namespace = "global" } = options;
    const params = { write_id: newId() };
    await this.#transport.json("DELETE", `/api/context/${segment(namespace)}/${segment(key)}`, undefined, { params }).catch(nullIfNotFound);
  }

  /** @type {API.Client["clearContext"]} */
  async clearContext(namespace, options = {}) {
    const { prefix } = options;
    // A repetition would also delete keys that were written since.
    return this.#deleteAll(`/api/context/${segment(namespace)}`, { prefix }, false);
  }

  /** @type {API.Client["lostWrites"]} */
  async *lostWrites() {
    const { agent } = this.#transport.settings;
    for await (const { data } of this.#transport.paginate("/api/events/topic/hypha.cluster")) {
      if ("writer" in data && (!agent || data.writer === agent)) yield data;
    }
  }

  /**
   * @param {string} path
   * @param {API.Params} [params]
   */
  async #deleteAll(path, params, idempotent = true) {
    for (let count = 0; ; ) {
      const request = this.#transport.json("DELETE", path, undefined, { params, idempotent, timeoutMs: SLOW_REQUEST_MS });
      const { deleted = 0, has_more } = (await request.catch(nullIfNotFound)) ?? {};
      count += deleted;
      if (!has_more) return count;
    }
  }

  // Tasks

  /** @type {API.Client["postTask"]} */
  async postTask(description, input, options = {}) {
    const { id = newId(), to, capability, parts, metadata } = options;
    const { attempts, timeoutMs, priority, strict, concurrencyKey, forTask = this.#forTask } = options;
    const assignment = { created_by: await this.#transport.source(), assigned_to: to, skills_required: capability && [capability] };
    const settings = {
      max_attempts: attempts, timeout_ms: timeoutMs, priority, strict, concurrency_key: concurrencyKey, for_task: forTask,
    };
    /** @param {"majority"} [ack] */
    const store = async (ack) => ({
      input: await this.#blobs.store(input, { ack }),
      metadata: await this.#blobs.store(metadata, { ack }),
      parts: parts && (await Promise.all(parts.map((part) => this.#blobs.storePart(part, { ack })))),
    });
    const content = await storeForTask({ strict }, store);
    const task = { id, description, ...content, ...assignment, ...settings };
    return this.#resolveTask(await this.#transport.post("/api/tasks", task));
  }

  /** @type {(task: Record<string, any>) => Promise<any>} */
  async #resolveTask({ result, question, ...task }) {
    const stored = { result, question, ...(task.result_metadata && { result_metadata: task.result_metadata }) };
    const [values, result_parts] = await this.#blobs.resolveWithParts(stored, task.result_parts ?? []);
    return { ...task, ...values, ...(task.result_parts && { result_parts }) };
  }

  /** @type {API.Client["waitForTask"]} */
  async waitForTask(id, options = {}) {
    const { timeoutMs } = options;
    for (const wait_ms of polls(timeoutMs)) {
      const task = await this.#transport.get(`/api/tasks/${segment(id)}`, { wait_ms });
      if (hasEnded(task) || task.question != null) return this.#resolveTask(task);
    }
    throw new DOMException(`task ${id} has not ended within ${timeoutMs} ms`, "TimeoutError");
  }

  /** @type {API.Client["answer"]} */
  async answer(task, answer, options = {}) {
    /** @type {{ id: string, question_step?: string, question_digest?: string }} */
    const seen = typeof task === "string" ? { id: task } : task;
    if (seen === task && !seen.question_step) throw new TypeError(`task ${seen.id} had no question when it was read; use waitForTask()`);
    const { step = seen.question_step, questionDigest: question_digest = seen.question_digest } = options;
    const body = typeof answer === "string" && !isLarge(answer) ? { text: answer } : { data: await this.#blobs.store(answer) };
    await this.#transport.post(`/api/tasks/${segment(seen.id)}/input`, { ...body, step, question_digest }, { idempotent: step !== undefined });
  }

  /** @type {API.Client["sendMessage"]} */
  async sendMessage(recipient, data, options = {}) {
    const { topic, id = newId() } = options;
    const { execution, task } = /** @type {{ execution?: string, task?: string }} */ (recipient);
    if (!execution === !task) throw new TypeError("recipient: expected { execution: ID } or { task: ID }");
    const path = `/api/${task ? "tasks" : "executions"}/${segment(task || execution || "")}/messages`;
    await this.#transport.post(path, { data: await this.#blobs.store(data), topic, id });
  }

  /** @type {API.Client["cancelTask"]} */
  async cancelTask(id) {
    return this.#transport.json("DELETE", `/api/tasks/${segment(id)}`);
  }

  /** @type {API.Client["deleteTask"]} */
  async deleteTask(id) {
    await this.#deleteAll("/api/tasks", { id });
  }

  /** @type {API.Client["deleteTasks"]} */
  async deleteTasks(before, options = {}) {
    const { status, capability, agent } = options;
    return this.#deleteAll("/api/tasks", { end_at: before.toISOString(), status, skill: capability, agent_id: agent });
  }

  /** @type {API.Client["work"]} */
  work(handler, options) {
    return runWorker(this.#transport, this.#blobs, this.#agents, handler, options);
  }

  // Workflows

  /** @type {API.Client["start"]} */
  async start(workflow, input, options = {}) {
    const { id = newId(), labels, timeoutMs, concurrencyKey, conversationId, forTask = this.#forTask } = options;
    const settings = {
      timeout_ms: timeoutMs, concurrency_key: concurrencyKey, conversation_id: conversationId, for_task: forTask,
    };
    const body = { id, input: await this.#blobs.store(input), labels, ...settings };
    return this.#transport.post(`/api/workflows/${segment(workflow)}/execute`, body, { params: { wait_ms: 0 } });
  }

  /** @type {API.Client["result"]} */
  async result(id, options = {}) {
    const { timeoutMs } = options;
    for (const wait_ms of polls(timeoutMs)) {
      const execution = await this.#transport.get(`/api/executions/${segment(id)}`, { wait_ms });
      if (execution.status === "completed") return this.#blobs.resolve(execution.output);
      if (["running", "paused"].includes(execution.status)) continue;
      throw new ExecutionFailed(execution);
    }
    throw new DOMException(`execution ${id} has not ended within ${timeoutMs} ms`, "TimeoutError");
  }

  /** @type {API.Client["deleteExecution"]} */
  async deleteExecution(id) {
    await this.#deleteAll(`/api/executions/${segment(id)}`);
  }

  /** @type {API.Client["deleteExecutions"]} */
  async deleteExecutions(before, options = {}) {
    const { workflow, status, label } = options;
    return this.#deleteAll("/api/executions", { end_at: before.toISOString(), workflow, status, label });
  }

  /** @type {API.Client["approvals"]} */
  async *approvals(execution, options = {}) {
    const { workflow } = options;
    for await (const { approvals, ...item } of this.#transport.paginate("/api/approvals", { workflow })) {
      if (execution && ![item.execution_id, item.parent_id].includes(execution)) continue;
      for (const approval of approvals) yield this.#blobs.resolveItem({ ...item, ...approval }, ["question"]);
    }
  }

  /** @type {(approval: API.Approval, approved: boolean, data: unknown) => Promise<void>} */
  async #decide({ kind, execution_id, step, question_digest }, approved, data) {
    if (kind === "question" || execution_id === null) {
      throw new TypeError("this is a question; use answer(task_id, text, { step })");
    }
    const body = { approved, question_digest, data: await this.#blobs.store(data) };
    await this.#transport.post(`/api/executions/${segment(execution_id)}/steps/${segment(step)}/answer`, body);
  }

  /** @type {API.Client["approve"]} */
  approve(approval, data) {
    return this.#decide(approval, true, data);
  }

  /** @type {API.Client["reject"]} */
  reject(approval, data) {
    return this.#decide(approval, false, data);
  }
}
