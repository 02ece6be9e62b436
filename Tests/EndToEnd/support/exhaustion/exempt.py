"""The rows of docs/reference/limits.md that no caller can exhaust, each with the reason."""

from support.exhaustion.table import Section

REQUEST = "It limits the size, time or work of one request, or of the item that it writes. Nothing accumulates."
CONNECTION = "Each connection has its own, and it ends with the connection."
RUN = "Each task or execution has its own, and it ends with that."
PACING = "Nobody is refused: the rest of the work follows later."
EVICTION = "Nobody is refused: the node forgets or combines the oldest items by itself."
PEERS = "It fills through the state of nodes, links or disks, and callers hold no part of it."

exempt = Section("Requests and connections").exempt
exempt(REQUEST, "request line and headers", "request body", "message on `/ws`", "nesting of JSON",
       "combining marks in a row in a JSON string or a URL", "indexed strings: `scope`, `topic`, `trace_id`, `agent_id`, names, patterns",
       "time for the headers, for the body", "lifetime of a context key (`ttl_ms`)", "one list", "work for one page of a list",
       "values in a response that an adapter (MCP, A2A, NATS) reads")
exempt(CONNECTION, "idle time of a connection", "pipelined requests of one connection that await their responses", "responses that a client has not read")
exempt(PACING, "time of one turn of the loop")

exempt = Section("Events and subscriptions").exempt
exempt(REQUEST, "unknown fields of an event", "`parent_ids` of an event", "ancestors that are searched for patterns",
       "signals that one event changes", "types, agents, pairs of both in one filter", "a type or an agent in a filter; its `payload`",
       "checking an event against the schema of its type")
exempt(CONNECTION, "filters of one connection", "segments of a pattern with `*`; of all patterns of one connection", "backlog of a subscriber",
       "time without a TCP acknowledgement on a stream", "changed signals that a client has not read")
exempt(PACING, "history sent at once to a client that resumes", "delivering the events of one request", "changed signals sent at once to a client")
exempt(EVICTION, "deduplication window of event ids", "ids of dropped events kept for deduplication")

exempt = Section("Signals").exempt
exempt(REQUEST, "signals in one page", "signals that `strongest` selects", "patterns in one choice")
exempt("No request is refused. agents/test_rankings.py tests that one writer leaves space for the others.", "counts of rankings")
exempt(EVICTION, "uncompacted operations of one signal", "readable history of signals")

exempt = Section("Models and programs").exempt
exempt(REQUEST, "tools of an [MCP server](runner.md#mcp-servers) under `hypha run`; pages of their list",
       "an MCP tool: description; schema; those of all tools of a server")
exempt(REQUEST, "requests that a gateway sends in one attempt; names in `Hypha-Dropped`")
exempt(REQUEST, "body of a model request", "a model request: top-level fields; name of the model; JSON values; completions",
       "a model's response that is not streamed", "a model's stream: one event; all events, if the gateway translates them",
       "wait of a model call for a provider, a limit on concurrency or a budget", "a gateway's file: providers; models; tenants",
       "a budget: dollars; tokens", "reported `usage`: tokens of one call; calls in one report",
       "output of a [program](../guides/run.md) that runs a task")
exempt(CONNECTION, "silence of a gateway")
exempt(RUN, "log of one attempt, under `hypha run` or in the Python SDK")
exempt(EVICTION, "combinations of agent, model and workflow in the costs of one day", "payers in the costs of one day")
exempt(RUN, "starters of work with `for_task`")

exempt = Section("Graph").exempt
exempt(REQUEST, "edges that one request removes")

exempt = Section("Batches").exempt
exempt(REQUEST, "writes in one batch", "events in one request, as an array or as lines", "bytes that a batch adds to the logs",
       "work of one batch or array of events")

exempt = Section("Queue groups").exempt
exempt(REQUEST, "the event inside a dead letter", "ids in one `ack` or `nack`")
exempt(CONNECTION, "groups that one connection consumes from")
exempt(PACING, "unacknowledged events, per group and coordinator", "events that wait for a consumer in memory", "log entries searched at a time",
       "events that all groups deliver in one turn", "one message between nodes")
exempt(EVICTION, "acknowledgements remembered")

exempt = Section("Messages and requests").exempt
exempt(REQUEST, "messages that one request for the history searches", "messages taken at once")
exempt(EVICTION, "messages of a mailbox in memory, at a node that does not coordinate it", "waiting broadcasts", "messages in the history",
       "agents that have sent or received messages", "reservations for a client of another node")

exempt = Section("NATS clients").exempt
exempt(REQUEST, "one line", "payload of a message", "segments of a subscribed subject; the name of a queue", "header names made from one event",
       "deliveries of 64 unstored messages that a client sends at once")
exempt(CONNECTION, "subscriptions of one client", "backlog of a client",
       "time to [move to another node](../guides/nats.md#move-clients-before-a-node-stops) after the lame-duck notice",
       "requests of one client to the node's API", "received requests that a client may reply to without a grant for the inbox")
exempt(PEERS, "bytes of unsent messages to one node")

