extension JSONType {
    /// JSON text that already has this shape, such as the value of a document's field. It is written without being
    /// parsed.
    package var copied: JSONType<[UInt8]> {
        JSONType<[UInt8]>(
            schema: schema, expected: expected,
            reader: { (json, strictness) throws(NodeError) in encoded(try reader(json, strictness)) },
            writer: { $1 += $0 })
    }

    /// A type that keeps an object exactly as the client wrote it, but documents it with this type's schema. It does
    /// not validate the fields, so the handler must.
    package var verbatim: JSONType<JSONValue> {
        var type = JSONType<JSONValue>.object
        type.schema = { _ in schema(.request) }
        return type
    }
}
