import CRDT
import Gossip
import JSON

/// A field or an event that refers to a blob.
package struct BlobReferrer: Sendable {
    /// A place in the list of a blob's referrers, which has the fields by name, and then the events from the newest on.
    package struct Position: JSONRecord, Sendable {
        /// Both are empty for an event.
        var document: Name = "", field: Name = ""
        /// Nil for a field.
        var stamp: HybridTimestamp?

        package static let fields: [JSONField<Self>] = [
            .required("document", \.document, .anyName), .required("field", \.field, .anyName),
            .field("stamp", \.stamp, .optional(.stamp)),
        ]

        package init() {}

        fileprivate init(document: Name, field: Name) { (self.document, self.field) = (document, field) }
        init(stamp: HybridTimestamp) { self.stamp = stamp }

        fileprivate func precedesField(_ other: Position) -> Bool { (document, field) < (other.document, other.field) }
    }

    /// The kind of a document, or `event`, `direct-message` or `chat-message`.
    package let kind: String
    /// The key of a document, or the id of an event.
    package let name: Name
    /// The field of a document, or the topic, scope, receiver or chat of an event.
    package let place: Name
    package let owner: Owner
    package let position: Position

    fileprivate init(_ position: Position, owner: Owner) {
        let document = Array(position.document.text.utf8)
        let parts = DocumentKind.split(document.span.bytes)
        (kind, name, place) = (parts?.kind.rawValue ?? "", parts?.key ?? position.document, position.field)
        (self.owner, self.position) = (owner, position)
    }

    init(_ event: ArchivedEvent) {
        let address: String
        switch event.view.kind {
        case .semp: (kind, address) = ("event", "scope")
        case .bus: (kind, address) = ("event", "topic")
        case .message: (kind, address) = ("direct-message", "receiver")
        case .chat: (kind, address) = ("chat-message", "chat_id")
        }
        let fields = try? JSONValue(event.json)
        (name, place) = (Name(event.view.id.text), Name(fields?[address]?.string ?? ""))
        (owner, position) = (Owner(writer: event.writer), Position(stamp: event.stamp))
    }
}

extension BlobStore {
    func fields(
        referringTo digest: BlobDigest, after start: BlobReferrer.Position?, count: Int, _ kernel: borrowing Kernel
    )
        -> [BlobReferrer]
    {
        var found: [(position: BlobReferrer.Position, owner: Owner)] = []
        func keepFirst() {
            found = Array(found.sorted { $0.position.precedesField($1.position) }.prefix(count))
        }
        let keepers = table.keepers(of: table[digest]).map(\.stored)
        kernel.documents.forEachField(referringTo: digest, of: keepers) { document, field, owner in
            let position = BlobReferrer.Position(document: Name(bytes: document), field: Name(bytes: field))
            guard start?.precedesField(position) ?? true else { return }
            found.append((position, Owner(owner)))
            if found.count >= 2 * count { keepFirst() }
        }
        keepFirst()
        return found.map { BlobReferrer($0.position, owner: $0.owner) }
    }
}
