import Access
import CRDT
import Engine
import JSON
import ServiceKit

extension Workflows {
    /// A reconciler for documents with an `Ownership`. Before `decide`, it notes the owners' tokens, and reports the
    /// callers who have lost the name in a merge.
    static func reconciler(
        ofOwned kind: DocumentKind, queue: @escaping Reconciler<Self>.Queue,
        decide: @escaping @Sendable (inout Self, Name, _ dueMs: UInt64?, inout Transaction) throws -> NextCheck
    ) -> Reconciler<Self> {
        Reconciler<Self>(queue: queue) { (service, name, tx) -> Reconciler<Self>.Finding<(Name, [Ownership])> in
            let owners = try Ownership.all(kind, name, tx)
            let tokens = owners.compactMap(\.author.token)
            service.ownerTokens[kind.name(name)] = tokens.isEmpty ? nil : tokens
            return .undecided((name, owners))
        } decide: { service, found, dueMs, tx in
            let (name, owners) = found
            let document = kind.name(name)
            for (key, conflict) in conflicts(among: owners, of: document) where !tx.isReported(key, in: document) {
                guard tx.coordinates(document) else { return NextCheck(atMs: nil, isLive: true) }
                // A failed report must not stop a schedule. It is retried with the next decision.
                try? tx.report(conflict, in: document, as: key)
            }
            return try decide(&service, name, dueMs, &tx)
        }
    }

    private static func conflicts(among owners: [Ownership], of document: String) -> [(key: String, Conflict)] {
        guard let kept = Ownership(among: owners) else { return [] }
        return owners.filter { $0.definedAt != kept.definedAt }.map { lost in
            let conflict = Conflict(
                kind: .doubleDefinition, subject: document, detail: "author", kept: kept.author.name.text,
                lost: lost.author.name.text)
            return ("\(lost.takenAt)", conflict)
        }
    }
}
