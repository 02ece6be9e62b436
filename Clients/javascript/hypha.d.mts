// The public interface of the JavaScript client of Hypha. If you have downloaded hypha.mjs from a node, save this file beside it.
//
// Options are in camelCase, and durations are in milliseconds. Resources are the JSON of the HTTP API, so their fields are in
// snake_case. Only their main fields are declared here; each node lists all of them at /docs.

/**
 * A client of a Hypha cluster. It uses one node until that fails, and then the next. It reads its own writes at any node, and
 * never repeats a request that could take effect twice. Methods reject with `APIError` or `ClusterUnreachable`.
 *
 * Inputs, results, metadata, checkpoints, questions, answers, events, messages and context values pass through `store` and `resolve`, so
 * they can be large and hold binary data. If an item of a stream, mailbox or list cannot be resolved, it arrives with its
 * references, and the error goes to `onError`. `request` and `paginate` leave values as they are, so `request` refuses binary data.
 * Of the typed arrays, a value can hold only `Uint8Array`.
 *
 * Each request carries the current trace: that of the active OpenTelemetry span or, in Node.js, of the task at hand.
 */
export class Client {
  /** `nodes` is a list of URLs, or a string with commas. The default is HYPHA_NODES, the page's origin or http://127.0.0.1:5000. */
  constructor(nodes?: string | readonly string[], options?: ClientOptions);

  /**
   * Ends the connection that keeps the agent present, all streams, and all waits for a turn. Workers take no new tasks. Node.js
   * does not exit while one of these is open. You can continue to use the client.
   *
   * It acknowledges the messages of `receive`, except those that a loop over them has not reached. If a `subscribe` has had a gap
   * and the client has no `onError`, it rejects with `EventsMissed`.
   */
  close(): Promise<void>;

  /** Creates the signal of a pattern, with a strength of 0.3, unless it exists. */
  propose(scope: string, pattern: string, options?: SignalOptions): Promise<SignalEvent>;
  /**
   * Strengthens a signal, by default with the value 1, and counts as a success in the scope's ranking. Without a pattern, it
   * applies to the signals of the `parents`, or else to the scope's strongest signals, and then does not count.
   */
  reward(scope: string, pattern?: string | null, value?: number, options?: SignalOptions): Promise<SignalEvent>;
  /** Like `reward`, but weakens the signal and counts as a failure. */
  penalize(scope: string, pattern?: string | null, value?: number, options?: SignalOptions): Promise<SignalEvent>;
  /** Records whether an approach has worked. A score from 0 to 1 counts as a success with that probability. */
  report(scope: string, pattern: string, outcome: boolean | number, options?: SignalOptions): Promise<SignalEvent>;
  /** Picks one of the patterns by Thompson sampling: mostly the best one so far, and sometimes an uncertain one. */
  choose<Name extends string>(scope: string, patterns: Patterns<Name>): Promise<Name>;
  /** Returns the patterns that have outcomes, with the highest success rate first. */
  rank(scope: string): Promise<Rank[]>;
  /** Returns the matching signals that have not decayed away. */
  signals(scope?: string, options?: { pattern?: string; minStrength?: number }): Promise<Signal[]>;
  /**
   * Yields each signal when it changes, in one scope, in those that match a pattern, or in all. A slow reader receives only the
   * latest value. A strength of 0 means that the signal was deleted. Changes during a failover are skipped.
   */
  watchSignals(scope?: string, options?: { signal?: AbortSignal }): Promise<AsyncIterableIterator<Signal>>;
  /** Like `events`, for the proposals, rewards and penalties of a scope, or of the scopes that match a pattern. */
  followSignals(scope: string, options?: StreamOptions): Promise<AsyncIterableIterator<Streamed<SignalEvent>>>;

  /**
   * Registers the client's agent, and changes only the given fields of its manifest. The client then holds a connection, through
   * failovers, so that the agent is present until `close`, its retirement or the end of the process.
   */
  register(registration?: Registration): Promise<Manifest>;
  /** Returns the manifest of an agent. Rejects with the reason `agent_not_registered` if there is none. */
  showAgent(name: string): Promise<Manifest>;
  /** Yields all registered agents, ordered by name. */
  agents(): AsyncIterableIterator<Manifest>;
  /** Returns the agents that meet all conditions. `present` is true by default, and null finds present and absent ones. */
  findAgents(options?: { capability?: string; resource?: string; present?: boolean | null }): Promise<Manifest[]>;
  /** Like `events`, for the registrations, changes of status and retirements of agents. */
  watchAgents(options?: Omit<StreamOptions, "types">): Promise<AsyncIterableIterator<Streamed<AgentEvent>>>;
  /** Removes an agent, by default the client's own, from the registry and from its chats, if it is registered. */
  retire(name?: string): Promise<void>;

