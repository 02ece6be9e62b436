/// Writes one JSON object, field by field.
package struct JSONObjectWriter {
    private var isEmpty = true

    package init(_ out: inout [UInt8]) { out.append(UInt8(ascii: "{")) }

    package mutating func key(_ name: String, into out: inout [UInt8]) {
        if !isEmpty { out.append(UInt8(ascii: ",")) }
        isEmpty = false
        out.append(json: name)
        out.append(UInt8(ascii: ":"))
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

    package func close(into out: inout [UInt8]) { out.append(UInt8(ascii: "}")) }
}
