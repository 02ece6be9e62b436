/// The fields of an object in a body, in order and without duplicate names.
package struct Members {
    package typealias Member = (name: String, value: JSONScanner.Value)

    package private(set) var all: [Member] = []
    private var names: Set<[UInt8]> = []

    /// Reads a body that must be an object.
    package init(_ body: RawSpan) throws(NodeError) {
        try JSONScanner.oneObject(body, "the body") { (scanner, key) throws(JSONError) in
            try add(key, try scanner.value(body), body)
        }
    }

    /// Reads an object nested in the body.
    package init(_ object: JSONScanner.Value, _ body: RawSpan) throws(NodeError) {
        do throws(JSONError) {
            var scanner = JSONScanner(object.range)
            _ = try scanner.object(body) { (scanner, key) throws(JSONError) in
                try add(key, try scanner.value(body), body)
            }
        } catch {
            throw .invalid(error, in: body)
        }
    }

    private mutating func add(
        _ key: JSONScanner.Value, _ value: JSONScanner.Value, _ body: RawSpan
    ) throws(JSONError) {
        let name = JSONText.text(key, body)
        guard names.insert(Array(name.utf8)).inserted else { throw JSONError.twice(key) }
        all.append((name, value))
    }

    package subscript(name: String) -> JSONScanner.Value? { all.first { $0.name.isSame(as: name) }?.value }
}
