import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The messages that a task can receive, and their storage address.
struct MessageInbox: Equatable, Sendable {
    let queue: MessageQueue
    let address: TaskAddress
    /// Nil for a posted task, and for an execution as a whole.
    let step: Name?

    init(_ queue: MessageQueue, at address: TaskAddress, step: Name?) {
        (self.queue, self.address, self.step) = (queue, address, step)
    }

    /// The received messages that a restart of a line must not delete yet.
    func messagesToRetain(after line: JournalLine, _ tx: inout Transaction) -> [RetainedMessage] {
        guard !queue.isEmpty, !tx.cluster.isOnlyMember else { return [] }
        let (now, settledMs) = (tx.cluster.uniqueStamp(), tx.cluster.stability.settledMs)
        return queue.messagesToRetain(after: line, at: now) {
            $0.milliseconds < settledMs && tx.cluster.hasAllWrites(through: $0)
        }
    }

    /// Deletes the messages with these keys.
    func delete(_ keys: Set<Name>, _ tx: inout Transaction) throws(NodeError) {
        let (document, batchSize) = (address.document, 1_000)
        let changes = queue.changes(deleting: keys, under: address.prefix) {
            tx.documents.value(of: $0, in: document) != nil
        }
        for start in stride(from: 0, to: changes.count, by: batchSize) {
            try tx.put(
                document, Array(changes[start...].prefix(batchSize)), for: Owner(tx.documents.owner(of: document)))
        }
    }
}

/// A request that sends a message to a task or an execution.
struct NewMessage: JSONRecord {
    struct Receipt: JSONView {
        let id: Name

        static let fields: [JSONField<Self>] = [.computed("id", \.id, .anyName)]
    }

    /// With its entry, a message or an answer must fit into one commit.
    static let maximumBytes = 1 << 20

    private(set) var recipient: Name = ""
    private var id: Name?, topic: Name = "", data = JSONValue.null

    static let fields: [JSONField<Self>] = [
        .required("id", \.recipient, .anyName, "The recipient's id."),
        .field("data", \.data, .json, "The value that `receive` returns."),
        .field("topic", \.topic, .name(bytes: 0...Name.maximumBytes), "Only a `receive` with the same topic takes it."),
        .ifSet("id", \.id, .name(bytes: 1...128), "With your own id, the request is safe to repeat."),
    ]

    static let statuses: KeyValuePairs = [
        201: "The message is stored.", 200: "This message was sent before.", 404: "The recipient is unknown.",
        409: "The recipient has ended or cannot receive messages, or another message has this id.",
        503: "The recipient's coordinator did not respond.", 507: "The recipient has too many unread messages.",
    ]

    init() {}

    /// Messages go to the coordinator of the recipient's document, so that they have one order wherever they arrive.
    /// Another node may take over only if a second copy would be recognized.
    func coordinator(of document: String, _ incarnation: WorkIncarnation?, _ tx: borrowing Transaction)
        throws(NodeError) -> Coordinator
    {
        var coordinator = Coordinator(tx.coordinator(of: document), of: "the messages of \(recipient.shown)")
        (coordinator.failsOver, coordinator.fallsBack) = (id != nil, id != nil)
        return try coordinator.bound(to: incarnation, of: recipient, tx)
    }

    /// Stores the message, unless it was sent before.
    ///
    /// - Parameter admit: Gets the value and the name of the new field, and may refuse it.
    func store(
        in inbox: MessageInbox, _ tx: inout Transaction,
        admit: ([UInt8], String, borrowing Transaction) throws -> Void
    ) throws -> Response<Receipt> {
        var message = WorkMessage()
        (message.id, message.step) = (id ?? Name(tx.newID().text), inbox.step)
        (message.topic, message.data) = (topic.isEmpty ? nil : topic, data)
        (message.stamp, message.sentMs) = (tx.cluster.uniqueStamp(), tx.nowMs)
        guard try !inbox.queue.isRepetition(message) else { return .ok(Receipt(id: message.id)) }
        let (field, value) = (inbox.address.prefix + message.key.text, message.encoded())
        let weight = Meter.steps(toParse: value.span.bytes)
        guard value.count <= Self.maximumBytes, weight <= MessageQueue.maximumUnreadWeight else {
            throw NodeError(.tooLarge, "the message has more than 1 MiB or 125,000 values; pass its data as a blob")
        }
        try inbox.queue.checkCapacity(forWeight: weight, of: recipient.shown)
        try admit(value, field, tx)
        let stamp = try tx.put(inbox.address.document, [.set(field: field, value: value)])
        return .created(Receipt(id: message.id), stamp: stamp)
    }
}

extension TaskState {
    /// The outcome of an open `receive` or `question`; nil if there is no message or answer for it.
    ///
    /// - Parameter taken: The messages that other outcomes of the same commit have consumed.
    func inboxOutcome(of operation: JournalLine.Operation, taken: Set<Name>) -> JournalEntry? {
        guard operation.entry.kind == .receive else {
            // The agent of a reported question does not collect. See `TaskQuestions.closeReportedQuestion`.
            return operation.entry.reportToken == nil ? record.outcome(ofQuestion: operation.entry) : nil
        }
        let (inbox, consumed) = (inbox, record.line.consumed)
        let message = inbox.queue.next(for: operation, of: inbox.step) { taken.contains($0) || consumed.contains($0) }
        guard let message else { return nil }
        var outcome = JournalEntry(operation.entry.name, .receive, .completed)
        (outcome.value, outcome.consumed) = (message.data == .null ? nil : message.data, [message.key])
        return outcome
    }
}
