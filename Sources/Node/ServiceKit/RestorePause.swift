import CRDT
import Engine
import JSON

extension DocumentKind {
    /// The only document of this kind is that of `RestorePause`.
    package static let restore = DocumentKind(rawValue: "restore")
}

/// Holds back the work of a restored backup, which may have been done since (docs/operations/backup.md).
///
/// It is a point in time, and not a list. So it also covers work that arrives later with the backup of another node, and
/// never work that is begun after the restore. Each service asks before it hands out work of its own kind.
///
/// | field | value |
/// |---|---|
/// | `paused` | the hybrid time of the latest restore |
/// | `resumed` | the `paused` that an operator has ended |
package struct RestorePause: Sendable {
    package static let key: Name = "pause"
    package static let document = DocumentKind.restore.name(key)
    /// Tells a client why its work does not start.
    package static let reason = "a restore has paused it until an operator runs `hypha data resume`"

    private static let paused = Stored(.restore, "paused", .text)
    private static let resumed = Stored(.restore, "resumed", .text)

    private var pausedAt: UInt64 = 0
    private var resumedAt: UInt64 = 0

    package init(_ tx: borrowing Transaction) {
        guard tx.documents.exists(Self.document) else { return }
        pausedAt = (try? Self.paused.value(of: Self.key, tx)).flatMap { UInt64($0) } ?? 0
        resumedAt = (try? Self.resumed.value(of: Self.key, tx)).flatMap { UInt64($0) } ?? 0
    }

    package var isActive: Bool { pausedAt > resumedAt }

    /// Whether an operator has resumed the work of the latest restore.
    package var hasEnded: Bool { resumedAt > 0 && !isActive }

    /// Whether work from this hybrid time has to wait.
    package func holds(_ time: UInt64) -> Bool { isActive && time < pausedAt }

    /// Whether the work in a document has to wait.
    package func holds(document: @autoclosure () -> String, _ tx: borrowing Transaction) -> Bool {
        isActive && tx.documents.created(document()).map { holds($0.time) } ?? false
    }

    package static func begin(_ tx: inout Transaction) throws(NodeError) {
        _ = try tx.putOrCreate(document, [paused.set(String(tx.cluster.uniqueStamp().time))])
    }

    /// Returns the stamp of the write; nil if nothing is paused.
    package func end(_ tx: inout Transaction) throws(NodeError) -> HybridTimestamp? {
        isActive ? try tx.put(Self.document, [Self.resumed.set(String(pausedAt))]) : nil
    }
}
