import CRDT

/// Writes one JSON object, field by field.
@usableFromInline package struct JSONObjectWriter {
    /// A key that is encoded once, for a field that is written often.
    struct Key: Sendable {
        /// `,"name":`
        fileprivate var text = [UInt8(ascii: ",")]

        init(_ name: String) {
            text.append(json: name)
            text.append(UInt8(ascii: ":"))
        }
    }

    private var isEmpty = true

    @usableFromInline package init(_ out: inout [UInt8]) { out.append(UInt8(ascii: "{")) }

    @usableFromInline package mutating func key(_ name: String, into out: inout [UInt8]) {
        if !isEmpty { out.append(UInt8(ascii: ",")) }
        isEmpty = false
        out.append(json: name)
        out.append(UInt8(ascii: ":"))
    }

    mutating func key(_ key: Key, into out: inout [UInt8]) {
        out.append(copying: key.text.span.bytes.extracting(droppingFirst: isEmpty ? 1 : 0))
        isEmpty = false
    }

    /// Adds a field, unless `write` appends the JSON text `omitted` as its value.
    @inline(__always) mutating func add(
        _ key: Key, unless omitted: [UInt8], into out: inout [UInt8], _ write: (inout [UInt8]) -> Void
    ) {
        let (before, start) = (self, out.count)
        self.key(key, into: &out)
        let value = out.count
        write(&out)
        guard out.span.bytes.extracting(droppingFirst: value).isEqual(to: omitted) else { return }
        out.removeLast(out.count - start)
        self = before
    }

    package mutating func add(_ name: String, _ value: String, into out: inout [UInt8]) {
        key(name, into: &out)
        out.append(json: value)
    }

    package mutating func add(_ name: String, _ value: Int, into out: inout [UInt8]) {
        key(name, into: &out)
        out.append(json: value)
    }

    /// Adds a field whose value is already encoded as JSON.
    package mutating func add(_ name: String, json value: [UInt8], into out: inout [UInt8]) {
        key(name, into: &out)
        out += value
    }

    @usableFromInline package func close(into out: inout [UInt8]) { out.append(UInt8(ascii: "}")) }
}
