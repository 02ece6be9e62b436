import CRDT
import JSON

/// The identity of an event: its id within its address, which is a topic, a scope, a chat or a receiver.
///
/// Clients choose ids, and grants are given for addresses. If an id were unique across addresses, a publisher could use
/// it first and so suppress an event on a topic to which it has no access. All deduplication therefore compares keys.
package struct EventKey: Hashable, Sendable {
    package let id: UUID
    /// It represents the kind and the address, which are unknown once the event has left the memory.
    package let addressHash: UInt64

    init(_ id: UUID, addressHash: UInt64) { (self.id, self.addressHash) = (id, addressHash) }

    package init(_ id: UUID, _ kind: EventKind, _ address: Name) {
        self.init(id, addressHash: Self.hash(kind, address.canonical.span.bytes))
    }

    package init(_ event: EventView, _ json: RawSpan) {
        self.init(event.id, addressHash: Self.hash(event.kind, json.extracting(event.address)))
    }

    /// Nil if the JSON is not a stored event.
    init?(of json: RawSpan) {
        guard let view = EventView(json) else { return nil }
        self.init(view, json)
    }

    /// `address` is canonical JSON text.
    static func hash(_ kind: EventKind, _ address: RawSpan) -> UInt64 {
        SipHash.hash(address, key: UInt64(kind.rawValue))
    }

    /// The whole key as one UUID, for documents that list events.
    package var digest: UUID { UUID(digestOf: [id.text, String(addressHash)]) }
}

extension UUID {
    /// A version 8 UUID that a client cannot reproduce with other parts.
    package init(digestOf parts: [String]) {
        var text: [UInt8] = []
        for part in parts { text.append(text: part) }
        self.init(computed: SipHash.hash(text.span.bytes, key: 0), SipHash.hash(text.span.bytes, key: 1))
    }
}

extension EventDraft {
    /// Nil if the client has chosen no id.
    package func key(_ bytes: RawSpan) -> EventKey? {
        guard let id else { return nil }
        return EventKey(id, addressHash: withNames(bytes) { address, _ in EventKey.hash(Self.kind, address) })
    }
}
