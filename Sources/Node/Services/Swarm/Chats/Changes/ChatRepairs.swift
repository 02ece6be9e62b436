import CRDT
import Engine
import JSON
import ServiceKit

/// Undoes the void changes of chats, tells their authors, and removes the `ChatChanges` that every member has.
package struct ChatRepairs: Service, ~Copyable {
    package static let declarations = Declarations(containerKinds: [.chatChanges], erasableFields: [.chatChanges: .all])
    package static let exports: [ExportRule] = [.whole(.chatChanges).preparing { _ in [] }]
    package static let reconcilers: [Reconciler<Self>] = [
        Reconciler(queue: { $1(&$0.chats) }) { _, key, dueMs, tx in try settle(key, isDue: dueMs != nil, &tx) }
    ]

    private var chats = ReconcileQueue(.chatChanges)

    package init() {}

    private static func settle(_ key: Name, isDue: Bool, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let document = DocumentKind.chatChanges.name(key)
        guard tx.documents.exists(document) else { return .onChange }
        let changes = try tx.with(Chats.self) { try $0.changes(of: key, $1) }
        for change in isDue ? [] : changes.verdicts.voidChanges { report(change, in: key, &tx) }
        guard tx.cluster.coordinator(of: document, preferred: nil) == tx.cluster.me, let oldest = changes.all.first
        else {
            return NextCheck(atMs: nil, isLive: true)
        }
        let count = changes.settledCount(throughMs: tx.cluster.stability.settledMs)
        try tx.atomically { tx in
            if let chat = ChatIdentity.containing(key, in: tx.documents) {
                try repair(changes.disputedFields, of: key, in: chat, &tx)
            }
            if let last = changes.all[..<count].map(\.recorded.time).max() {
                try tx.put(document, [.expireFields(before: last + 1)])
            }
        }
        return .untilSettled(oldest.recorded.milliseconds, tx)
    }

    private static func repair(
        _ fields: [Name: ChatChange.Version?], of key: Name, in chat: ChatIdentity, _ tx: inout Transaction
    ) throws(NodeError) {
        var isRepaired = false
        for (field, version) in fields.sorted(by: { $0.key < $1.key }) {
            let document = ChatChanges.document(with: field, of: key)
            let stored = tx.documents.field(field.text, of: document)
            guard stored?.stamp != version?.stamp, tx.documents.exists(document) else { continue }
            let value = try version.map { (version) throws(NodeError) in try rewritten(version, of: field) }
            guard value != stored?.value else { continue }
            try tx.put(document, [value.map { .set(field: field.text, value: $0) } ?? .unset(field: field.text)])
            isRepaired = true
        }
        if isRepaired { try Chats.publishUpdate(of: chat.id, "chat_changed", nil, by: nil, [], &tx) }
    }

    /// The value for a write with a new stamp. A membership needs its original one.
    private static func rewritten(_ version: ChatChange.Version, of field: Name) throws(NodeError) -> [UInt8] {
        guard field.text.hasPrefix(Chat.Field.members.prefix) else { return version.bytes }
        var membership = try ChatMembership.jsonType.read(stored: version.bytes, at: "of a chat member")
        membership.writtenAt = membership.writtenAt ?? version.stamp.time
        return membership.encoded()
    }

    private static func report(_ change: ChatChange, in key: Name, _ tx: inout Transaction) {
        // An addition or a removal also writes a role, but gets only one report.
        let membership = change.writes.first { $0.field.text.hasPrefix(Chat.Field.members.prefix) }
        for write in membership.map({ [$0] }) ?? change.writes where write.field.text != Chat.Field.closedAt.name {
            var lost = LostWrite(
                write.field.text, of: DocumentKind.chat.name(ChatKey(key).id), at: change.id,
                value: write.text.map { Array($0.utf8) }, rival: nil)
            (lost.kind, lost.agent) = (.voidChange, change.author)
            tx.cluster.report(lost)
        }
    }
}
