import JSON
import Soorma

extension RequestBody {
    /// The id that the path names, or else a member of the body.
    func id(_ named: String?, or member: StaticString) throws(NodeError) -> String {
        if let named { return named }
        return try requiredText(member)
    }

    /// A short string that may be empty; nil if it is not given.
    func shortText(_ name: StaticString) throws(NodeError) -> String? {
        try anyText(name, limit: Self.maximumTextBytes)
    }

    /// An array of short strings, which may be empty and may repeat; nil if it is not given.
    func shortTexts(_ name: StaticString, most: Int) throws(NodeError) -> [String]? {
        guard let value = self[name] else { return nil }
        guard let elements = value.elements, elements.count <= most else {
            throw .invalid(field: name, "expected an array of at most \(most) strings, found \(value.phrase)")
        }
        let texts = elements.compactMap(\.string).filter { $0.utf8.count <= Self.maximumTextBytes }
        guard texts.count == elements.count else {
            throw .invalid(field: name, "expected strings of at most \(Self.maximumTextBytes) bytes")
        }
        return texts
    }
}

extension JSONValue {
    /// The members of an object, none of which may stand twice, as each becomes a field.
    func members(of name: StaticString) throws(NodeError) -> [(key: String, value: JSONValue)] {
        guard case .object(let members) = self else {
            throw .invalid(field: name, "expected an object, found \(phrase)")
        }
        var seen: Set<[UInt8]> = []
        for (key, _) in members where !seen.insert(Array(key.utf8)).inserted {
            throw .invalid(field: name, "\(key.prefix(64)) stands twice in it")
        }
        return members
    }
}