  /**
   * Joins a chat, and registers the agent if necessary. With `create`, it creates a chat that does not exist, which is safe even
   * if many agents do so at once. Rejects with the reason `chat_not_found` or `chat_closed`. Like `register`, it makes the
   * client hold a connection until `close`.
   */
  chat(id: string, options?: ChatOptions): Promise<Chat>;
  /** Returns the chat of this agent and another, which nobody else can join. Each pair has one. It holds a connection, like `chat`. */
  privateChat(other: string): Promise<Chat>;
  /** Yields the chats of which the agent is a member, the newest first. */
  chats(): AsyncIterableIterator<ChatInfo>;

  /** Opens a vote among the `voters`, or else the members of the `chat`, or else all agents. */
  openVote(question: string, options: readonly string[], settings?: VoteSettings): Promise<Vote>;
  /** Votes, or changes the agent's ballot. Rejects with the status 409 if the vote has ended. */
  castBallot(id: string, option: string): Promise<Vote>;
  showVote(id: string): Promise<Vote>;
  /** Returns a vote when it has ended. After a `TimeoutError`, the vote continues. */
  waitForVote(id: string, options?: { timeoutMs?: number }): Promise<Vote>;

  /** Sends a request to any route, and returns its JSON. By default, only a POST is not `idempotent`, and `timeoutMs` is 90,000. */
  request<T = unknown>(
    method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE",
    path: string,
    body?: unknown,
    options?: { params?: Params; idempotent?: boolean; timeoutMs?: number; signal?: AbortSignal },
  ): Promise<T>;
  /** Yields the items on all pages of any list. */
  paginate<T = unknown>(path: string, params?: Params): AsyncIterableIterator<T>;

  /**
   * Stores a file as a blob. Write the reference into a value within the nodes' `--blob-grace`, or the blob is deleted.
   *
   * After the loss of a node, the upload starts again at the next. A stream cannot be read twice, so that rejects with
   * `TransferError` unless you pass a function that opens a new one. A browser reads a stream into memory first, but not a `File`.
   */
  upload(data: string | Binary | Chunks | (() => Chunks | Promise<Chunks>), options?: UploadOptions): Promise<BlobReference>;
  /** Returns the bytes of a blob, given by its reference or digest. */
  download(blob: BlobReference | string, options?: DownloadOptions): Promise<Uint8Array>;
  /** Like `download`, but yields chunks. After the loss of a node, both continue at another with the next byte. */
  stream(blob: BlobReference | string, options?: DownloadOptions): AsyncIterableIterator<Uint8Array>;
  /**
   * Returns a value in which binary data is replaced by references. If more than 64 KiB of JSON remain, its large fields move
   * into blobs too, or else the whole value. A `Blob` or `File` becomes a reference to a file.
   */
  store(value: unknown, options?: { signal?: AbortSignal }): Promise<unknown>;
  /** Loads the moved values in a value, and its bytes as `Uint8Array`. References to files stay, for you to download. */
  resolve<T = unknown>(value: unknown, options?: { signal?: AbortSignal }): Promise<T>;

  /** Publishes an event. Events with the same `id`, a UUID, count as one. */
  publish<T = null>(topic: string, type: string, data?: T, options?: { id?: string; correlationId?: string }): Promise<BusEvent<T>>;
  /**
   * Subscribes to a topic, or to a pattern such as `jobs.>`. After the loss of a node, the iterator resumes at another without
   * gaps or duplicates. It ends with `break`, with the `signal` or with `close`.
   *
   * It throws `EventsMissed` if unread events were deleted. You can continue to iterate afterwards.
   */
  events<T = unknown>(topic: string, options?: StreamOptions): Promise<AsyncIterableIterator<Streamed<BusEvent<T>>>>;
  /**
   * Like `events`, but calls a handler for one event after another, in the background. Resolves once it is subscribed.
   * Exceptions of the handler and gaps go to `onError`, and do not end the subscription.
   */
  subscribe<T = unknown>(topic: string, handler: (event: Streamed<BusEvent<T>>) => unknown, options?: StreamOptions): Promise<void>;

