import CRDT
import JSON

extension DocumentMap.Change {
    /// The name of the field that the change affects; nil for a change of the whole document.
    package var field: String? {
        switch self {
        case .create, .remove, .expireDocument, .expireFields: nil
        case .set(let field, _), .unset(let field), .expire(let field, _): field
        }
    }
}

extension [DocumentMap.Change] {
    /// The changes, without those that a later change of the same field overrides.
    var lastOfEachField: [DocumentMap.Change] {
        guard count > 1, mayRepeatField else { return self }
        var seen: Set<[UInt8]> = []
        var kept: [DocumentMap.Change] = []
        for change in reversed() {
            switch change {
            case .create, .remove, .expireDocument, .expireFields: kept.append(change)
            case .set(let field, _), .unset(let field), .expire(let field, _):
                if seen.insert(Array<UInt8>(field.utf8)).inserted { kept.append(change) }
            }
        }
        return kept.reversed()
    }

    /// Compares hashes, which needs no copy of each name.
    private var mayRepeatField: Bool {
        var hashes: [UInt64] = []
        hashes.reserveCapacity(count)
        for change in self {
            guard var field = change.field else { continue }
            hashes.append(field.withUTF8 { XXH64.hash(UnsafeRawBufferPointer($0).bytes) })
        }
        hashes.sort()
        return hashes.indices.dropFirst().contains { hashes[$0] == hashes[$0 - 1] }
    }
}
