import CRDT
import Engine
import JSON
import ServiceKit

extension DocumentKind {
    /// By id: a container with a field for each creation of a group with that id. The field's name is the creation's key.
    static let chatID = DocumentKind(rawValue: "chat-id")
}

/// Says which documents and messages belong to a chat, and which id it has (docs/reference/chats.md#one-id-two-chats).
///
/// Both sides of a partition can create one id. So each creation has documents of its own, under a `ChatKey` that is
/// derived from its creator and its request, and each message names the key. Two different creations never share a
/// field, and nothing that is written to one can admit an agent to the other. What they are to each other is a function
/// of the documents, so all nodes agree, in whatever order the writes arrive:
///
/// - A creation is *sealed* once it has been renamed or restricted: it was closed to joining, has removed a member, or has
///   had a processor. In the others, every agent may read and write, so they form one chat. Its settings and roles are
///   those of the first, and it is the only one that is written to.
/// - A seal lists the creations that were merged at that time. They stay merged, unless they are sealed themselves.
/// - The first chat that is not marked as renamed holds the id. The others have their keys as ids, and `ChatRenames`
///   marks them.
package struct ChatIdentity: Equatable, Sendable {
    /// The key of its documents.
    package let key: Name
    /// The id with which it was created. Stored messages, grants and retention policies name this one.
    package let address: Name
    /// The keys of the other creations that are part of it.
    let merged: [Name]
    let isRenamed: Bool

    /// The id that clients see.
    package var id: Name { isRenamed ? key : address }
    var keys: [Name] { [key] + merged }
    /// The write that keeps further creations from being merged with it. A chat without a tag needs none.
    var sealing: [DocumentMap.Change] { key == address ? [] : [Chat.Field.seal.set(merged)] }

    /// The chats that were created with an id, the oldest first.
    static func all(at address: Name, in documents: borrowing DocumentMap) -> [ChatIdentity] {
        let creations = Creation.all(at: address, in: documents)
        let firstOpen = creations.first { $0.seal == nil && $0.key != address }
        func host(of creation: Creation) -> Name {
            guard creation.seal == nil, creation.key != address else { return creation.key }
            return (creations.first { $0.seal?.contains(creation.key) == true } ?? firstOpen ?? creation).key
        }
        var (chats, hasHolder) = ([ChatIdentity](), false)
        for first in creations where host(of: first) == first.key {
            var merged: [Name] = []
            for other in creations where other.key != first.key && host(of: other) == first.key {
                merged.append(other.key)
            }
            let isRenamed = hasHolder || first.isMarkedAsRenamed
            chats.append(ChatIdentity(key: first.key, address: address, merged: merged, isRenamed: isRenamed))
            if !isRenamed { hasHolder = true }
        }
        return chats
    }

    /// The chat that has an id; nil if there is none. A tagged key always names its own chat.
    package static func holder(of id: Name, in documents: borrowing DocumentMap) -> ChatIdentity? {
        let key = ChatKey(id)
        return key.id == id ? all(at: id, in: documents).first { !$0.isRenamed } : containing(key.name, in: documents)
    }

    /// The chat of which the creation with this key is a part; nil if it was deleted.
    package static func containing(_ key: Name, in documents: borrowing DocumentMap) -> ChatIdentity? {
        // Before cluster version 12, an id could look like a tagged key.
        all(at: ChatKey(key).id, in: documents).first { $0.keys.contains(key) }
            ?? all(at: key, in: documents).first { $0.key == key }
    }

    /// The chat that an agent means by an id; nil if there is none.
    ///
    /// - Throws: 409 if the agent has joined a chat that has since lost this id. It may mean the renamed chat.
    package static func resolving(_ id: Name, for agent: Name?, _ tx: borrowing Transaction) throws(NodeError) -> Self?
    {
        guard ChatKey(id).id == id else { return holder(of: id, in: tx.documents) }
        let chats = all(at: id, in: tx.documents)
        let holder = chats.first { !$0.isRenamed }
        guard let agent else { return holder }
        let lost = chats.filter { $0.isRenamed && $0.membership(of: agent, tx)?.isAfterRenaming == false }
        guard let renamed = lost.first else { return holder }
        let own = lost + chats.filter { !$0.isRenamed && $0.hasMember(agent, tx) }
        guard own.count > 1 else {
            throw NodeError(
                .chatRenamed,
                "two chats were created with the id \(id.shown), and yours is now \(renamed.id); use that id",
                newID: renamed.id)
        }
        // A stranger can add an agent to its chat, so a client must not be sent to one of several.
        let names = own.map { ChatKey($0.key).taggedName.text }.joined(separator: " or ")
        throw NodeError(
            .chatRenamed,
            "\(agent.shown) is a member of several chats that were created with the id \(id.shown); use \(names)")
    }

    package func hasMember(_ agent: Name, _ tx: borrowing Transaction) -> Bool { membership(of: agent, tx) != nil }

    /// Whether the chat lists an agent as a member, registered or not. False if its record is unreadable.
    func lists(_ agent: Name, in documents: DocumentMap) -> Bool {
        (try? record(of: agent, in: documents))?.isIn ?? false
    }

    /// Nil unless the agent is a member.
    private func membership(of agent: Name, _ tx: borrowing Transaction) -> ChatMembership? {
        let membership = Chat.reporting(id, tx) { try record(of: agent, in: tx.documents) }
        return membership?.isIn == true && tx.agents.exists(agent) ? membership : nil
    }

    /// The first creation with a record of the agent decides.
    private func record(of agent: Name, in documents: borrowing DocumentMap) throws(NodeError) -> ChatMembership? {
        let changes = try ChatChanges(of: key, in: documents)
        let closedAt = try changes.value(of: Chat.Field.closedAt, of: key, in: documents)
        for part in keys {
            let record = try (part == key ? changes : ChatChanges()).value(
                of: Chat.Field.members[agent], of: part, in: documents)
            if let record { return record.inEffect(closedAt: closedAt) }
        }
        return nil
    }

    /// A stored message with the id that this chat has now.
    func showing(_ message: [UInt8]) -> [UInt8] {
        guard isRenamed, let range = EventView(message.span.bytes)?.address else { return message }
        return message[..<range.lowerBound] + id.canonical + message[range.upperBound...]
    }
}