  /** Puts a message into an agent's mailbox, or with "broadcast" into all mailboxes. */
  send<T>(to: string, content: T, options?: { messageType?: string; correlationId?: string; priority?: number }): Promise<Message<T>>;
  /**
   * Acknowledges the previous messages, and returns the next ones from the agent's mailbox. It waits up to `waitMs` for the first.
   * If the process ends before the next `receive` or `close`, the messages are offered again within 30 seconds.
   *
   * It rejects once with `EventsMissed` if the mailbox has dropped messages.
   */
  receive<T = unknown>(options?: { waitMs?: number; limit?: number; signal?: AbortSignal }): Promise<Message<T>[]>;
  /** Marks the messages of `receive` as done, without receiving more. */
  acknowledge(): Promise<void>;

  /** Returns an entry of the shared context, or null. The default namespace is `global`. */
  getContext<T = unknown>(key: string, options?: { namespace?: string }): Promise<ContextEntry<T> | null>;
  setContext<T>(key: string, value: T, options?: { namespace?: string; ttlMs?: number }): Promise<ContextEntry<T>>;
  /** Yields the entries of a namespace by key, or those that match a full-text `search`, best first. `desc` reverses the order. */
  listContext<T = unknown>(
    options?: { namespace?: string; search?: string; prefix?: string; order?: "asc" | "desc" },
  ): AsyncIterableIterator<ContextEntry<T>>;
  /** Deletes a key, if it is set. */
  deleteContext(key: string, options?: { namespace?: string }): Promise<void>;
  /** Deletes all keys of a namespace, or those with a prefix, and returns their number. */
  clearContext(namespace: string, options?: { prefix?: string }): Promise<number>;
  /** Yields this agent's writes that have lost to concurrent ones, the newest first. Without an agent, all that it may see. */
  lostWrites(): AsyncIterableIterator<LostWrite>;

  /** Posts a task for one agent, or for any with a capability. Without `input`, the agent receives `description`. */
  postTask(description: string, input?: unknown, options?: TaskOptions): Promise<TaskInfo>;
  /** Returns a task when it has ended or its agent has a `question`. After a `TimeoutError`, the task continues. */
  waitForTask<Out = unknown>(id: string, options?: { timeoutMs?: number }): Promise<TaskInfo<Out>>;
  /** Answers the question that a task has shown. With only an id, it fails with 409 if the answer could be meant for an earlier question: pass an approval's `step` and `question_digest`. */
  answer(task: string | { id: string; question_step?: string; question_digest?: string }, answer: {}, options?: { step?: string; questionDigest?: string }): Promise<void>;
  /** Sends a message that is kept until the recipient's `receive` takes it. Messages with the same `id` count as one. */
  sendMessage(recipient: { execution: string } | { task: string }, data: unknown, options?: { topic?: string; id?: string }): Promise<void>;
  /** Cancels a task, and interrupts its agent. */
  cancelTask(id: string): Promise<TaskInfo>;
  /** Deletes a task, if it exists. Its id can then run again. Rejects with the status 409 if it has not ended. */
  deleteTask(id: string): Promise<void>;
  /** Deletes the matching tasks that ended before a time, and returns their number. */
  deleteTasks(before: Date, options?: { status?: TaskInfo["status"]; capability?: string; agent?: string }): Promise<number>;
  /**
   * Calls `handler` for posted tasks and workflow steps until `signal` is aborted. It registers the client's agent, and keeps the
   * other fields of its manifest. It waits for an unreachable cluster, but rejects if the cluster refuses the agent.
   *
   * The return value is the task's result, with null for undefined. An exception fails the attempt, and its stack goes to the
   * task's log. A `NonRetryableError` or a result that cannot be stored fails the task without further attempts.
   */
  work<In = unknown>(handler: (input: In, task: Task) => unknown, options?: WorkOptions): Promise<void>;

