import CRDT
import Engine
import JSON
import ServiceKit

/// Changing a chat in the caller's name, and recording that in its `ChatChanges`.
extension Chats {
    /// An acting admin owes its rights to the last departures, of which a change names at most this many.
    private static let maximumDepartures = 64

    /// All changes of a chat, judged.
    mutating func changes(of key: Name, _ tx: borrowing Transaction) throws(NodeError) -> ChatChanges {
        refresh(tx)
        guard let chat = index.chat(key: key), index.key(of: chat) == key else {
            var changes = ChatChanges()
            try changes.load(key, in: tx.documents)
            return changes
        }
        try index[chat].changes.load(key, in: tx.documents)
        return index[chat].changes
    }

    /// Writes to a chat's document and reloads it. `fields` are those on which the change rests, besides the caller's own.
    @discardableResult
    mutating func put(
        _ chat: Int, _ writes: [DocumentMap.Change], restingOn fields: [String] = [],
        revoking revocation: ChatChange.Revocation? = nil, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let key = index.key(of: chat)
        var change = try describe(writes, in: key, restingOn: fields, tx)
        change?.revocation = revocation
        let stamp = try tx.put(DocumentKind.chat.name(key), writes)
        if let change { try record(change, at: stamp, in: key, &tx) }
        reload(key, tx)
        return stamp
    }

    /// Describes writes that the caller is about to make; nil if no other node can make concurrent ones.
    mutating func describe(
        _ writes: [DocumentMap.Change], in key: Name, restingOn fields: [String] = [], _ tx: borrowing Transaction
    ) throws(NodeError) -> ChatChange? {
        guard tx.cluster.has(.recordedChanges), !tx.cluster.isOnlyMember || tx.exists(.chatChanges, key) else {
            return nil
        }
        let changes = try changes(of: key, tx)
        var (change, fields) = (ChatChange(), fields)
        change.author = tx.caller.participant
        // A seal outlasts the change that has set it.
        for write in writes where write.field != Chat.Field.seal.name {
            guard let field = write.field else { continue }
            let text: String? =
                if case .set(_, let value) = write { String(decoding: value, as: UTF8.self) } else { nil }
            change.writes.append(
                ChatChange.Write(
                    field: Name(field), text: text,
                    replaced: changes.version(of: Name(field), of: key, in: tx.documents)))
            if let agent = field.dropping(prefix: Chat.Field.roles.prefix) { change.subjects.append(Name(agent)) }
        }
        if let author = change.author {
            fields.append(Chat.Field.members[author].name)
            // Leaving needs no role.
            if !writes.contains(Chat.Field.roles[author].unset) { fields.append(Chat.Field.roles[author].name) }
            if let chat = index.chat(key: key), index[chat].actingAdmin.map(index[chat].name) == author {
                let departures = changes.all.map(\.change).filter {
                    $0.revocation != nil || $0.writes.contains { $0.text == nil }
                }
                let void = Set(changes.verdicts.voidChanges.map(\.id))
                change.basis = departures.map(\.id).filter { !void.contains($0) }.suffix(Self.maximumDepartures)
            }
        }
        change.basis += fields.compactMap { changes.verdicts.source(of: Name($0)) }
        return change
    }

    /// Stores the result of `describe`, once the writes have their stamp.
    func record(_ change: ChatChange, at stamp: HybridTimestamp, in key: Name, _ tx: inout Transaction)
        throws(NodeError)
    {
        guard let chat = index.chat(key: key) else { return }
        var change = change
        change.id = stamp
        try index[chat].changes.record(change, in: key, &tx)
    }

    /// Names the chat of a setting that has lost; nil if its rival may be void, which `ChatRepairs` then reports.
    static func interpret(_ write: LostWrite, _ documents: DocumentMap) -> LostWrite? {
        let key = Name(write.document.dropping(bytes: DocumentKind(of: write.document).prefix.utf8.count))
        guard documents.exists(DocumentKind.chat.name(key)), let changes = try? ChatChanges(of: key, in: documents),
            changes.disputedFields.index(forKey: Name(write.field)) == nil
        else { return nil }
        var shown = write
        shown.document = DocumentKind.chat.name(ChatKey(key).id)
        return shown
    }
}
