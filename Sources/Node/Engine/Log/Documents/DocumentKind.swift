import JSON

/// The type of a document: its name up to the first slash. Each service declares its own kinds. The rest of the name is
/// the document's key. It is UTF-8 that need not be normalized, so names are compared as bytes.
package struct DocumentKind: RawRepresentable, Hashable, Sendable {
    package let rawValue: String

    package init(rawValue: String) { self.rawValue = rawValue }

    package init(of document: String) {
        rawValue = document.utf8.span.bytes.withUnsafeBytes { name in
            String(decoding: name.prefix { $0 != UInt8(ascii: "/") }, as: UTF8.self)
        }
    }

    package var prefix: String { rawValue + "/" }

    package func name(_ key: Name) -> String {
        let (kind, key) = (rawValue.utf8, key.text.utf8)
        let count = kind.count + 1 + key.count
        // Each `+` of two strings costs several hundred instructions.
        return String(unsafeUninitializedCapacity: count) { name in
            kind.span.withUnsafeBufferPointer { _ = name.initialize(fromContentsOf: $0) }
            name[kind.count] = UInt8(ascii: "/")
            key.span.withUnsafeBufferPointer { _ = name[(kind.count + 1)...].initialize(fromContentsOf: $0) }
            return count
        }
    }

    /// Splits a document's name into kind and key; nil for a name without a kind.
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

/// The two parts of a document's name.
package struct DocumentID: Hashable, Sendable {
    package let kind: DocumentKind
    package let key: Name

    package init(kind: DocumentKind, key: Name) { (self.kind, self.key) = (kind, key) }
}

/// Documents of one kind that have changed since a service last read them.
package struct StaleDocuments: Sendable {
    package private(set) var keys: Set<Name> = []
    /// Whether any document may have changed, because a peer's snapshot was merged or the state was discarded.
    package private(set) var isEverything = false

    package init() {}

    package var isEmpty: Bool { keys.isEmpty && !isEverything }

    package mutating func note(_ key: Name) { if !isEverything { keys.insert(key) } }

    /// Marks a document as up to date. Returns false if its key was not listed.
    package mutating func remove(_ key: Name) -> Bool { keys.remove(key) != nil }

    package mutating func noteEverything() {
        isEverything = true
        keys.removeAll()
    }

    /// Returns the sorted keys and `isEverything`, and resets both.
    package mutating func take() -> (keys: [Name], isEverything: Bool) {
        defer { self = StaleDocuments() }
        return (keys.sorted(), isEverything)
    }
}