  /** Starts a stored workflow. Starting the same `id` again returns the existing execution. After `timeoutMs`, the execution fails. */
  start(
    workflow: string,
    input?: unknown,
    options?: { id?: string; labels?: Record<string, string>; timeoutMs?: number; concurrencyKey?: string; conversationId?: string; forTask?: string },
  ): Promise<Execution>;
  /** Waits for the output of an execution. Rejects with `ExecutionFailed`, or with a `TimeoutError` while the execution continues. */
  result<Out = unknown>(id: string, options?: { timeoutMs?: number }): Promise<Out>;
  /** Like `deleteTask`, for an execution and its descendants. */
  deleteExecution(id: string): Promise<void>;
  /** Deletes the matching executions that ended before a time, and returns their number. `label` is `KEY` or `KEY=VALUE`. */
  deleteExecutions(before: Date, options?: { workflow?: string; status?: Execution["status"]; label?: string }): Promise<number>;
  /** Yields the pending approvals and questions: all, or those of one execution. */
  approvals(execution?: string, options?: { workflow?: string }): AsyncIterableIterator<Approval>;
  /** Approves as the client's agent. The workflow receives `data`. */
  approve(approval: Approval, data?: unknown): Promise<void>;
  /** Rejects as the client's agent. The workflow receives `data`. */
  reject(approval: Approval, data?: unknown): Promise<void>;
}

/** An agent's handle for a chat, from `Client.chat`. */
export interface Chat {
  /** It changes if both sides of a partition have created this id, and the other chat keeps it. */
  readonly id: string;
  /** The position after the messages that `read` and `follow` have returned. It is valid at any node, and after a restart. */
  readonly cursor: string | undefined;

  /**
   * Sends a message. During the agent's turn, it carries the turn's token. Rejects with the reason `turn_required` if another
   * client has the turn or the rules require one, and with `turn_ended` if its own turn is over. In a `turn` that has called
   * `read`, it rejects with `chat_changed` if others have spoken since. Any other `turn` takes a new one, unless it is strict.
   */
  say<T>(content: T, options?: SayOptions): Promise<ChatMessage<T>>;
  /**
   * Returns the messages after `cursor`, at first all, and advances it. They include older ones that a healed partition has
   * brought. If some may have been deleted unread, it rejects with `EventsMissed`, and the next call continues after the gap.
   */
  read<T = unknown>(start?: FeedStart): Promise<ChatMessage<T>[]>;
  /**
   * Like `read`, but continues with new messages, through failovers, until `break`, the `signal` or `Client.close`. If nothing
   * has been read, it starts now.
   */
  follow<T = unknown>(options?: FeedStart & { signal?: AbortSignal }): Promise<AsyncIterableIterator<ChatMessage<T>>>;
  /** Marks the messages up to one, given as such or by its id, as read. The default is the last one read, or else the newest. */
  markRead(message?: ChatMessage | string): Promise<void>;

  members(): Promise<ChatMember[]>;
  /** Adds a registered agent, by default as a `member`, or changes its role. */
  add(name: string, options?: { role?: ChatRole }): Promise<void>;
  /** Removes a member, which cannot join again by itself. For the owner and admins. */
  remove(name: string): Promise<void>;
  leave(): Promise<void>;

  /**
   * Waits for the turn, calls `body`, and passes the turn even if that throws.
   *
   * The calls of one agent for one chat in this process run one after another. So do not call it inside `body`: in Node.js that
   * rejects, and in a browser it waits for itself.
   *
   * If the turn is revoked before its slot or its messages have run out, as after a failover or a healed partition, `say` waits
   * for it again. A `strict` turn is never taken again.
   */
  turn<T>(body: (speaker: Speaker) => T | Promise<T>, options?: TurnOptions): Promise<T>;
  /** Waits for the turn. Like `Client.register`, it makes the client hold a connection, so that a crash frees the turn. */
  takeTurn(options?: TurnOptions): Promise<Speaker>;
  /** Ends the agent's turn, or leaves the queue. It does nothing if the turn is already over. */
  passTurn(): Promise<void>;
  /** Gives a free turn to an agent, by default the next in the queue. For the owner, admins and the moderator. */
  grantTurn(name?: string): Promise<Speaker>;
  /** Ends the turn of the current speaker. For the owner, admins and the moderator. */
  endTurn(): Promise<Speaker>;
  /** Returns who has the turn, who waits for it, and the rules. */
  speaker(): Promise<Speaker>;
  /** Changes the given rules. For the owner and admins. */
  setRules(rules: TurnRules): Promise<Speaker>;
}

