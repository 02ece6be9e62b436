import CRDT
import Engine
import JSON

/// Distinguishes a task or execution from the deleted ones that had its id. Work under a new id has none.
///
/// Agents and partitioned nodes may still act on the deleted work. So each incarnation has fencing tokens of its own,
/// and a write counts only for the incarnation that its writer knew.
///
/// It is a hash of the deletion's stamp, so nodes that accept the same request concurrently agree on it. It is stored
/// with the work, which can outlive the tombstone.
package struct WorkIncarnation: Hashable, Sendable, JSONRepresentable {
    private let hash: UInt64

    package static let jsonType = JSONType<String>.text.converting(
        expecting: "a hash", read: { UInt64($0, radix: 36).map { WorkIncarnation(hash: $0) } }, write: { $0.text })

    fileprivate init(hash: UInt64) { self.hash = hash }

    package static func field(of kind: DocumentKind) -> Stored<WorkIncarnation> {
        Stored(kind, "incarnation", jsonType)
    }

    package var text: String { String(hash, radix: 36) }
    package var firstToken: FencingToken { FencingToken(firstOfSeries: hash) }
    /// The member that the `data` of the work's events has.
    package var eventField: (key: String, value: JSONValue) { ("incarnation", json) }
}

extension Transaction {
    /// The incarnation of a task or execution; also nil if its details are lost. It throws to wait for the disk.
    package func incarnation(of kind: DocumentKind, _ id: Name) throws(NodeError) -> WorkIncarnation? {
        let field = WorkIncarnation.field(of: kind)
        guard let moved = try MovedDetails(of: kind.name(id), self) else { return try field.value(of: id, self) }
        do throws(NodeError) { return try field.value(in: moved.fields(self)) } catch {
            guard error == .blobIsSlow else { return nil }
            throw error
        }
    }

    /// Creates the document of a task or execution, with an `WorkIncarnation` if its name has a tombstone.
    package mutating func createWork(
        _ kind: DocumentKind, _ id: Name, _ changes: [DocumentMap.Change], for owner: Owner? = nil
    ) throws(NodeError) -> (stamp: HybridTimestamp, incarnation: WorkIncarnation?) {
        let document = kind.name(id)
        return try atomically { tx in
            let stamp = try tx.create(document, changes, for: owner)
            guard let removal = tx.documents.lastRemoval(of: document) else { return (stamp, nil) }
            let incarnation = WorkIncarnation(hash: XXH64.avalanche(removal.time ^ removal.replica.rawValue))
            try tx.put(document, [WorkIncarnation.field(of: kind).set(incarnation)], for: owner)
            return (stamp, incarnation)
        }
    }
}

extension JSONField {
    /// The field by which clients tell incarnations apart.
    package static func incarnation(_ get: @escaping @Sendable (Record) -> WorkIncarnation?) -> Self {
        .computed(
            "incarnation", get, .optional(.record), "Set if deleted work had the same id. It differs for each reuse."
        ).omittingNull
    }
}
