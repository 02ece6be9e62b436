import CRDT
import Gossip
import JSON

extension EntryKind {
    /// A `RankingEntry`. Not visible to clients.
    static let ranking = EntryKind(rawValue: 15)
}

/// A change to the rankings that is not an outcome.
enum RankingEntry: Equatable, Sendable {
    /// Advances the clock of a scope, which makes it forget. Encoded as 0, the reading (varint) and the scope.
    case advance(scope: [UInt8], reading: UInt64)
    /// Drops the scopes that have not changed after a hybrid time. Encoded as 1 and that time (8 bytes).
    case expire(through: UInt64)

    init(_ bytes: RawSpan) throws(DecodeError) {
        var cursor = ByteCursor(bytes)
        switch try cursor.u8(bytes) {
        case 0:
            let reading = try cursor.varint(bytes)
            guard reading <= OutcomeCounter.maximumReading else { throw .badValue(field: "reading") }
            self = .advance(scope: bytes.extracting(cursor.offset..<cursor.end).array, reading: reading)
        case 1: self = .expire(through: try cursor.u64(bytes))
        default: throw .badValue(field: "change of rankings")
        }
    }

    var encoded: [UInt8] {
        var out: [UInt8] = []
        encode(into: &out)
        return out
    }

    func encode(into out: inout [UInt8]) {
        switch self {
        case .advance(let scope, let reading):
            out.append(0)
            out.append(varint: reading)
            out += scope
        case .expire(let time):
            out.append(1)
            out.append(littleEndian: time)
        }
    }
}