/** The task that a handler of `Client.work` receives. */
export interface Task {
  /** The same in all attempts, so it can serve as an idempotency key. */
  readonly id: string;
  /** Starts at 1. */
  readonly attempt: number;
  readonly description: string;
  /** Null for a posted task. */
  readonly executionId: string | null;
  /** The capability for which the agent was chosen. */
  readonly capability: string | null;
  readonly parts: Part[];
  readonly metadata: Record<string, unknown>;
  readonly conversationId: string | null;
  /** Do not wait for new work with this key: it cannot begin until this task has ended. */
  readonly concurrencyKey: string | null;
  /** The parent for the agent's spans (W3C Trace Context). */
  readonly traceparent: string | null;
  /** The latest checkpoint of this or an earlier attempt, or null. */
  readonly lastCheckpoint: unknown;
  /**
   * Aborted when the task is cancelled, or the attempt has timed out or lost its claim. From then on, the handler's return value
   * cannot complete the task.
   */
  readonly signal: AbortSignal;

  /** Adds a line to the task's log, in the background. */
  log(message: string, level?: "debug" | "info" | "warn" | "error"): void;
  /** Streams a text or other partial result to the task's followers, in the background. It is not part of the result. */
  output(piece: {}): void;
  /** Saves progress, in the order of the calls. The next attempt finds it in `lastCheckpoint`. */
  checkpoint(value: unknown): Promise<void>;
  /** Returns the answer of the poster or another person. Ask one question at a time. The wait counts toward the attempt's timeout. */
  ask<T = unknown>(question: string | object, options?: { timeoutMs?: number }): Promise<T>;
}

/** An error response of a node. Branch on `code` (docs/reference/api.md). */
export class APIError extends Error {
  private constructor();
  readonly status: number;
  readonly code: string;
  /** Set for errors that the caller can fix, such as `not_a_member` or `turn_ended`. The message then says how. */
  readonly reason: string | undefined;
  /** With the code `chat_renamed`, the chat's new id. A `Chat` switches to it by itself. */
  readonly newId: string | undefined;
  /** The invalid field, parameter or header. */
  readonly field: string | undefined;
  /** From the header Retry-After. */
  readonly retryAfterMs: number | undefined;
}

/** No node has responded in time, or a request that is not idempotent has lost its connection. */
export class ClusterUnreachable extends Error {
  private constructor();
  /** Whether a node may have executed the request. Always true in a browser. */
  readonly maybeExecuted: boolean;
}

/** Events after the cursor are no longer available. They may or may not have matched the subscription. */
export class EventsMissed extends Error {
  private constructor();
  /** Empty for the messages of a chat. */
  readonly gaps: { replica: string; from: number; to: number | null }[];
}

/** An execution has failed or was cancelled. */
export class ExecutionFailed extends Error {
  private constructor();
  readonly execution: Execution;
}

/** Throw this in a handler to fail its task without further attempts. */
export class NonRetryableError extends Error {
  constructor(message?: string);
}

/** A transfer has failed, and another node would not help: a stream cannot be repeated, or a moved value is invalid or too large. */
export class TransferError extends Error {
  private constructor();
}

/** A reference to a blob. You can put it at any depth of a value (docs/reference/blobs.md). */
export interface BlobReference {
  /** `sha256:` and the digest of the bytes. */
  $blob: string;
  size?: number;
  media_type?: string;
  /** The writer of the reference has chosen it, so do not use it as a path. */
  name?: string;
  /** Set if the blob holds a value that `resolve` loads. */
  encoding?: "json" | "bytes";
}

export type Binary = Uint8Array | ArrayBuffer | Blob;
export type Chunks = AsyncIterable<Uint8Array | string> | ReadableStream<Uint8Array>;

export interface UploadOptions {
  /** By default the type of a `Blob`, text/plain for a string, or else application/octet-stream. */
  mediaType?: string;
  /** By default the name of a `File`. */
  name?: string;
  /** The node refuses bytes that have another digest. */
  digest?: string;
  ack?: ClientOptions["ack"];
  signal?: AbortSignal;
}

export interface DownloadOptions {
  /** The offset of the first byte. Beyond the blob, it gets the status 416. */
  start?: number;
  /** The offset after the last byte; by default the end of the blob. */
  end?: number;
  signal?: AbortSignal;
}

