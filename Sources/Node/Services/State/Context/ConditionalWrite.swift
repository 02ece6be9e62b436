import CRDT
import Engine
import JSON
import ServiceKit

/// A conditional write, which counts once a majority has stored it and has no rival.
///
/// A coordinator checks conditions only with the majority's lease, so it has every write that has succeeded before. But it
/// may be cut off before its own write spreads, and its successor then accepts the same condition. So the client's node waits
/// for a majority. By then it has any rival that a majority has stored first (`Quorum.majority`), and at most one of the two
/// clients learns of a success. The write's event carries this record, by which nodes recognize rivals.
struct ConditionalWrite: JSONRecord, Equatable {
    /// The response that the client gets if its write counts.
    private struct Proposal: JSONRecord {
        var key = Contexts.Key(), write = ConditionalWrite()
        var status = 0, stamp: HybridTimestamp?, tag: HybridTimestamp?, body = JSONValue.null

        static let fields: [JSONField<Self>] = [
            .inline(\.key), .required("write", \.write, .record), .required("status", \.status, .count),
            .ifSet("stamp", \.stamp, .stamp), .ifSet("tag", \.tag, .stamp), .field("body", \.body, .json),
        ]
    }

    /// Its name in the `data` of the event.
    static let field = "condition"
    /// How many of the newest events with the key's name are searched for a rival.
    private static let searchedEvents = 1_024

    /// The stamps of the version against which the condition was checked, and of the write.
    var checked = HybridTimestamp.never, written = HybridTimestamp.never

    static let fields: [JSONField<Self>] = [
        .required("checked", \.checked, .stamp), .required("written", \.written, .stamp),
    ]

    /// The stamp of the key's last write or deletion. Without either, there has been none that a member might lack.
    static func version(of key: Contexts.Key, _ tx: borrowing Transaction) -> HybridTimestamp {
        tx.documents.write(to: key.field.name, of: key.document)?.stamp
            ?? HybridTimestamp(time: tx.cluster.stability.settledMs << 16, replica: ReplicaID(0))
    }

    /// Holds the coordinator's response back until `confirm` returns it.
    func propose(_ response: Response<Contexts.EntryView>, about key: Contexts.Key, _ tx: inout Transaction)
        throws(NodeError) -> Response<Contexts.EntryView>
    {
        guard !tx.cluster.isOnlyMember, case .reply(let head, let body) = response.outcome else { return response }
        let proposal = Proposal(
            key: key, write: self, status: Int(head.status), stamp: head.stamp, tag: head.tag,
            body: (try? JSONValue(body)) ?? .null)
        return .proposed(proposal.json)
    }

    /// The response at the client's node; nil until a majority has stored the write.
    static func confirm<Body>(_ json: JSONValue, _ tx: inout Transaction) throws(NodeError) -> Response<Body>? {
        let proposal = try Proposal(json: json, .stored)
        guard tx.cluster.isStoredByMajority(proposal.write.written) else { return nil }
        guard !proposal.write.hasRival(for: proposal.key, tx) else {
            throw NodeError(
                .outcomeUnknown,
                "two coordinators have accepted conditional writes to key \(proposal.key.name.shown) at once, and the later one "
                    + "counts; read the key")
        }
        guard proposal.status != 204 else { return .noContent(stamp: proposal.stamp) }
        return .other(Reply(status: UInt16(proposal.status), stamp: proposal.stamp, tag: proposal.tag), proposal.body)
    }

    /// Whether another coordinator has accepted a write to the key, and neither has checked the other's.
    private func hasRival(for key: Contexts.Key, _ tx: borrowing Transaction) -> Bool {
        let (name, topic) = (key.name.canonical, JSONText.canonical(Contexts.topic(of: key.namespace)))
        for position in tx.events.index.candidates(trace: name.span.bytes, most: Self.searchedEvents)
        where tx.events.holds(position) {
            let stamp = tx.events.stamp(at: position)
            guard stamp > checked, stamp.replica != written.replica else { continue }
            let isOfKey = tx.events.read(at: position, for: .node) { json in
                EventView(json).map {
                    json.extracting($0.address).isEqual(to: topic) && json.extracting($0.correlation).isEqual(to: name)
                }
            }
            if isOfKey == true, let other = Self(at: position, tx), other.written > checked, other.checked < written {
                return true
            }
        }
        return false
    }
}

extension ConditionalWrite {
    /// That of the change event at a log position; nil if the write had no condition, or the event has left the memory.
    init?(at position: Int, _ tx: borrowing Transaction) {
        let json: JSONValue? = tx.events.read(at: position, for: .node) { tx.meter.parse($0)?["data"]?[Self.field] }
        guard let json, let write = try? Self(json: json, .stored) else { return nil }
        self = write
    }
}
