import CRDT
import Engine
import JSON
import ServiceKit

/// Identifies one chat among all that have had its id. Votes and exported memberships store it, so that they never
/// apply to another chat. Unlike a message's generation (`ChatGenerations`), it can be checked without the index.
package struct ChatCreation: Equatable, JSONRecord {
    /// One of the fields that record the chat's creation, and its value.
    private var field = "", value: [UInt8] = []
    /// The `ChatKey`, if it has a tag.
    private var key: Name?

    package static let fields: [JSONField<Self>] = [
        .required("field", \.field, .text), .required("value", \.value, ExportedDocument.Field.base64),
        .field("key", \.key, .optional(.anyName)).omittingNull,
    ]

    package init() {}

    /// Nil if no chat has this key. The time is linear in the number of the chat's members.
    package init?(of chat: Name, in documents: borrowing DocumentMap) {
        let creations = documents.fields(of: DocumentKind.chat.name(chat), prefix: Chat.Field.bornPrefix)
        guard let first = creations.first else { return nil }
        (field, value) = (first.name, first.value)
        key = ChatKey(chat).tag == 0 ? nil : chat
    }

    /// The chat that it identifies, given the id that this had; nil if it was deleted.
    package func chat(_ id: Name, in documents: borrowing DocumentMap) -> ChatIdentity? {
        guard documents.value(of: field, in: DocumentKind.chat.name(key ?? id)) == value else { return nil }
        return ChatIdentity.containing(key ?? id, in: documents)
    }
}