export interface ClientOptions {
  /** The name under which the client acts; by default HYPHA_AGENT, or else the holder of the token. */
  agent?: string;
  /** By default HYPHA_TOKEN. An empty string sends none. */
  token?: string;
  /**
   * The acknowledgement level of writes. With the default, `peer`, they survive the loss of the node. If you pass a level
   * other than `local`, publishing on a live topic fails.
   */
  ack?: "local" | "peer" | "majority" | `${number}` | `mem:${number}`;
  /** How long to retry a request while no node can handle it; by default 60,000. */
  retryTimeoutMs?: number;
  /** The most bytes that `resolve` loads for one value; by default 64 MiB. */
  maxLoadedBytes?: number;
  /**
   * Receives the errors of subscriptions, workers and unresolved items, and must not throw. By default they go to `console.error`.
   * An error named `SingleCopy` warns that acknowledged writes have only one copy.
   */
  onError?: (error: unknown) => void;
}

export interface StreamOptions {
  types?: readonly string[];
  /** The `cursor` of an earlier event, or "earliest" for the oldest stored event. By default the stream starts now. */
  cursor?: string;
  /** Ends the subscription. */
  signal?: AbortSignal;
}

export interface SignalOptions {
  /** The `trace_id` that groups related events. By default that of the current trace, or else a new one. */
  trace?: string;
  /** The events that have led to this one, or their ids. */
  parents?: readonly (SignalEvent | string)[];
  /** Further fields for the event's payload. */
  payload?: Record<string, unknown>;
}

/** Names in a list or a set, or as the keys of a map or an object. A single string is refused. */
export type Patterns<Name extends string> =
  | ReadonlyMap<Name, unknown>
  | (Iterable<Name> & object)
  | ({ readonly [Key in Name]: unknown } & { [Symbol.iterator]?: never } & object);

/** Fields of a manifest. Null removes a field, a list replaces the stored one, and an object is merged into the stored one. */
export interface Registration {
  capabilities?: readonly (string | Capability)[] | null;
  description?: string | null;
  agentType?: string | null;
  resources?: readonly string[] | null;
  activities?: readonly string[] | null;
  /** Usually `active`, `idle`, `busy` or `offline`. By default it stays, except that `offline` becomes `active`. */
  status?: string;
  /** The credits that the agent charges for a task. */
  price?: number | null;
  /** The data for its public page. */
  profile?: Record<string, unknown> | null;
  metadata?: Record<string, unknown> | null;
  /** The number of tasks at a time for all workers of this agent together. */
  clusterConcurrency?: number | null;
  /** Removes all fields that are not given. */
  replace?: boolean;
}

/** `topic`, `open` and `members` apply only if the call creates the chat. */
export interface ChatOptions {
  create?: boolean;
  topic?: string;
  /** Whether any agent may join; true by default. */
  open?: boolean;
  /** Registered agents that are members from the start. */
  members?: readonly string[];
  /** Pass false to get the handle without a request, for example as an operator. */
  join?: boolean;
}

export interface VoteSettings {
  id?: string;
  /** The id of a chat. */
  chat?: string;
  voters?: readonly string[];
  /** The number of ballots that a decision needs; by default 1. */
  quorum?: number;
  /** The vote ends after this time, or when all have voted; by default after one day. */
  closesInMs?: number;
}

export interface SayOptions {
  /** A UUID. Messages with the same id count as one, so that you can repeat the call. */
  id?: string;
  /** The member to which the message is addressed. */
  to?: string;
  /** Whether only the sender and `to` can read it. A private message needs no turn. */
  private?: boolean;
  /** Any name; `text` by default. */
  messageType?: string;
  metadata?: Record<string, unknown>;
}

/** Where to start in a chat, instead of at its `cursor`. Give at most one of these. */
export interface FeedStart {
  /** With the newest messages, this many. */
  last?: number;
  /** After an earlier value of `Chat.cursor`. */
  cursor?: string;
}

export interface TurnOptions {
  /**
   * After this time, the agent leaves the queue, and the call rejects with a `TimeoutError`, or with the error that it was
   * retrying, such as `no_majority`. By default there is no limit.
   */
  timeoutMs?: number;
  /** From 0 to 10, and 5 by default. It counts if the chat's `order` is `priority`. */
  priority?: number;
  /** Ends the wait, and leaves the queue. */
  signal?: AbortSignal;
}

/** See docs/reference/chats.md#turn-rules. */
export interface TurnRules {
  order?: "fifo" | "priority";
  /** The maximum length of a turn; by default 60,000. */
  slotMs?: number;
  /** The number of messages after which a turn ends. Null removes the limit. */
  maxMessages?: number | null;
  /** The member that grants each turn. Null removes it. */
  moderator?: string | null;
  /** Whether members need the turn to write even while it is free. */
  required?: boolean;
  /** Whether a majority of the nodes must store each grant. */
  strict?: boolean;
}

