import Engine
import JSON
import ServiceKit

extension Attention {
    private static let tag = Tag("Attention")
    private static let owner = [Need.act(as: "{agent_id}")]

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/agents/{agent_id}/attention", "List an agent's dialogues, the most urgent first", tag: tag,
            needs: owner,
            statuses: [200: "The agent's queue and its focus.", 403: Agents.otherAgent, 404: Agents.unknown]
        ) { (_, path: AgentPath, tx) in
            try check(path.agent, tx)
            let unread = try unreadCounts(of: path.agent, &tx)
            return .ok(try show(path.agent, unread, tx))
        },
        Route(
            .put, "/api/agents/{agent_id}/attention", "Replace an agent's dialogues and its focus",
            about: "Dialogues that the body omits are dropped, and fields that it omits get their defaults.", tag: tag,
            needs: owner, statuses: [200: "The queue.", 403: Agents.otherAgent, 404: Agents.unknown],
            audit: .exempt(.agentState)
        ) { (_, draft: AttentionDraft, tx) in try replace(draft, &tx) }
        .example(#"{"attention_queue":[{"dialogue_id":"plans"}]}"#),
        Route(
            .put, "/api/agents/{agent_id}/attention/{dialogue_id}", "Add or change a dialogue",
            about: "Fields that the body omits are kept; null resets a field to its default.", tag: tag, needs: owner,
            statuses: [
                200: "The queue.", 201: "The queue with the new dialogue.", 403: Agents.otherAgent,
                404: Agents.unknown,
                409: "The agent already has 1,000 dialogues.",
            ], audit: .exempt(.agentState)
        ) { (_, draft: DialogueDraft, tx) in try set(draft, &tx) }.with { $0.body?.isRequired = true },
        Route(
            .delete, "/api/agents/{agent_id}/attention/{dialogue_id}", "Drop a dialogue", tag: tag, needs: owner,
            statuses: [403: Agents.otherAgent, 404: "No such agent or dialogue."], audit: .unlessOwn("dialogue.deleted")
        ) { (_, path: DialoguePath, tx) -> Response<NoContent> in
            .noContent(stamp: try drop(path.dialogue, of: path.agent, &tx))
        },
        Route(
            .post, "/api/agents/{agent_id}/attention/next", "Switch to the most urgent of the other dialogues",
            about: """
                Saves the `state` of the dialogue that the agent leaves, and returns that of the next one. Published as \
                `AgentStatusUpdated` with `current_focus`.
                """,
            tag: tag, needs: owner,
            statuses: [
                200: "The dialogue with its state, and the queue.", 403: Agents.otherAgent, 404: Agents.unknown,
                409: "There is no dialogue whose state could be saved.",
            ], audit: .exempt(.agentState)
        ) { (_, next: NextDialogue, tx) in
            try check(next.path.agent, tx)
            let unread = try unreadCounts(of: next.path.agent, &tx)
            let stamp = try turnToNext(of: next.path.agent, state: next.state, &tx)
            return .ok(try show(next.path.agent, unread, showsFocus: true, tx), stamp: stamp)
        },
    ]
}

struct DialoguePath: JSONRecord {
    private var path = AgentPath()
    var dialogue: Name = ""
    var agent: Name { path.agent }

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .required("dialogue_id", \.dialogue, .name, "The dialogue's id, for example that of a chat."),
    ]
}

/// The fields of a dialogue that a request can set. In a double optional, the inner nil resets the field.
struct DialogueSettings: JSONRecord {
    private var importance: Double??, relation: Double??, deadlineMs: UInt64??, lastMs: UInt64?
    private var state: JSONValue?, priority: Double?

    static let fields: [JSONField<Self>] = [
        .field("importance", \.importance, .optional(.nullable(.number(0...10))), "5 by default."),
        .field("relation", \.relation, .optional(.nullable(.number(0...1))), "0.5 by default."),
        .field("deadline_at", \.deadlineMs, .optional(.nullable(.time))).alias("deadline"),
        .field("last_interaction_at", \.lastMs, .optional(.time)).alias("last_interaction"),
        .field("state", \.state, .optional(.json)), .field("priority", \.priority, .optional(.number(0...10))).echoed,
        .readOnly(["unread"]),
    ]

