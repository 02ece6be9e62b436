import CRDT
import Engine
import JSON
import ServiceKit

/// Reports each further creation of a chat's id, and marks the chats that have lost the id.
///
/// Readers do not wait for the mark (`ChatIdentity`). It only keeps a renamed chat from getting its old id back when the
/// holder is deleted.
package struct ChatRenames: Service, ~Copyable {
    package static let declarations = Declarations(containerKinds: [.chatID])
    package static let exports: [ExportRule] = [.omitted(.chatID, "the import of a chat lists it under its id again")]
    package static let reconcilers: [Reconciler<Self>] = [
        Reconciler(queue: { $1(&$0.ids) }) { _, id, _, tx in try settle(id, &tx) }
    ]

    private var ids = ReconcileQueue(.chatID)

    package init() {}

    package static let interests = Interests(documents: [.chat])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        // Sealing a creation can separate it from the others.
        guard case .document(.chat, let key) = change else { return }
        let id = ChatKey(key).id
        if tx.documents.fieldCount(of: DocumentKind.chatID.name(id)) > 1 { ids.recheck(id) }
    }

    private static func settle(_ id: Name, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let chats = ChatIdentity.all(at: id, in: tx.documents)
        guard chats.contains(where: { $0.isRenamed || !$0.merged.isEmpty }) else { return .onChange }
        guard tx.cluster.coordinator(of: DocumentKind.chatID.name(id), preferred: nil) == tx.cluster.me else {
            return NextCheck(atMs: nil, isLive: true)
        }
        for chat in chats {
            for key in chat.merged { try report(key, losingTo: chat, outcome: "merged", &tx) }
            guard chat.isRenamed, try Chat.Field.renamed.value(of: chat.key, tx) == nil else { continue }
            try tx.atomically { tx in
                try tx.put(DocumentKind.chat.name(chat.key), [Chat.Field.renamed.set(true)] + chat.sealing)
                try Chats.publishUpdate(of: chat.id, "chat_renamed", nil, by: nil, [("old_id", .name(id))], &tx)
                try report(chat.key, losingTo: chats.first { !$0.isRenamed }, outcome: "renamed", &tx)
            }
        }
        return NextCheck(atMs: nil, isLive: true)
    }

    private static func report(
        _ key: Name, losingTo winner: ChatIdentity?, outcome: String, _ tx: inout Transaction
    ) throws(NodeError) {
        // A key can be used again after a deletion, so the report names the time of creation too.
        let report = "\(outcome)/\(try Chat.Field.createdMs.value(of: key, tx) ?? 0)"
        guard let winner, !tx.isReported(report, in: DocumentKind.chat.name(key)) else { return }
        func creation(_ key: Name, _ tx: borrowing Transaction) throws(NodeError) -> String {
            "\(ChatKey(key).taggedName), created by \(try Chat.Field.creator.value(of: key, tx) ?? "")"
        }
        let conflict = Conflict(
            kind: .doubleCreation, subject: DocumentKind.chat.name(winner.address), detail: outcome,
            kept: try creation(winner.key, tx), lost: try creation(key, tx))
        try tx.report(conflict, in: DocumentKind.chat.name(key), as: report)
    }
}