exempt = Section("Agents").exempt
exempt(REQUEST, "elements of one set (capabilities, resources, …)", "fields changed by one request")
exempt(PEERS, "sessions tracked per peer")
exempt(EVICTION, "agents that have lost a connection in the last 10 s")

exempt = Section("Chats and turns").exempt
exempt(REQUEST, "archived messages in the unread counts of one request", "participants when a chat is created",
       "chats that a retiring agent leaves in one request", "length of a turn")
exempt(EVICTION, "past absences stored per member")

exempt = Section("Tasks").exempt
exempt(REQUEST, "expressions of a workflow", "work of an execution's conditions; of one input", "a rendered input; a question; an agent or topic",
       "events of a task in one response", "description; required skills; agents in `assigned_to`", "lease", "pause before another attempt",
       "attempts", "a worker's grants for tasks")
exempt(RUN, "workflows within workflows", "the [journal](journal.md#append) of a task; entries in one request", "executions in one tree",
       "data of one execution")
exempt(PACING, "output of a task")
exempt(RUN, "[warnings](journal.md#warnings) of a task or execution")
exempt(RUN, "message of a failure; its traceback; its `fields`", "versions that have paused at one point of a journal")
exempt(RUN, "an answer or a message to a task; uncollected answers")
exempt(EVICTION, "finished tasks", "finished executions", "reasons kept for a reputation")

exempt = Section("Accounts and votes").exempt
exempt(REQUEST, "credits in one grant or transfer", "time for a vote")

exempt = Section("Shared context").exempt
exempt("It stops only that conversation.", "entries of a [conversation](frameworks.md#conversations)")
exempt(REQUEST, "a value with its writer", "a key", "values that one search with `q` adds to the index", "the name of a namespace")

exempt = Section("Waits for other nodes").exempt
exempt(REQUEST, "a `Hypha-Clock`")
exempt(EVICTION, "decisions cached for repeated requests")
exempt("Each client has its own, in its own process.",
       "writes with [one copy](retries.md#writes-with-one-copy) that a client keeps to send again")
exempt(PEERS, "the log, while it keeps writes that wait for copies")

exempt = Section("Soorma: events").exempt
exempt(CONNECTION, "events of one topic that a client holds", "bytes that a client has not read")
exempt(EVICTION, "requests whose sender is tracked", "ids kept for deduplication, per group and node")

exempt = Section("Soorma: memory").exempt
exempt(REQUEST, "plans or sessions in one list", "correlation ids of a plan",
       "one value: `data`, a key of a state, a sub-task, …", "an id, a name, a key",
       "a tenant and an id of the path together", "fields that one request changes")

exempt = Section("Soorma: searchable memory").exempt
exempt(REQUEST, "text that one search indexes, here and in [shared context](#shared-context)", "a content; its metadata", "numbers of a vector",
       "words of a query; letters of a word", "results")
exempt(EVICTION, "interactions of one conversation", "conversations whose index is in memory")

exempt = Section("Soorma: registry").exempt
exempt(REQUEST, "agents in one response", "capabilities; events of one list", "an agent's registration",
       "versions, or definitions of event types, in one list", "the name of a version")

exempt = Section("Soorma: tracker").exempt
exempt(REQUEST, "events of a plan", "correlation ids of a plan; its delegated tasks", "events found by their `plan_id` alone",
       "events used for an agent's metrics", "events and task contexts of one plan", "plans in one response")

exempt = Section("Log and replication").exempt
exempt(REQUEST, "body of one entry", "changes in one write; the name of a document or field")
exempt(PACING, "unfinished events of one group that were read from the disk")
exempt(EVICTION, "entries of all logs", "tombstones", "tombstones, and signal operations, kept for a forgotten member",
       "finished tasks, votes and executions kept for a forgotten member")
exempt(PEERS, "entries waiting for their causal dependencies", "bytes not yet sent to a peer", "repairs at a time", "snapshots sent at a time",
       "logs, also in one version vector", "placeholders for one hole in a log", "logs for which a peer requests immediate reports",
       "conflicts in one `cluster.healed`")

exempt = Section("Nodes and links").exempt
exempt(PEERS, "known members", "forgotten members on the roster", "replaced members that a node remembers", "time until an absent node is forgotten",
       "time a node may be behind a linked peer", "members of a cluster", "members in the console, and in `GET /api/cluster/views`",
       "peer connections in the handshake",
       "peer connections not yet authenticated by the cluster key", "datagrams of unknown senders, with a key", "connections on which peers fetch blobs",
       "senders of sealed datagrams that are remembered", "one message on a link", "a datagram", "a peer's clock ahead of this one")
exempt(EVICTION, "evicted members of a cluster", "data keys of a cluster")

exempt = Section("Disk").exempt
exempt(PACING, "a segment of the log")
exempt(PEERS, "bytes that wait for the disk", "free space")

exempt = Section("Retention").exempt
exempt(REQUEST, "an [import](export.md) request")
exempt(EVICTION, "the reserve; the archive", "incomplete lines of imports at a node")