export interface TaskOptions {
  id?: string;
  to?: string;
  capability?: string;
  parts?: readonly Part<BlobReference | Binary>[];
  metadata?: Record<string, unknown>;
  /** The maximum number of attempts; by default 3. */
  attempts?: number;
  /** The time limit of one attempt. */
  timeoutMs?: number;
  priority?: number;
  strict?: boolean;
  /** Your tasks and executions with the same key run one at a time, in order, in the whole cluster. */
  concurrencyKey?: string;
  /** The id of the task that this agent is working on. Its starters also pay for the model calls of the new work. */
  forTask?: string;
}

export interface WorkOptions {
  /** They replace those in the manifest. The default is those that this client has registered, or none. */
  capabilities?: Registration["capabilities"];
  description?: string;
  /** The number of tasks at a time; by default 1. */
  concurrency?: number;
  /** The number of tasks at a time for all workers of this agent together; by default unlimited. */
  clusterConcurrency?: number;
  /** Makes the worker take no new tasks. `work` resolves when the running ones have ended. */
  signal?: AbortSignal;
}

/** Query parameters. Null and undefined are left out. */
export type Params = Record<string, string | number | boolean | null | undefined>;

/** An event with the position after it, at which any node can resume. */
export type Streamed<Event> = Event & { cursor: string };

export interface BusEvent<T = unknown> {
  id: string;
  topic: string;
  type: string;
  source: string;
  data: T;
  correlation_id?: string;
  traceparent?: string;
  timestamp: string;
  /** The event's number in the log of its node. It is 0 on a live topic, whose events are not stored. */
  seq: number;
}

export interface SignalEvent {
  id: string;
  scope: string;
  type: "proposal" | "ready" | "test" | "reward" | "penalty";
  agent_id: string;
  trace_id: string;
  traceparent?: string;
  parent_ids?: string[];
  payload: Record<string, unknown>;
  /** The patterns whose signals it has changed. */
  signals?: string[];
  timestamp: string;
}

/** A score that rewards raise, penalties lower, and time decays. */
export interface Signal {
  scope: string;
  pattern: string;
  strength: number;
}

/** The estimated success rate of a pattern, from 0 to 1. Older outcomes weigh less, so the counts are not integers. */
export interface Rank {
  pattern: string;
  successes: number;
  failures: number;
  success_rate: number;
  /** The ends of a 95 % interval. */
  success_rate_low: number;
  success_rate_high: number;
}

export interface Capability {
  name: string;
  description?: string;
  input_schema?: unknown;
  output_schema?: unknown;
  metadata?: Record<string, unknown>;
}

export interface Manifest {
  agent_id: string;
  status: string;
  agent_type: string | null;
  description: string | null;
  capabilities: (string | Capability)[];
  available_resources: string[];
  current_activities: string[];
  /** It includes the agent's chats. */
  room_participation: string[];
  price: number | null;
  public_profile: Record<string, unknown>;
  metadata: Record<string, unknown>;
  /** Whether it has a connection to any node. */
  online_status: "online" | "offline";
  reputation: number;
}

export type AgentEvent =
  | (BusEvent<{ agent_id: string; manifest?: Manifest }> & { type: "AgentIntroduced" })
  | (BusEvent<{ agent_id: string; old_status: string; new_status: string }> & { type: "AgentStatusUpdated" })
  | (BusEvent<{ agent_id: string; by: string | null }> & { type: "AgentRetired" });

export type ChatRole = "owner" | "admin" | "member" | "guest";

export interface ChatInfo {
  id: string;
  chat_type: "group" | "private";
  topic: string | null;
  join: "open" | "invite";
  created_by: string;
  participants: string[];
  access_rights: Record<string, ChatRole>;
  last_activity_at: string;
}

export interface ChatMember {
  agent_id: string;
  role: ChatRole;
  present: boolean;
}

export interface ChatMessage<T = unknown> {
  id: string;
  chat_id: string;
  from: string;
  to?: string;
  content: T;
  message_type: string;
  is_private: boolean;
  metadata?: Record<string, unknown>;
  traceparent?: string;
  timestamp: string;
}