    /// The node computes the priority. A request that gives one without an importance sets the importance with it.
    func applied(to old: AttentionQueue.Dialogue) -> AttentionQueue.Dialogue {
        var (dialogue, standard) = (old, AttentionQueue.Dialogue(old.id))
        if let importance = importance ?? priority.map({ .some($0) }) {
            dialogue.importance = importance ?? standard.importance
        }
        if let relation { dialogue.relation = relation ?? standard.relation }
        if let deadlineMs { dialogue.deadlineMs = deadlineMs }
        if let state { dialogue.state = state }
        if let lastMs { dialogue.lastMs = lastMs }
        return dialogue
    }
}

struct DialogueDraft: JSONRecord {
    var path = DialoguePath(), settings = DialogueSettings()

    static let requestSchemaName: String? = "DialogueDraft"
    static let fields: [JSONField<Self>] = [.inline(\.path), .inline(\.settings)]
}

struct AttentionDraft: JSONRecord {
    struct Entry: JSONRecord {
        var id: Name = "", settings = DialogueSettings()

        static let fields: [JSONField<Self>] = [.required("dialogue_id", \.id, .name), .inline(\.settings)]
    }

    var path = AgentPath(), dialogues: [Entry] = [], focus: Name?

    static let requestSchemaName: String? = "AttentionDraft"
    static let fields: [JSONField<Self>] = [
        .inline(\.path),
        .required("attention_queue", \.dialogues, .list(of: .record, count: 0...AttentionQueue.maximum)),
        .field("current_focus", \.focus, .optional(.name), "One of the dialogues."),
        .readOnly(["updated_at", "last_updated"]),
    ]

    func validate() throws(NodeError) {
        let ids = Set(dialogues.map(\.id))
        guard ids.count == dialogues.count else {
            throw .invalid(field: "attention_queue", "has a dialogue_id twice; list each dialogue once")
        }
        if let focus, !ids.contains(focus) {
            throw .invalid(field: "current_focus", "\(focus.shown) is not in attention_queue; add it there")
        }
    }
}

private struct NextDialogue: JSONRecord {
    var path = AgentPath(), state: JSONValue?

    static let fields: [JSONField<Self>] = [.inline(\.path), .field("state", \.state, .optional(.json))]
}

struct DialogueView: JSONView {
    let dialogue: AttentionQueue.Dialogue, priority: Double, showsState: Bool, unread: Int?

    static let schemaName: String? = "Dialogue"
    static let fields: [JSONField<Self>] = [
        .computed("dialogue_id", \.dialogue.id, .anyName),
        // Rounded to three decimal places.
        .computed("priority", { Double(Int($0.priority * 1_000 + 0.5)) / 1_000 }, .number(0...10)),
        .computed("last_interaction_at", \.dialogue.lastMs, .time),
        .computed("importance", \.dialogue.importance, .number(0...10)),
        .computed("deadline_at", \.dialogue.deadlineMs, .optional(.time)),
        .computed("relation", \.dialogue.relation, .number(0...1)),
        .computed("unread", \.unread, .optional(.count), "For a chat: the messages that the agent has not read.")
            .omittingNull,
        .computed("state", { $0.showsState ? $0.dialogue.state : nil }, .optional(.json)),
    ]
}

struct AttentionView: JSONView {
    let agent: Name, queue: AttentionQueue, focused: DialogueView??, dialogues: [DialogueView]

    static let schemaName: String? = "Attention"
    static let fields: [JSONField<Self>] = [
        .computed("agent_id", \.agent, .anyName), .computed("current_focus", \.queue.focus?.id, .optional(.anyName)),
        .computed("dialogue", \.focused, .optional(.nullable(.record))),
        .computed("attention_queue", \.dialogues, .record),
        .computed("updated_at", \.queue.updatedMs, .optional(.time)),
    ]
}
