import CRDT
import Engine
import JSON
import ServiceKit

/// The imported document has the original time of creation, so the chat's exported messages belong to it again. Only missing
/// messages are written, and those count as read (`ChatTimeline.Entry.isImported`).
extension Chats {
    package static let exports: [ExportRule] = [
        ExportRule(.chat) { try decide($0, $1, $2) }.with {
            $0.parent = { document, documents in
                let host = ChatIdentity.containing(document.key, in: documents)?.key
                return host == document.key ? nil : host.map(DocumentKind.chat.name)
            }
            $0.selectedWith = { DocumentKind.chat.name(ChatKey($0).id) }
            $0.history = ("hypha.chats.>", { $0.chatKey })
            $0.eventOmission = { event, tx in
                event.view.kind == .chat ? try tx.with(Self.self) { $0.omission(of: event, $1) } : nil
            }
        },
        ExportRule(.receipts) { document, _, tx in
            tx.documents.exists(document.name) ? .present : .write { try document.write(&$0) }
        }.part(of: .chat),
        // The queue and the current turn belong to connected agents.
        ExportRule(.turn) { document, _, _ in
            _ = try TurnState.rulesField.value(in: document.stored)
            return .write { try document.write(&$0) }
        }.preparing { [$0.filter { $0.name == TurnState.rulesField.name }].filter { !$0.contents.isEmpty } }
            .part(of: .chat),
    ]

    private static func decide(
        _ document: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        let exists = tx.documents.exists(document.name)
        let creations = document.contents.filter { $0.name.hasPrefix(Chat.Field.bornPrefix) }
        let (key, isRenamed) = (ChatKey(document.key), try Chat.Field.renamed.value(in: document.stored) != nil)
        let isTaken =
            exists
            ? !creations.contains { tx.documents.value(of: $0.name, in: document.name) == $0.value }
            : !isRenamed && ChatIdentity.holder(of: key.id, in: tx.documents) != nil
        guard !isTaken else { return .omitted(reason: "another chat has this id; delete that one first") }
        _ = try Chat.Field.createdMs.value(in: document.stored)
        _ = try Chat.Field.processor.value(in: document.stored)
        let former = try Chat.Field.members.entries(in: document.stored).filter { !$0.value.isIn }
        // Exactly the current members have a role.
        let isSame = document.isStored(tx) { $0.hasPrefix(Chat.Field.members.prefix) }
        return options.decide(exists: exists, isSame: isSame) { tx in
            // An absence that the cluster has already keeps its times.
            let absent = Set(try Chat.Field.members.entries(of: document.key, tx).filter { !$0.value.isIn }.map(\.key))
            let kept = Set(former.filter { absent.contains($0.key) }.map { Name($0.field.name) })
            // Members who have joined since stay, because their messages would be hidden without them.
            try document.filter { !kept.contains(Name($0.name)) }
                .replace(&tx) { $0 != Chat.Field.topic.name && $0 != Chat.Field.processor.name }
            for entry in former where !absent.contains(entry.key) {
                let membership = entry.value.adding(
                    absence: entry.value.writtenAt ?? entry.field.stamp.time, tx.cluster.uniqueStamp().time)
                let changes = [Chat.Field.members[entry.key].set(membership), Chat.Field.roles[entry.key].unset]
                try tx.put(document.name, changes, for: document.owner)
            }
            // Nodes then read the whole document, and not only the fields after the last membership that they know.
            if exists { try tx.put(document.name, [.create], for: document.owner) }
            try key.list(for: document.owner, &tx)
        }
    }

    // MARK: - Agents

    /// The key of an agent's chat, with the field that stores its role. The field's time is that of joining.
    package typealias ExportedRole = (chat: Name, creation: ChatCreation?, role: DocumentMap.Field)

    /// The chats of each agent.
    package static func roles(in documents: DocumentMap) -> [Name: [ExportedRole]] {
        var found: [Name: [ExportedRole]] = [:]
        let prefix = Chat.Field.roles.prefix
        for chat in documents.names(prefix: DocumentKind.chat.prefix).map({ Name(bytes: $0) }) {
            let creation = ChatCreation(of: chat, in: documents)
            for field in documents.fields(of: DocumentKind.chat.name(chat), prefix: prefix) {
                let agent = Name(field.name.dropping(bytes: prefix.utf8.count))
                let membership = documents.value(of: Chat.Field.members[agent].name, in: DocumentKind.chat.name(chat))
                let sinceMs = membership.flatMap { try? ChatMembership(json: JSONValue($0)).sinceMs }
                let role = DocumentMap.Field(
                    name: field.name, value: field.value, stamp: field.stamp, wallMs: sinceMs ?? field.wallMs)
                found[agent, default: []].append((chat, creation, role))
            }
        }
        return found
    }

    /// Whether an agent has left a chat by retiring, and has not returned.
    package static func hasRetired(_ agent: Name, from key: Name, _ tx: borrowing Transaction) throws -> Bool {
        try Chat.Field.members[agent].value(of: key, tx)?.absence == .retired
    }

    /// Returns an imported agent to a chat that it has left by retiring, with its last role or, if `overwriting`, the
    /// exported one. A new owner keeps that role. The time of joining is the original one, because earlier messages count
    /// as read.
    package mutating func reinstate(
        _ agent: Name, in key: Name, as exported: ExportedDocument.Field, overwriting: Bool, _ tx: inout Transaction
    ) throws {
        refresh(tx)
        guard let chat = index.chat(key: key) else { return }
        var role = try ChatRole.jsonType.read(stored: exported.value, at: "the role in chat \(key.shown)")
        if !overwriting, let last = index[chat].membership(of: agent)?.lastRole { role = last }
        try writeMembership(
            of: agent, in: chat, role: role == .owner && index[chat].owner != nil ? .admin : role, by: nil,
            sinceMs: exported.wallMs, &tx)
    }

    // MARK: - Messages

    private mutating func omission(of event: ExportedEvent, _ tx: borrowing Transaction) -> String? {
        refresh(tx)
        guard let chat = index.chat(key: event.chatKey), index[chat].generations.includes(event) else {
            return "its chat was deleted, or has not been imported"
        }
        guard let sender = index[chat].participant(event.name(event.view.agent)),
            event.view.isImported || !index[chat][sender].wasOut(at: event.stamp.time)
        else { return "its sender was no member" }
        return nil
    }
}

extension ExportedEvent {
    fileprivate var chatKey: Name {
        let json = json
        return ChatGenerations.key(json.span.bytes, view).name
    }
}

extension ChatGenerations {
    /// Whether an exported message was sent to this chat.
    fileprivate func includes(_ message: ExportedEvent) -> Bool {
        let json = message.json
        return (own.min() ?? 0) <= message.stamp.time && includes(Self.read(json.span.bytes, message.view))
    }
}

extension ChatMembership {
    fileprivate func adding(absence from: UInt64, _ to: UInt64) -> Self {
        var membership = self
        membership.away = (away + [(from, to)]).suffix(Self.maximumAway)
        return membership
    }
}