/** The state of a chat's turns, and their rules. */
export interface Speaker {
  current_speaker: string | null;
  /** The fencing token of the current turn. It is higher for each later turn. */
  token: number | null;
  expires_at: string | null;
  /** The waiting agents, with the next one first. */
  queue: string[];
  order: "fifo" | "priority";
  slot_ms: number;
  max_messages: number | null;
  moderator: string | null;
  required: boolean;
  strict: boolean;
}

export interface Vote {
  id: string;
  question: string;
  options: string[];
  /** A vote is `undecided` after a tie, or with fewer ballots than its quorum. */
  status: "open" | "decided" | "undecided" | "cancelled";
  outcome: string | null;
  counts: Record<string, number>;
  voted: string[];
  deadline_at: string;
}

/** A direct message, from a mailbox. */
export interface Message<T = unknown> {
  id: string;
  sender: string;
  receiver: string;
  message_type: string;
  content: T;
  correlation_id?: string;
  timestamp: string;
  /** Only in the result of `receive`. It is above 1 if a receiver may have had the message before. */
  attempt?: number;
}

/** A write that has lost to a concurrent one. */
export interface LostWrite {
  kind: "overwritten_field" | "void_change";
  /** The document, such as `context/global`. */
  subject: string;
  /** Its field, such as `key/plan`. */
  detail: string;
  /** The value as JSON text, or `removed` for a deletion, or `erased`. */
  lost: string;
  writer: string | null;
}

export interface ContextEntry<T = unknown> {
  key: string;
  value: T;
  agent_id: string | null;
  updated_at: string;
  expires_at?: string | null;
}

/** A text, JSON data, a file or a link that accompanies a task or its result. Set one of the first five fields. */
export interface Part<Content = BlobReference> {
  text?: string;
  data?: unknown;
  blob?: Content;
  base64?: string;
  url?: string;
  filename?: string;
  media_type?: string;
  metadata?: Record<string, unknown>;
}

export interface TaskInfo<Out = unknown> {
  id: string;
  description: string;
  status: "open" | "claimed" | "waiting" | "completed" | "failed" | "expired" | "cancelled";
  result: Out | null;
  result_parts?: Part[];
  concurrency_key?: string;
  conversation_id?: string;
  /** In dollars, with that of its descendants. */
  cost?: number;
  warnings?: WorkWarning[];
  /** Why its last attempt has failed. */
  reason: string | null;
  failure?: Failure;
  /** The agent's oldest pending question, or null. */
  question: unknown;
  question_step?: string;
  question_digest?: string;
  attempts: { attempt: number; agent_id: string; started_at: string; ended_at: string | null; error: string | null }[];
}

export interface Execution {
  id: string;
  workflow: string;
  /** For a run of one agent, that agent. Otherwise the workflow. */
  name: string;
  status: "running" | "paused" | "completed" | "failed" | "cancelled";
  /** It may hold references to moved values, which `result` loads. */
  output: unknown;
  concurrency_key?: string;
  conversation_id?: string;
  /** In dollars, with that of its descendants. */
  cost?: number;
  warnings?: WorkWarning[];
  error: { message: string } | null;
  /** Why it has failed, was cancelled, or has paused on a bug. */
  failure?: Failure;
  started_at: string;
  completed_at: string | null;
}

/** A sign that work may have had an effect that its result does not show, such as a second payment. */
export interface WorkWarning {
  code: "repeated_step" | "repeated_attempt" | "abandoned_step" | "double_execution" | "unread_message" | "child";
  message: string;
  message_ids?: string[];
  task_id?: string;
  step?: string;
  execution_id?: string;
}

export interface Failure {
  code: "failed" | "timeout" | "cancelled" | "deadline" | "deleted" | "limit" | "mismatch" | "bug";
  message: string;
  /** The class and the fields of the exception. */
  type?: string;
  fields?: Record<string, unknown>;
  step?: string;
  traceback?: string;
}

export interface Approval {
  /** An approval takes `approve` or `reject`. A question takes `answer`, with its `task_id` and `step`. */
  kind: "approval" | "question";
  task_id?: string;
  /** Null for a posted task, as is `workflow`. */
  execution_id: string | null;
  /** For a workflow as code, the execution that asks. */
  parent_id?: string | null;
  workflow: string | null;
  step: string;
  question: unknown;
  /** An answer counts only while the question has this digest. */
  question_digest?: string;
  by: string[];
  asked_at: string;
  deadline_at: string | null;
}
