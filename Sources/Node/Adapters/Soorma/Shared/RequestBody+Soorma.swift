import CRDT
import JSON

/// Bodies as Soorma's SDKs send them. Their models have one name for JSON (`agentId`) and one for Python (`agent_id`):
/// both are accepted, but not together. Members are found and stored under the first.
extension RequestBody {
    /// Reads a body of which only known members are used.
    package init(soorma bytes: RawSpan, mayBeEmpty: Bool = false) throws(NodeError) {
        try self.init(
            members: RequestBody(bytes, mayBeEmpty: mayBeEmpty).members.map { (Self.camelCase($0.key), $0.value) })
    }

    /// Reads an object that stands in the body under `name`, or is the whole body. Unknown members keep their names.
    package init(soorma bytes: RawSpan, of name: StaticString, known: [String]) throws(NodeError) {
        let whole = try RequestBody(bytes)
        var members = whole.members
        if members.contains(where: { $0.key.isSame(as: "\(name)") }) {
            guard let inner = try whole.object(name) else {
                throw .invalid(field: name, "expected an object, found null")
            }
            members = inner
        }
        try self.init(
            members: members.map { key, value in
                let camelCase = Self.camelCase(key)
                return (known.contains { $0.isSame(as: camelCase) } ? camelCase : key, value)
            })
    }

    /// Turns `agent_id` into `agentId`.
    private static func camelCase(_ name: String) -> String {
        var out: [UInt8] = []
        let underscore = UInt8(ascii: "_")
        for byte in name.utf8 {
            let isLetter = (UInt8(ascii: "a")...UInt8(ascii: "z")).contains(byte)
            if isLetter, out.last == underscore, out.dropLast().last ?? underscore != underscore {
                out[out.count - 1] = byte & ~0x20
            } else {
                out.append(byte)
            }
        }
        return String(decoding: out, as: UTF8.self)
    }

    /// A string that may be empty; nil if it is not given.
    package func anyText(_ name: StaticString, limit: Int = .max) throws(NodeError) -> String? {
        guard let value = self[name] else { return nil }
        guard let text = value.string else { throw .invalid(field: name, "expected a string, found \(value.phrase)") }
        guard text.utf8.count <= limit else { throw .invalid(field: name, "must have at most \(limit) bytes") }
        return text
    }
}
