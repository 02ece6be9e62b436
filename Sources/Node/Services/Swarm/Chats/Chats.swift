import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Chats, their members and their messages (docs/reference/chats.md).
///
/// A chat's settings and members are a replicated document, its messages are events in the log, and its receipts are a
/// second document. Any node accepts a message without coordination, so a removed member can still post on the other
/// side of a partition. Such messages are kept, but only admins see them. Requests are served from a `ChatIndex` that
/// each node derives from the documents and the log. `ChatIdentity` tells chats with one id apart, and `Turns` decides
/// who may speak.
package struct Chats: Service, ~Copyable {
    /// A chat member: its participant number and its role.
    typealias Member = (participant: Int, role: ChatRole)

    package static let declarations = Declarations(
        erasableFields: [.chat: .only([Chat.Field.topic.name])],
        reportedFields: [.chat: .except([Chat.Field.members.prefix])],
        clientFields: [
            .chat: ClientFields(
                .only([Chat.Field.topic.name, Chat.Field.join.name, Chat.Field.processor.name]), interpret: interpret)
        ],
        reports: [Report(eventsTopic, on: .chat), Report("Messages", on: .chat)],
        interpretations: [.chat: { $0.withChatID.asRoleOfRemoved }],
        isChatMember: { ChatIdentity.containing($1, in: $2)?.lists($0, in: $2) ?? false },
        limits: [
            CountLimit(
                "chats", ChatIndex.maximum, ceiling: ChatIndex.maximum, of: [.chat],
                remedy: "delete some with DELETE /api/chats/{id}")
        ])
    /// The topic on which changes to chats are published.
    static let eventsTopic = "ChatEvents"

    var index = ChatIndex()
    /// Chats whose documents have changed since they were last read.
    private var stale = StaleDocuments()
    /// New messages whose senders appear not to be members. They are checked again after stale chats are reloaded.
    private var suspects: [AppliedEvent] = []
    /// Participants that sent messages after another node had removed them.
    private var conflicts: [Conflict] = []
    var processing = MessagesInProcess()
    /// When the next batch of delivery receipts is due, and the earliest time that the rate limit allows for a batch.
    var receiptsDue: Instant?
    var nextReceipts: Instant?
    var counters = (forbidden: 0, shown: 0, receipts: 0, afterRemoval: 0)

    package init() {}

    /// Runs a handler with an up-to-date index, and counts forbidden requests.
    mutating func serving<Result>(
        _ tx: inout Transaction, _ handler: (inout Chats, inout Transaction) throws -> Result
    ) throws -> Result {
        refresh(tx)
        do { return try handler(&self, &tx) } catch {
            if NodeError(error).status == 403 { counters.forbidden += 1 }
            throw error
        }
    }

    // MARK: - Following the log

    package var followedEvents: EventKinds { .chat }

    package static let interests = Interests(
        documents: [.chat, .chatID, .chatChanges, .receipts, .agent], occurrences: [.output, .requests, .history])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.chat, let key), .document(.chatID, let key), .document(.chatChanges, let key):
            stale.note(key)
            tx.wake(Self.news(at: ChatKey(key).id))
        case .document(.receipts, let key): index.noteReceipts(key)
        case .document(.agent, let key): index.note(key, isAgent: tx.agents.exists(key))
        case .document: break
        case .event(let event):
            guard event.kind == .chat else { break }
            if !stale.isEverything, index.file(event.position, event.view, tx) { suspects.append(event) }
            let address = tx.events.readHistory(at: event.position, for: .node) {
                Name(canonical: $0.extracting(event.view.address))
            }
            if let address { tx.wake(Self.news(at: address)) }
        case .everything: stale.noteEverything()
        }
    }

    /// Reloads the documents that have changed.
    mutating func refresh(_ tx: borrowing Transaction) {
        guard !stale.isEmpty else { return }
        let (keys, isEverything) = stale.take()
        if isEverything { return index.readAll(tx) }
        var changes: [(chat: Int, changed: [Int])] = []
        for key in keys { changes += index.read(key, tx) }
        for (chat, changed) in changes {
            for participant in changed where index[chat][participant].membership?.isIn == false {
                noteLate(index[chat].lateMessages(of: participant), from: participant, in: chat)
            }
        }
    }

    /// Records a conflict for messages whose sender had been removed at another node.
    private mutating func noteLate(_ messages: Int, from participant: Int, in chat: Int) {
        guard messages > 0 else { return }
        counters.afterRemoval += messages
        conflicts.append(
            Conflict(
                kind: .spokeAfterRemoval, subject: DocumentKind.chat.name(index.id(of: chat)),
                detail: index[chat].name(of: participant).text, kept: "its messages, tagged after_removal", lost: ""))
    }

    /// Reads the writes that the current request has made to a chat.
    mutating func reload(_ key: Name, _ tx: borrowing Transaction) {
        stale.note(key)
        refresh(tx)
    }

    package static let background: [BackgroundWork<Self>] = [
        .serve { $0.refreshChats(&$1) },
        .record(wake: { $0.receiptsDue }) { $0.writeDeliveryReceipts(&$1) },
        .index(wake: { $0.processing.wake }) { $0.processing.removeOverdue($1.now) },
    ]

    private mutating func refreshChats(_ tx: inout Transaction) {
        // Reload the chats that have changed. After a snapshot, all chats must be reloaded, which is put off until a
        // request needs them, unless there is a partition whose conflicts must be detected.
        if !stale.isEverything || tx.cluster.partitionedSinceMs != nil { refresh(tx) }
        for event in suspects where !stale.isEverything && tx.events.holds(event.position) {
            guard let (chat, entry) = index.find(event.position, event.view, tx), index[chat].exists,
                !entry.isCopy, index[chat].isAfterRemoval(entry)
            else { continue }
            noteLate(1, from: Int(entry.sender), in: chat)
        }
        suspects.removeAll()
        for conflict in conflicts { tx.cluster.noteConflict(conflict) }
        conflicts.removeAll()
        if !stale.isEverything { index.compact(tx.events) }
    }

    package mutating func notice(_ occurrence: Occurrence, _ tx: inout Transaction) {
        switch occurrence {
        case .resuming(let session): resume(session, &tx)
        case .abandoned(let id): processing.remove(id)
        default: break
        }
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("chats", "Chats that exist.", index.count)
        out.gauge("chat_processing", "Messages waiting for a chat's processor.", processing.count)
        out.counter(
            "chat_processors_silent_total", "Messages to which no processor replied in time.", processing.silent)
        out.gauge("chat_messages", "Chat messages in the index, including duplicates.", index.messageCount)
        out.counter(
            "chat_messages_unfiled_total", "Messages not indexed because of the limit of chats or participants.",
            index.unfiled)
        out.counter("chat_messages_shown_total", "Chat messages broadcast to members' channels.", counters.shown)
        out.counter(
            "chat_after_removal_total", "Messages whose sender had been removed at another node.", counters.afterRemoval
        )
        out.counter("chat_forbidden_total", "Chat requests refused for lack of permission.", counters.forbidden)
        out.gauge(
            "chat_marks_pending", "Members with a delivery receipt to be written.",
            index.pendingReceipts.values.reduce(0) { $0 + $1.count })
        out.counter("chat_marks_total", "Read and delivery receipts written.", counters.receipts)
    }

    // MARK: - For other services

    /// The chat that the caller means by an id. Throws 404 if there is none, and 409 if it has been renamed.
    package static func identity(of id: Name, _ tx: borrowing Transaction) throws(NodeError) -> ChatIdentity {
        guard let chat = try ChatIdentity.resolving(id, for: tx.caller.participant, tx) else { throw .unknownChat(id) }
        return chat
    }

    package static func members(of identity: ChatIdentity, _ tx: borrowing Transaction) -> [Name] {
        let chat = Chat(key: identity.key, tx)
        return chat.members.map(chat.name)
    }

    /// The sorted ids of the chats of which an agent is a member.
    package mutating func chats(of agent: Name, _ tx: borrowing Transaction) -> [Name] {
        memberships(of: agent, tx).map(index.id)
    }

    /// The numbers of those chats.
    mutating func memberships(of agent: Name, _ tx: borrowing Transaction) -> [Int] {
        refresh(tx)
        return index.chats(of: agent).filter { index[$0].role(of: agent) != nil }
            .map { (id: index.id(of: $0), chat: $0) }.sorted { $0.id < $1.id }.map(\.chat)
    }

    /// Removes a retiring agent from its chats and publishes the changes.
    ///
    /// - Throws: 503 if the meter interrupts the work. A retry continues with the remaining chats.
    package mutating func retire(_ agent: Name, _ tx: inout Transaction) throws(NodeError) {
        for chat in memberships(of: agent, tx) {
            guard !tx.meter.isExhausted else {
                throw .unavailable("\(agent.shown) is still leaving its chats; repeat the request")
            }
            // Charge the CPU cost of removing the agent. It grows with the chat's size, because the write reloads all
            // participants.
            tx.meter.charge(steps: 600 + 20 * index[chat].participants.count)
            try take(agent, outOf: chat, .retired, by: nil, &tx)
        }
    }
}
