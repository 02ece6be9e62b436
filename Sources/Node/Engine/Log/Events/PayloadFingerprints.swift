import CRDT
import JSON

/// The fields of one event's payload, prepared for any number of filters.
///
/// A fingerprint is a 64-bit hash of a field's path and value. A filter holds the fingerprints that it requires. The
/// payload is scanned once, when the first filter needs it, and each test is then one lookup. So matching takes time
/// linear in the size of the event plus the number of tests, however large their values are.
///
/// Paths are hashed segment by segment, so `{"a.b": 1}` and `{"a": {"b": 1}}` both have the path `a.b`. Values with the
/// same meaning have the same hash: the order of fields and the spelling of numbers and strings do not matter. A
/// publisher that forges a collision gains nothing, since it could as well send the value, and grants are checked
/// separately.
package struct PayloadFingerprints {
    private var fingerprints: Set<UInt64>?

    package init() {}

    /// Whether the payload of the event has all of these fingerprints.
    mutating func contains(_ required: [UInt64], _ kind: EventKind, _ json: RawSpan) -> Bool {
        let found = all(kind, json)
        return required.allSatisfy { found.contains($0) }
    }

    mutating func all(_ kind: EventKind, _ json: RawSpan) -> Set<UInt64> {
        let found = fingerprints ?? Self.scan(kind, json)
        fingerprints = found
        return found
    }

    /// The fingerprints that a filter requires, computed from its JSON object of paths and values.
    static func required(by object: RawSpan) -> [UInt64] {
        var found: [UInt64] = []
        var scanner = JSONScanner(object)
        var inner: Set<UInt64> = []
        _ = try? scanner.object(object) { (scanner, key) throws(JSONError) in
            let value = try hashNext(&scanner, object, at: nil, into: &inner)
            found.append(combine(path(0, key, object), value))
        }
        return found.sorted()
    }

    private static func scan(_ kind: EventKind, _ json: RawSpan) -> Set<UInt64> {
        let name: StaticString = kind == .semp ? "payload" : kind == .bus ? "data" : "content"
        var found: Set<UInt64> = []
        var scanner = JSONScanner(json, isStored: true)
        _ = try? scanner.object(json) { (scanner, key) throws(JSONError) in
            if JSONText.matches(key, name, json) {
                _ = try hashNext(&scanner, json, at: 0, into: &found)
            } else {
                _ = try scanner.value(json)
            }
        }
        return found
    }

    /// Scans the next value and returns its hash. Adds the fingerprints of its fields, unless `parent` is nil: no path
    /// leads into an array.
    private static func hashNext(
        _ scanner: inout JSONScanner, _ bytes: RawSpan, at parent: UInt64?, into found: inout Set<UInt64>
    ) throws(JSONError) -> UInt64 {
        let kind = try scanner.peek(bytes)
        var hash: UInt64 = 0
        switch kind {
        case .object:
            try scanner.enterObject(bytes)
            while let key = try scanner.nextKey(bytes) {
                var own: UInt64?
                if let parent { own = path(parent, key, bytes) }
                let value = try hashNext(&scanner, bytes, at: own, into: &found)
                if let own { found.insert(combine(own, value)) }
                hash &+= combine(hashText(key, bytes), value)
            }
        case .array:
            try scanner.enterArray(bytes)
            while try scanner.nextElement(bytes) {
                hash = combine(hash, try hashNext(&scanner, bytes, at: nil, into: &found))
            }
        case .string: hash = hashText(try scanner.value(bytes), bytes)
        case .number:
            let number = JSONText.double(bytes, try scanner.value(bytes).range) ?? 0
            hash = number == 0 ? 0 : number.bitPattern
        case .true_, .false_, .null: _ = try scanner.value(bytes)
        }
        return combine(UInt64(kind.rawValue), hash)
    }

    private static func hashText(_ string: JSONScanner.Value, _ bytes: RawSpan) -> UInt64 {
        JSONText.withCanonical(string, bytes) { XXH64.hash($0) }
    }

    /// Extends the hash of a path with the dot-separated segments of a key.
    private static func path(_ parent: UInt64, _ key: JSONScanner.Value, _ bytes: RawSpan) -> UInt64 {
        JSONText.withCanonical(key, bytes) { text -> UInt64 in
            var (hash, start) = (parent, 0)
            while start <= text.byteCount {
                let end = AddressPattern.segmentEnd(text, from: start)
                hash = XXH64.hash(text.extracting(start..<end), seed: hash)
                start = end + 1
            }
            return hash
        }
    }

    private static func combine(_ first: UInt64, _ second: UInt64) -> UInt64 {
        XXH64.avalanche(XXH64.avalanche(first &+ 0x9e37_79b9_7f4a_7c15) ^ second)
    }
}
