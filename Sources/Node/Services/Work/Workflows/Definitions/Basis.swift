import CRDT
import JSON
import ServiceKit

/// A hash of the request, the step definition and the step outcomes on which a write to an execution depends.
///
/// Both sides of a partition continue an execution, and the merge may change the outcome of a step. So every claim,
/// result, child and ending is written with its basis, and is void while the merged outcomes give another one. Nothing
/// has to be taken back, and all nodes agree whatever the order in which they read the fields.
struct Basis: Hashable, JSONRepresentable {
    /// The hash of nothing.
    static let start = Basis(hash: 0)

    private let hash: UInt64

    private init(hash: UInt64) { self.hash = hash }

    static let jsonType = JSONType<String>.text.converting(
        expecting: "a hash", read: { Basis(text: $0) }, write: { $0.text })

    init?(text: String) {
        guard let hash = UInt64(text, radix: 36) else { return nil }
        self.hash = hash
    }

    init(digesting value: JSONValue) { self.init(digesting: value.encoded()) }
    init(digesting text: [UInt8]) { hash = XXH64.hash(text.span.bytes) }

    /// Ignores the order of fields and the spelling of numbers, like `JSONValue.means`.
    init(meaningOf value: JSONValue) { self.init(digesting: Basis.normalized(value)) }

    private static func normalized(_ value: JSONValue) -> JSONValue {
        switch value {
        case .null, .bool, .string: return value
        case .number(let text):
            guard Int128(text) == nil, let number = Double(text) else { return value }
            let spelling: String = Int64(exactly: number)?.description ?? number.description
            return JSONValue.number(spelling)
        case .array(let elements): return JSONValue.array(elements.map { Basis.normalized($0) })
        case .object(var fields):
            fields.sort { $0.key.utf8.lexicographicallyPrecedes($1.key.utf8) }
            for at in fields.indices { fields[at].value = Basis.normalized(fields[at].value) }
            return JSONValue.object(fields)
        }
    }

    var text: String { String(hash, radix: 36) }

    func adding(_ other: Basis) -> Basis { adding(bits: other.hash) }
    func adding(_ number: Int) -> Basis { adding(bits: UInt64(truncatingIfNeeded: number)) }

    func adding(incarnation: WorkIncarnation?) -> Basis {
        incarnation.map { adding(Basis(digesting: $0.json)) } ?? self
    }

    /// Like `adding`, but the order of several calls does not matter.
    func including(_ other: Basis) -> Basis { Basis(hash: hash &+ XXH64.avalanche(other.hash)) }

    /// Replaces the upper half of the hash with that of a tag, which can still be recognized once the basis is void.
    func tagged(_ tag: Basis) -> Basis { Basis(hash: ((tag.hash >> 32) << 32) | (hash & 0xffff_ffff)) }
    func hasTag(_ tag: Basis) -> Bool { (hash >> 32) == (tag.hash >> 32) }

    private func adding(bits: UInt64) -> Basis { Basis(hash: XXH64.avalanche(XXH64.avalanche(hash &+ 1) ^ bits)) }
}
