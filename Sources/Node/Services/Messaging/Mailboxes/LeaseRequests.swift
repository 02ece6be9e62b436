import CRDT
import Engine
import JSON
import ServiceKit

extension JSONType where Value == String {
    fileprivate static var leaseName: Self { .text(bytes: 1...MessageLeases.maximumNameBytes) }
}

extension JSONField {
    fileprivate static func duration(_ path: Path<Int>) -> Self {
        field("lease_ms", path, .integer(100...MessageLeases.maximumMs), "How long the messages stay hidden.")
    }
}

struct LeaseTerms: JSONRecord {
    static let defaultMs = 30_000

    var id = "", holder: String?, durationMs = LeaseTerms.defaultMs

    static let fields: [JSONField<Self>] = [
        .required("lease", \.id, .leaseName, "A new id for each batch. A repeated request returns the same messages."),
        .field(
            "holder", \.holder, .optional(.leaseName),
            "A name for the client. The request first acknowledges this holder's other leases."),
        .duration(\.durationMs),
    ]
}

struct LeaseRequest: TakeInput {
    var path = MailboxPath(), asked = LeaseTerms(), type: Name?, most = Paging.defaultLimit, waitMs = 0
    var terms: LeaseTerms? { asked }

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .inline(\.asked), .messageType("type", \.type),
        .field("max", \.most, .integer(1...Int.max), "The maximum number of messages, up to the size of a mailbox."),
        .waitMs(\.waitMs),
    ]

    func mailbox(_ tx: borrowing Transaction) throws(NodeError) -> Name { try Mailboxes.key(of: path.agent) }

    static func output(_ messages: Mailboxes.Messages, from mailbox: Mailbox?) -> Leased {
        let total = mailbox?.dropped ?? 0
        return Leased(messages: messages, dropped: max(0, total - (mailbox?.reportedDrops ?? 0)), droppedTotal: total)
    }
}

struct Renewal: JSONRecord {
    var path = MailboxPath(), lease = "", durationMs = LeaseTerms.defaultMs

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .required("lease", \.lease, .leaseName, "The id of a lease, or its holder."),
        .duration(\.durationMs),
    ]
}

struct Acknowledgement: JSONRecord {
    var path = MailboxPath(), lease: String?, stamps: [HybridTimestamp]?, droppedTotal: Int?

    static let fields: [JSONField<Self>] = [
        .inline(\.path), .field("lease", \.lease, .optional(.leaseName), "The id of a lease, or its holder."),
        .field(
            "stamps", \.stamps, .optional(.list(of: .stamp)),
            "Acknowledges only the messages with these stamps, and returns the rest of the lease to the mailbox."),
        .field("dropped_total", \.droppedTotal, .optional(.count), "From a lease. Marks its `dropped` as seen."),
    ]

    func validate() throws(NodeError) {
        guard lease == nil, stamps == nil, droppedTotal == nil else { return }
        throw .invalid(field: "lease", "required, the id of the lease whose messages are done")
    }
}

// MARK: - Responses

struct Leased: JSONView {
    let messages: Mailboxes.Messages, dropped: Int, droppedTotal: Int

    static let fields: [JSONField<Self>] = [
        .computed("messages", \.messages, .record),
        .computed("dropped", \.dropped, .count, "Dropped messages of which no receiver has acknowledged the loss."),
        .computed("dropped_total", \.droppedTotal, .count, "All messages that the mailbox has dropped."),
    ]
}

struct Renewed: JSONView {
    let leases: [String], messages: Int

    static let fields: [JSONField<Self>] = [
        .computed("leases", \.leases, .list(of: .text), "The ids of the renewed leases."),
        .computed("messages", \.messages, .count, "The number of messages that they still hold."),
    ]
}

struct Acknowledged: JSONView {
    let acknowledged: Int, returned: Int

    static let fields: [JSONField<Self>] = [
        .computed("acked", \.acknowledged, .count), .computed("returned", \.returned, .count),
    ]
}