/// One existing creation of an id.
private struct Creation {
    let key: Name
    /// See `Chat.Field.seal`. An unreadable one counts as empty.
    let seal: [Name]?
    let isMarkedAsRenamed: Bool

    /// The one without a tag comes first. It is never merged or renamed, because its id was not free to choose.
    static func all(at address: Name, in documents: borrowing DocumentMap) -> [Creation] {
        let ids = DocumentKind.chatID.name(address)
        var listed = [(key: address, stamp: HybridTimestamp.never)]
        documents.readFields(of: ids.utf8.span.bytes) { key, _, stamp in
            listed.insert((Name(key.string), stamp), at: listed.partitionPoint { stamp < $0.stamp })
        }
        var creations: [Creation] = []
        for (key, _) in listed {
            let document = DocumentKind.chat.name(key)
            guard documents.exists(document) else { continue }
            let seal = documents.field(Chat.Field.seal.name, of: document)
            creations.append(
                Creation(
                    key: key, seal: seal.map { (try? Chat.Field.seal.value(in: [$0])) ?? [] },
                    isMarkedAsRenamed: documents.value(of: Chat.Field.renamed.name, in: document) != nil))
        }
        return creations
    }
}

extension ChatKey {
    /// How many deleted creations of one request are skipped before a random tag is taken.
    private static let maximumAttempts: UInt64 = 16

    /// The key for a new group. Equal requests of one creator get equal keys at all nodes, so they create one chat. Keys
    /// with a tombstone are skipped, because another side may still be writing to the deleted chat.
    static func new(_ id: Name, request: [UInt8], _ tx: inout Transaction) -> ChatKey {
        func key(_ bytes: [UInt8], attempt: UInt64) -> ChatKey {
            ChatKey(id, tag: max(1, SipHash.hash(bytes.span.bytes, key: attempt)))
        }
        for attempt in 0..<maximumAttempts {
            let key = key(request, attempt: attempt)
            if !tx.documents.hasTombstone(DocumentKind.chat.name(key.name)) { return key }
        }
        return key(Array(tx.newID().text.utf8), attempt: 0)
    }

    /// Lists a creation under its id, unless it has no tag. Call it after creating the document, and `unlist` before
    /// removing that. Then a document that survives a concurrent removal is still listed.
    func list(for owner: Owner? = nil, _ tx: inout Transaction) throws(NodeError) {
        let ids = DocumentKind.chatID.name(id)
        guard tag != 0, tx.documents.value(of: name.text, in: ids) == nil else { return }
        try tx.put(ids, (tx.documents.exists(ids) ? [] : [.create]) + [.set(field: name.text, value: [])], for: owner)
    }

    func unlist(_ tx: inout Transaction) throws(NodeError) {
        if tag != 0 { try tx.put(DocumentKind.chatID.name(id), [.unset(field: name.text)]) }
    }
}
