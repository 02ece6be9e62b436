import CRDT
import Chats
import Engine
import JSON
import ServiceKit

/// Attention queues (docs/reference/agents.md): each agent has a queue of dialogues, most urgent first.
package struct Attention: Service, ~Copyable {
    package static let declarations = Declarations(reportedFields: [.attention: .all])

    /// The size limit of an agent's queue. Each request reads all of it.
    private static let maximumBytes = 2 << 20

    package init() {}

    /// Throws if the agent is unknown or the caller is a different agent.
    static func check(_ agent: Name, _ tx: borrowing Transaction) throws(NodeError) {
        try tx.agents.check(agent)
        try tx.caller.check(is: agent)
    }

    /// Writes the dialogue fields that are present in the request. Null resets a field to its default.
    static func set(_ draft: DialogueDraft, _ tx: inout Transaction) throws(NodeError) -> Response<AttentionView> {
        let (agent, id) = (draft.path.agent, draft.path.dialogue)
        try check(agent, tx)
        let queue = try AttentionQueue(of: agent, tx)
        let known = queue[id]
        guard known != nil || queue.dialogues.count < AttentionQueue.maximum else {
            throw .conflict(
                "the limit of \(AttentionQueue.maximum) dialogues for \(agent.shown) is reached; delete one with "
                    + "DELETE /api/agents/{agent_id}/attention/{dialogue_id}")
        }
        let dialogue = draft.settings.applied(to: known ?? AttentionQueue.Dialogue(id, lastMs: tx.nowMs))
        let unread = try unreadCounts(of: agent, in: queue.dialogues.map(\.id) + [id], &tx)
        var reply = Reply(status: known == nil ? 201 : 200)
        if dialogue != known {
            let (name, changes) = (DocumentKind.attention.name(agent), [dialogue.change])
            try tx.checkSize(of: name, after: changes, atMost: maximumBytes, "an attention queue")
            reply.stamp = try tx.putOrCreate(name, changes)
        }
        return .with(reply, try show(agent, unread, tx))
    }

    /// Replaces the whole queue. Only the dialogues that differ are written.
    static func replace(_ draft: AttentionDraft, _ tx: inout Transaction) throws(NodeError) -> Response<AttentionView> {
        let agent = draft.path.agent
        try check(agent, tx)
        let queue = try AttentionQueue(of: agent, tx)
        let unread = try unreadCounts(of: agent, in: draft.dialogues.map(\.id), &tx)
        var old = Dictionary(uniqueKeysWithValues: queue.dialogues.map { ($0.id, $0) })
        var changes: [DocumentMap.Change] = []
        for entry in draft.dialogues {
            let known = old.removeValue(forKey: entry.id)
            let dialogue = entry.settings.applied(
                to: AttentionQueue.Dialogue(entry.id, lastMs: known?.lastMs ?? tx.nowMs))
            if dialogue != known { changes.append(dialogue.change) }
        }
        changes += old.keys.sorted().map { AttentionQueue.table[$0].unset }
        let hasNewFocus = draft.focus != queue.focus?.id
        if hasNewFocus {
            changes.append(draft.focus.map(AttentionQueue.focusField.set) ?? AttentionQueue.focusField.unset)
        }
        guard !changes.isEmpty else { return .ok(try show(agent, unread, tx)) }
        let name = DocumentKind.attention.name(agent)
        try tx.checkSize(of: name, after: changes, atMost: maximumBytes, "an attention queue")
        let stamp = try tx.putOrCreate(name, changes)
        if hasNewFocus { try publishFocus(of: agent, &tx) }
        return .ok(try show(agent, unread, tx), stamp: stamp)
    }

    static func drop(_ id: Name, of agent: Name, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        try check(agent, tx)
        guard AttentionQueue.has(id, agent, tx) else {
            throw .notFound(
                "\(agent.shown) has no dialogue \(id.shown); GET /api/agents/{agent_id}/attention lists its dialogues")
        }
        let isFocus = AttentionQueue.focus(of: agent, tx) == id
        let changes = [AttentionQueue.table[id].unset] + (isFocus ? [AttentionQueue.focusField.unset] : [])
        let stamp = try tx.put(DocumentKind.attention.name(agent), changes)
        if isFocus { try publishFocus(of: agent, &tx) }
        return stamp
    }

    /// Saves the state of the focused dialogue, and moves the focus to the most urgent of the others.
    static func turnToNext(of agent: Name, state: JSONValue?, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp?
    {
        let (queue, hasState) = (try AttentionQueue(of: agent, tx), state != nil && state != .null)
        var changes: [DocumentMap.Change] = []
        if var left = queue.focus {
            (left.state, left.lastMs) = (state ?? left.state, tx.nowMs)
            changes.append(left.change)
        } else if hasState {
            throw .conflict(
                "\(agent.shown) has no current dialogue whose state could be saved; leave the state out")
        }
        let next = queue.ordered(at: tx.nowMs).first { $0.id != queue.focus?.id }
        if let next { changes.append(AttentionQueue.focusField.set(next.id)) }
        guard !changes.isEmpty else { return nil }
        let name = DocumentKind.attention.name(agent)
        // Check the size only when saving state, so that an agent with a full queue can still change its focus.
        if hasState { try tx.checkSize(of: name, after: changes, atMost: maximumBytes, "an attention queue") }
        let stamp = try tx.put(name, changes)
        if next != nil { try publishFocus(of: agent, &tx) }
        return stamp
    }

    private static func publishFocus(of agent: Name, _ tx: inout Transaction) throws(NodeError) {
        let view = try AgentView(existing: agent, tx)
        try view.publishStatus(before: view.status, by: tx.caller, &tx)
    }

    /// The unread counts of those dialogues that are chats; by default of the whole queue. It throws to wait for the archive,
    /// so call it before any write.
    static func unreadCounts(of agent: Name, in ids: [Name]? = nil, _ tx: inout Transaction) throws(NodeError) -> [Name:
        Int]
    {
        let dialogues = if let ids { ids } else { try AttentionQueue(of: agent, tx).dialogues.map(\.id) }
        return try tx.with(Chats.self) { try $0.unreadCounts(of: agent, in: dialogues, $1) }.mapValues(\.messages)
    }

    /// Renders an agent's attention queue. With `showsFocus`, the response has the focused dialogue and its saved state
    /// in a separate field, and omits the state from the queue's entries.
    static func show(_ agent: Name, _ unread: [Name: Int], showsFocus: Bool = false, _ tx: borrowing Transaction)
        throws(NodeError)
        -> AttentionView
    {
        let (queue, nowMs) = (try AttentionQueue(of: agent, tx), tx.nowMs)
        func show(_ dialogue: AttentionQueue.Dialogue, showsState: Bool) -> DialogueView {
            DialogueView(
                dialogue: dialogue, priority: dialogue.priority(at: nowMs), showsState: showsState,
                unread: unread[dialogue.id])
        }
        return AttentionView(
            agent: agent, queue: queue,
            focused: showsFocus ? .some(queue.focus.map { show($0, showsState: true) }) : nil,
            dialogues: queue.ordered(at: nowMs).map { show($0, showsState: !showsFocus) })
    }
}
