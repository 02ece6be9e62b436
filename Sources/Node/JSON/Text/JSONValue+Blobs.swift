/// References to blobs inside of values. A node never reads a blob on behalf of a value, so code that would look inside
/// a reference has to refuse it. Treating it as an ordinary object would give a wrong result without an error.
extension JSONValue {
    private static let blobKey = "$blob"

    /// Whether this is an object of the form `{"$blob": "sha256:…", …}`.
    package var isBlobReference: Bool { self[Self.blobKey]?.string?.utf8.starts(with: "sha256:".utf8) ?? false }

    /// Whether this reference represents a large JSON value that a client has moved into a blob, and not a file.
    package var isMovedValue: Bool { isBlobReference && self["encoding"] == "json" }

    /// Whether the value is a reference, or has one at any depth.
    package var hasBlobReference: Bool {
        switch self {
        case .null, .bool, .number, .string: false
        case .array(let elements): elements.contains { $0.hasBlobReference }
        case .object(let fields): isBlobReference || fields.contains { $0.value.hasBlobReference }
        }
    }

    /// A copy in which each reference has the key `digest` instead of `$blob`. It describes the blobs, but keeps none alive.
    package var describingBlobs: JSONValue {
        switch self {
        case .null, .bool, .number, .string: return self
        case .array(let elements): return .array(elements.map(\.describingBlobs))
        case .object(let fields):
            let key = isBlobReference ? "digest" : Self.blobKey
            return .object(fields.map { ($0.key.isSame(as: Self.blobKey) ? key : $0.key, $0.value.describingBlobs) })
        }
    }

    /// Applies a client's merge patch like `merging`.
    ///
    /// - Throws: 400 if the patch would change a part of a blob.
    package func patched(with patch: JSONValue) throws(NodeError) -> JSONValue {
        if hasBlobReference { try checkLeavesBlobsIntact(patch) }
        return merging(patch)
    }

    private func checkLeavesBlobsIntact(_ patch: JSONValue) throws(NodeError) {
        guard case .object(let fields) = self, case .object(let changes) = patch, !changes.isEmpty,
            !patch.isBlobReference
        else { return }
        guard !isBlobReference else {
            throw .invalid("a patch cannot change a part of a value that is stored in a blob; write that value whole")
        }
        let byName = Dictionary(changes.map { (Name($0.key), $0.value) }) { $1 }
        for (name, value) in Dictionary(fields.map { (Name($0.key), $0.value) }, uniquingKeysWith: { $1 }) {
            if let change = byName[name] { try value.checkLeavesBlobsIntact(change) }
        }
    }
}
