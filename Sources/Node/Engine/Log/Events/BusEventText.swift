import CRDT
import JSON

/// Writes the JSON of a bus event and records the positions of its fields, so that the event is accepted without a
/// scan. Adapters use it for events that they make from other protocols.
///
/// Nothing checks the syntax afterwards. Texts must be UTF-8, other values must be valid JSON, and keys must differ.
package struct BusEventText: Sendable {
    package private(set) var bytes: [UInt8]
    private(set) var fields = BusFields()

    /// Continues an object that has no closing brace yet. The fields that it already has are not recorded.
    package init(continuing start: [UInt8] = [UInt8(ascii: "{")]) { bytes = start }

    /// Starts another event. It keeps the buffers, unless they are large.
    package mutating func restart() {
        bytes.removeAll(keepingCapacity: bytes.capacity <= 64 << 10)
        bytes.append(UInt8(ascii: "{"))
        var extras = exchange(&fields.extras, with: [])
        extras.removeAll(keepingCapacity: true)
        fields = BusFields()
        fields.extras = extras
    }

    package mutating func finish() { bytes.append(UInt8(ascii: "}")) }

    package mutating func add(_ field: BusField, text: RawSpan) {
        _ = appendKey(field.word)
        fields[field] = appendText(text)
    }

    package mutating func add(_ field: BusField, text: String) {
        var text = text
        text.withUTF8 { add(field, text: UnsafeRawBufferPointer($0).bytes) }
    }

    /// Adds a value that was scanned in `json`.
    package mutating func add(_ field: BusField, _ value: JSONScanner.Value, _ json: RawSpan) {
        _ = appendKey(field.word)
        let start = bytes.count
        bytes.append(copying: json.extracting(value.range))
        fields[field] = JSONScanner.Value(kind: value.kind, range: start..<bytes.count, isLoose: value.isLoose)
    }

    /// Adds a field that is not a `BusField`.
    package mutating func add(extra name: StaticString, text: String) {
        var text = text
        let key = appendKey(name)
        let value = text.withUTF8 { appendText(UnsafeRawBufferPointer($0).bytes) }
        fields.extras.append((key, value))
    }

    /// Adds a field that is not a `BusField`. `write` appends an object without white space.
    package mutating func add(extra name: StaticString, object write: (inout [UInt8]) -> Void) {
        let key = appendKey(name)
        let start = bytes.count
        write(&bytes)
        fields.extras.append((key, JSONScanner.Value(kind: .object, range: start..<bytes.count, isLoose: false)))
    }

    private mutating func appendKey(_ name: StaticString) -> JSONScanner.Value {
        let isFirst = bytes.count == 1
        bytes.append(atMost: name.utf8CodeUnitCount + 4) { out in
            if !isFirst { out.append(UInt8(ascii: ",")) }
            out.append(UInt8(ascii: "\""))
            out.append(constant: name)
            out.append(constant: "\":")
        }
        let end = bytes.count - 1
        return JSONScanner.Value(kind: .string, range: end - name.utf8CodeUnitCount - 2..<end, isLoose: false)
    }

    private mutating func appendText(_ text: RawSpan) -> JSONScanner.Value {
        let start = bytes.count
        bytes.append(UInt8(ascii: "\""))
        JSONText.escape(text, into: &bytes)
        bytes.append(UInt8(ascii: "\""))
        let range = start..<bytes.count
        return JSONScanner.Value(kind: .string, range: range, isLoose: range.count != text.byteCount + 2)
    }
}
