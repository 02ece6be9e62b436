import CRDT
import Engine
import JSON
import Mailboxes
import ServiceKit
import Work

/// The events and messages of deleted work.
///
/// No index leads from work to its messages or steps, so a search reads all candidates since the creation of the oldest work.
struct EventsOfWork: ErasureCriteria {
    struct Target: Sendable {
        let record: WorkErasure
        let field: String
        let deleted: HybridTimestamp
        /// Whether this is the last search for the record.
        let isFinal: Bool
    }

    private static let systemPrefix = Array("hypha.".utf8)

    let targets: [Target]
    let lookups: [SearchKey]
    private let byDocument: [String: [Target]]
    private let stamps: ClosedRange<HybridTimestamp>

    /// Nil without targets.
    init?(_ targets: [Target]) throws(NodeError) {
        guard let first = targets.map(\.record.created).min(), let last = targets.map(\.deleted).max() else {
            return nil
        }
        var messages = Filter.everySEMPEvent
        messages.kind = .message
        var keys = [SearchKey.filter(messages)]
        for topic in Workflows.workTopics { keys.append(.filter(try Filter(scope: nil, topic: topic))) }
        self.targets = targets
        byDocument = Dictionary(grouping: targets, by: \.record.document)
        stamps = first...max(first, last)
        lookups = keys
    }

    func floor(of lookup: SearchKey) -> HybridTimestamp { stamps.lowerBound }

    func mayInclude(_ kind: EventKind, _ address: RawSpan) -> Bool {
        let prefix = Self.systemPrefix
        return kind == .message
            || kind == .bus && address.byteCount > prefix.count
                && address.extracting(0..<prefix.count).isEqual(to: prefix)
    }

    func selects(_ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction) -> Bool {
        guard stamps.contains(stamp) else { return false }
        guard event.kind == .message else {
            guard let document = Workflows.document(reportedBy: event, json) else { return false }
            return !records(of: document, at: stamp, tx).isEmpty
        }
        guard let run = Mailboxes.run(ofMessage: json) else { return false }
        let sender = Name(canonical: json.extracting(event.agent))
        for kind in Workflows.workKinds {
            let deleted = records(of: kind.name(run), at: stamp, tx)
            guard deleted.contains(where: { $0.agents?.contains { $0 == sender } ?? true }) else { continue }
            // A task and an execution can have the same id, and a `run_id` does not say which one it means.
            return !Workflows.workKinds.contains { $0 != kind && tx.documents.exists($0.name(run)) }
        }
        return false
    }

    /// The deleted work that had this document at a stamp.
    private func records(of document: String, at stamp: HybridTimestamp, _ tx: borrowing Transaction) -> [WorkErasure] {
        guard let targets = byDocument[document] else { return [] }
        // If two nodes delete the same work, new work can take its id before the second deletion.
        let current = tx.documents.created(document) ?? .never
        return targets.filter { target in
            let created = target.record.created
            return created <= stamp && stamp <= target.deleted && (current <= created || stamp < current)
        }.map(\.record)
    }
}
