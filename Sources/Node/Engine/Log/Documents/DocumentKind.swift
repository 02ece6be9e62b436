import CRDT
import JSON

/// What a document is about: its name up to the first slash. An open set: each service declares its own kinds. What
/// follows the slash names the document among its kind, as UTF-8 of any form, so names are compared as bytes.
package struct DocumentKind: RawRepresentable, Hashable, Sendable {
    package let rawValue: String

    package init(rawValue: String) { self.rawValue = rawValue }

    /// What the names of its documents begin with.
    package var prefix: String { rawValue + "/" }

    /// The name of one of its documents.
    package func name(_ key: Name) -> String { prefix + key.text }

    /// Takes a document's name apart; nil for a name without a kind.
    package static func split(_ name: RawSpan) -> (kind: DocumentKind, key: Name)? {
        name.withUnsafeBytes { name in
            guard let slash = name.firstIndex(of: UInt8(ascii: "/")) else { return nil }
            return (
                DocumentKind(rawValue: String(decoding: name[..<slash], as: UTF8.self)),
                Name(bytes: name[(slash + 1)...])
            )
        }
    }
}

/// Documents of one kind that have changed since a service last read them.
package struct StaleDocuments: Sendable {
    /// By the part of the name that follows the kind.
    package private(set) var keys: Set<Name> = []
    /// A peer's state was merged, or all was thrown away: any of them may have changed.
    package private(set) var isEverything = false

    package init() {}

    package var isEmpty: Bool { keys.isEmpty && !isEverything }

    package mutating func note(_ key: Name) { if !isEverything { keys.insert(key) } }

    /// A document was read; false if it had not changed.
    package mutating func remove(_ key: Name) -> Bool { keys.remove(key) != nil }

    package mutating func noteEverything() {
        isEverything = true
        keys.removeAll()
    }

    /// The keys that have changed, in order, and whether it may be all there are; from now on nothing has.
    package mutating func take() -> (keys: [Name], isEverything: Bool) {
        defer { self = StaleDocuments() }
        return (keys.sorted(), isEverything)
    }
}
