import CRDT
import Engine
import JSON
import ServiceKit

/// The events with the content of deleted chats: their messages, the requests to their processors, and the announcements
/// of their topics.
///
/// A node that has not received the deletion accepts further messages. They name the chat's generation, which tells them
/// from those of a new chat with the same id.
package struct DeletedChats: ErasedValues {
    package struct Record: JSONRecord {
        private(set) var id: Name = "", address: Name = "", keys: [Name] = [], generations: [UInt64] = []

        package static let fields: [JSONField<Self>] = [
            .required("id", \.id, .anyName), .required("address", \.address, .anyName),
            .required("keys", \.keys, .list(of: .anyName)),
            .required("generations", \.generations, .list(of: .hybridTime)),
        ]

        package init() {}

        init(_ identity: ChatIdentity, _ generations: ChatGenerations) {
            (id, address, keys) = (identity.id, identity.address, identity.keys)
            self.generations = generations.own.sorted()
        }
    }

    private typealias Deletion = (record: Record, stamp: HybridTimestamp)

    package static let name = "chats"
    private static let types = [ChatCreated.type, ChatReview.requestType, ChatUpdated.type].map { Array($0.utf8) }

    package private(set) var lookups: [SearchKey] = []
    /// By each key of the chat, and by its id.
    private var byName: [Name: [Deletion]] = [:]
    private var oldestCreation = HybridTimestamp.endOfTime

    package init(_ deletions: [(record: Record, stamp: HybridTimestamp)]) {
        for (record, stamp) in deletions {
            for name in Set(record.keys + [record.id]) { byName[name, default: []].append((record, stamp)) }
            oldestCreation = min(oldestCreation, record.generations.first ?? 0)
            let messages = SearchKey.address(.chat, record.address.canonical)
            if !lookups.contains(messages) { lookups.append(messages) }
        }
        // No index leads to the requests, because a processor can have had any topic.
        var others = Filter.everySEMPEvent
        (others.kind, others.types) = (.bus, Self.types)
        lookups.append(.filter(others))
    }

    package func floor(of lookup: SearchKey) -> HybridTimestamp {
        guard case .filter = lookup else { return .never }
        return HybridTimestamp(time: oldestCreation, replica: ReplicaID(0))
    }

    package func mayInclude(_ kind: EventKind, _ address: RawSpan) -> Bool { kind == .chat || kind == .bus }

    package func selects(_ event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction)
        -> Bool
    {
        guard event.kind == .chat else { return selects(other: event, json, at: stamp, tx) }
        let (key, generation) = (ChatGenerations.key(json, event).name, ChatGenerations.read(json, event))
        return byName[key]?.contains { record, deleted in
            let isOwn = stamp <= deleted || record.generations.contains(generation) && !event.isImported
            return record.keys.contains(key) && isOwn && !Self.exists(key, generation: generation, tx)
        } == true
    }

    private func selects(
        other event: EventView, _ json: RawSpan, at stamp: HybridTimestamp, _ tx: borrowing Transaction
    )
        -> Bool
    {
        guard event.kind == .bus, Self.types.contains(json.extracting(event.typeText).array),
            let data = tx.meter.parse(json)?["data"], let id = data["chat_id"]?.string.map({ Name($0) })
        else { return false }
        let isAnnouncement = json.extracting(event.address).isEqual(to: Array(Chats.eventsTopic.utf8))
        guard event.isChatReview(json) || isAnnouncement && data["topic"]?.string != nil else { return false }
        return byName[id]?.contains { record, deleted in
            guard record.generations.first ?? 0 <= stamp.time else { return false }
            return stamp <= deleted || !event.isImported && ChatIdentity.holder(of: id, in: tx.documents) == nil
        } == true
    }

    /// Whether a chat is there despite its deletion, because it was imported, or created again on another side.
    private static func exists(_ key: Name, generation: UInt64, _ tx: borrowing Transaction) -> Bool {
        guard tx.exists(.chat, key) else { return false }
        var packed: [UInt8] = []
        packed.append(littleEndian: generation)
        let creations = tx.documents.fields(of: DocumentKind.chat.name(key), prefix: Chat.Field.bornPrefix)
        return generation == ChatGenerations.unknown || creations.contains { $0.value == packed }
    }

    package func replaceErased(_ tx: inout Transaction) {}
}
