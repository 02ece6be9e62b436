import CRDT
import Chats
import Engine
import JSON
import Kit

/// What agents attend to (docs/guides/agents.md): for each agent a queue of dialogues, the most urgent first.
package struct Attention: Service {
    package typealias Request = AttentionRequest

    package static let declarations = Declarations(reportedFields: [.attention: .all])

    /// The most bytes of an agent's queue. Each request reads all of it.
    private static let maximumBytes = 2 << 20

    package init() {}

    package mutating func answer(
        _ request: AttentionRequest, _ call: Call, _ body: RawSpan, _ chats: inout Chats, _ tx: inout Transaction
    ) throws(NodeError) {
        let agent = request.agent
        if request.traits.kind == .write { try tx.cluster.checkWritable() }
        try tx.agents.check(agent)
        try tx.caller.check(is: agent)
        var (reply, showsFocus) = (Reply(status: 200), false)
        switch request {
        case .queue: break
        case .set(_, let dialogue): reply = try set(dialogue, of: agent, body, &tx)
        case .drop(_, let dialogue):
            let stamp = try drop(dialogue, of: agent, by: tx.caller, &tx)
            return reaction.reply(call.id, Reply(status: 204, stamp: stamp))
        case .next:
            reply.stamp = try turnToNext(of: agent, by: tx.caller, body, &tx)
            showsFocus = true
        }
        reaction.reply(
            call.id, reply, show(agent, showsFocus: showsFocus, &chats, tx, nowMs: tx.nowMs))
    }

    // MARK: - Writing

    /// Writes the members of a dialogue that the body names; null stands for the default. The others stay as they are.
    private func set(
        _ id: String, of agent: String, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> Reply {
        guard (1...Name.maximumBytes).contains(id.utf8.count) else {
            throw .invalid("dialogue_id: must have 1 to \(Name.maximumBytes) bytes")
        }
        let (body, queue) = (try RequestBody(bytes), AttentionQueue(of: agent, tx))
        let (known, standard) = (queue[id], AttentionQueue.Dialogue(id))
        guard known != nil || queue.dialogues.count < AttentionQueue.maximum else {
            throw .conflict(
                "\(agent.shown) has \(AttentionQueue.maximum) dialogues already; drop one with DELETE "
                    + "/api/agents/{agent_id}/attention/{dialogue_id}")
        }
        var dialogue = known ?? standard
        if body.isNull("importance") { dialogue.importance = standard.importance }
        if body.isNull("deadline") { dialogue.deadlineMs = nil }
        if body.isNull("relation") { dialogue.relation = standard.relation }
        if body.isNull("state") { dialogue.state = .null }
        dialogue.importance = try body.double("importance", 0...10) ?? dialogue.importance
        dialogue.deadlineMs = try body.moment("deadline") ?? dialogue.deadlineMs
        dialogue.relation = try body.double("relation", 0...1) ?? dialogue.relation
        dialogue.lastMs = try body.moment("last_interaction") ?? known?.lastMs ?? tx.nowMs
        dialogue.state = body["state"] ?? dialogue.state
        var reply = Reply(status: known == nil ? 201 : 200)
        if dialogue != known {
            let (name, changes) = (DocumentKind.attention.name(agent), [dialogue.change])
            try tx.checkSize(of: name, after: changes, atMost: Self.maximumBytes, "an attention queue")
            reply.stamp = try tx.putOrCreate(name, changes)
        }
        return reply
    }

    private func drop(
        _ id: String, of agent: String, by caller: Caller, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let queue = AttentionQueue(of: agent, tx)
        guard queue[id] != nil else {
            throw .notFound("\(agent.shown) has no dialogue \(id.shown) here; GET its attention for those it has")
        }
        let isFocus = queue.focus?.id.isSame(as: id) ?? false
        let changes = [AttentionQueue.dialoguePrefix + id] + (isFocus ? [AttentionQueue.focusField] : [])
        let stamp = try tx.put(DocumentKind.attention.name(agent), changes.map { .unset(field: $0) })
        if isFocus { try publishFocus(of: agent, by: caller, &tx) }
        return stamp
    }

    /// Keeps the state of the dialogue that the agent leaves, and turns to the most urgent of the others.
    private func turnToNext(
        of agent: String, by caller: Caller, _ bytes: RawSpan, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp? {
        let (body, queue) = (try RequestBody(bytes, mayBeEmpty: true), AttentionQueue(of: agent, tx))
        let nowMs = tx.nowMs
        var changes: [DocumentMap.Change] = []
        if var left = queue.focus {
            left.state = body.isNull("state") ? .null : body["state"] ?? left.state
            left.lastMs = nowMs
            changes.append(left.change)
        } else if body["state"] != nil {
            throw .conflict(
                "\(agent.shown) attends to nothing yet, so there is nothing whose state could be saved; ask without it")
        }
        let next = queue.ordered(at: nowMs).first { !($0.dialogue.id.isSame(as: queue.focus?.id ?? "")) }?.dialogue
        if let next {
            changes.append(.set(field: AttentionQueue.focusField, value: JSONValue.string(next.id).encoded()))
        }
        guard !changes.isEmpty else { return nil }
        let name = DocumentKind.attention.name(agent)
        // An agent with a full queue can still move on.
        if body["state"] != nil {
            try tx.checkSize(of: name, after: changes, atMost: Self.maximumBytes, "an attention queue")
        }
        let stamp = try tx.put(name, changes)
        if next != nil { try publishFocus(of: agent, by: caller, &tx) }
        return stamp
    }

    private func publishFocus(
        of agent: String, by caller: Caller, _ tx: inout Transaction
    ) throws(NodeError) {
        let view = try tx.agent(agent)
        try tx.publishStatus(of: view, before: view.status, by: caller)
    }

    // MARK: - Showing

    /// The queue. With `showsFocus` only the dialogue that the agent attends to comes with its state.
    private func show(
        _ agent: String, showsFocus: Bool, _ chats: inout Chats, _ tx: borrowing Transaction, nowMs: UInt64
    ) -> JSONValue {
        let queue = AttentionQueue(of: agent, tx)
        func show(_ dialogue: AttentionQueue.Dialogue, _ priority: Double, showsState: Bool) -> JSONValue {
            var members: [(key: String, value: JSONValue)] = [
                ("dialogue_id", .string(dialogue.id)),
                // More digits would only be noise.
                ("priority", .number("\(Double(Int(priority * 1_000 + 0.5)) / 1_000)")),
                ("last_interaction", .time(dialogue.lastMs)), ("importance", .number("\(dialogue.importance)")),
                ("deadline", dialogue.deadlineMs.map { .time($0) } ?? .null),
                ("relation", .number("\(dialogue.relation)")),
            ]
            if tx.may(.read, .chat, dialogue.id), let unread = chats.unreadCount(of: agent, in: dialogue.id, tx)
            {
                members.append(("unread", .number(unread)))
            }
            if showsState { members.append(("state", dialogue.state)) }
            return .object(members)
        }
        var members: [(key: String, value: JSONValue)] = [
            ("agent_id", .string(agent)), ("current_focus", .optional(queue.focus?.id)),
        ]
        if showsFocus {
            members.append(
                ("dialogue", queue.focus.map { show($0, $0.priority(at: nowMs), showsState: true) } ?? .null))
        }
        let dialogues = queue.ordered(at: nowMs).map { show($0.dialogue, $0.priority, showsState: !showsFocus) }
        members.append(("attention_queue", .array(dialogues)))
        members.append(("last_updated", queue.updatedMs.map { .time($0) } ?? .null))
        return .object(members)
    }
}
