import CRDT

/// A piece of a task's input or result: text, structured data or a file.
package struct TaskPart: Equatable, JSONRecord {
    package var text: String?, data: JSONValue?, blob: BlobReference?, base64: String?, url: String?
    package var filename: String?, mediaType: String?, metadata: JSONValue?

    package static let maximumCount = 1_000
    package static let list = JSONType<[TaskPart]>.list(of: .record, count: 0...maximumCount)
    package static let schemaName: String? = "TaskPart"
    package static let fields: [JSONField<Self>] = [
        .ifSet("text", \.text, .text), .ifSet("data", \.data, .json, "Any JSON value except null."),
        .ifSet("blob", \.blob, reference, "A file, as the reference that `POST /api/blobs` has returned."),
        .ifSet("base64", \.base64, .text, "The content of a small file, in Base64 (RFC 4648, section 4)."),
        .ifSet("url", \.url, .text(bytes: 1...8_192), "The location of a file. The node does not fetch it."),
        .ifSet("filename", \.filename, .shortText), .ifSet("media_type", \.mediaType, .shortText),
        .ifSet("metadata", \.metadata, .object),
    ]

    private static var reference: JSONType<BlobReference> {
        JSONType<JSONValue>.object.converting(
            expecting: "a reference to a file, with its digest in $blob; put a moved value into data",
            read: { $0.isMovedValue ? nil : BlobReference($0) },
            write: { $0.json })
    }

    package init() {}

    /// A text part for a string, a file part for a reference to a blob, and a data part for any other value.
    package init(_ value: JSONValue) {
        if let file = BlobReference(value) {
            (filename, mediaType) = (file.name, file.mediaType)
            blob = file.isMovedValue ? file.asFile(mediaType: mediaType, name: filename) : file
        } else if let string = value.string {
            text = string
        } else {
            data = value
        }
    }

    /// Reads the parts in a response of a node.
    package static func all(in json: JSONValue?) -> [TaskPart] {
        ((try? list.read(json ?? [])) ?? []).map { stored in
            var part = stored
            (part.filename, part.mediaType) = (part.filename ?? part.blob?.name, part.mediaType ?? part.blob?.mediaType)
            // A large text travels as `data`, because `text` cannot hold the reference to a moved value.
            if let text = part.data?.string, text.utf8.count > BlobReference.largeValueBytes {
                (part.text, part.data) = (text, nil)
            }
            return part
        }
    }

    package var isFile: Bool { blob != nil || base64 != nil || url != nil }

    /// The bytes of a file that the part itself holds; nil for any other part.
    package func inlineBytes() throws(NodeError) -> [UInt8]? {
        guard let base64 else { return nil }
        guard let bytes = [UInt8](base64: base64) else { throw .invalid("expected the file's content in Base64") }
        return bytes
    }

    /// Replaces the bytes of a file by the blob to which they were uploaded.
    package mutating func refer(to uploaded: BlobReference) {
        (blob, base64) = (uploaded.asFile(mediaType: mediaType, name: filename), nil)
    }

    /// Replaces the blob of a file by its bytes, for a receiver that cannot download it.
    package mutating func embed(_ bytes: [UInt8]) { (blob, base64) = (nil, bytes.base64) }

    package var valueCount: Int {
        4 + (blob?.json.valueCount ?? 0) + (data?.valueCount ?? 0) + (metadata?.valueCount ?? 0)
    }

    package func validate() throws(NodeError) {
        guard [text != nil, data != nil, blob != nil, base64 != nil, url != nil].count(where: { $0 }) == 1 else {
            throw .invalid("expected exactly one of text, data, blob, base64 and url")
        }
        if let base64, !Self.isBase64(base64.utf8) {
            throw .invalid(field: "base64", "expected Base64 with padding and without line breaks")
        }
    }

    private static func isBase64(_ text: String.UTF8View) -> Bool {
        let padding = text.suffix(2).reversed().prefix { $0 == UInt8(ascii: "=") }.count
        return text.count % 4 == 0
            && text.dropLast(padding).allSatisfy {
                (0x61...0x7a).contains($0 | 0x20) || (0x2f...0x39).contains($0) || $0 == UInt8(ascii: "+")
            }
    }
}

extension [TaskPart] {
    /// The parts as one value, for clients that read only a task's `result`: the texts joined by line breaks, the data or
    /// blob of a single part, or else the list of parts.
    package var value: JSONValue {
        if isEmpty { return .null }
        if allSatisfy({ $0.text != nil }) { return JSONValue(jsonOrText: compactMap(\.text).joined(separator: "\n")) }
        if count == 1, let only = self[0].data ?? self[0].blob?.json { return only }
        return json
    }

    /// The parts, followed by a file part for each further blob that their data refers to. In other protocols, data cannot
    /// contain files.
    package var withNestedFiles: [TaskPart] {
        var seen = Set(compactMap { $0.blob?.digest })
        let nested = flatMap { $0.data?.blobReferences ?? [] }.filter { seen.insert($0.digest).inserted }
        return self + nested.map { TaskPart($0.json) }
    }

    /// The parts of a completed task: its `result_parts`, preceded by its `result` unless that only repeats them.
    package init(resultOf task: JSONValue) {
        let (result, parts) = (task["result"] ?? .null, TaskPart.all(in: task["result_parts"]))
        self = result == .null || result == parts.value ? parts : [TaskPart(result)] + parts
    }

    /// The parts of an assignment: its `parts`, preceded by its `input` unless that only repeats them.
    package init(inputOf task: JSONValue) {
        let (input, parts) = (task["input"] ?? task["description"] ?? .null, TaskPart.all(in: task["parts"]))
        self = input == .null || !parts.isEmpty && input == parts.input ? parts : [TaskPart(input)] + parts
    }

    /// The parts as a task's `input`, for agents that read nothing else: the data of a single part, or else one line for
    /// each part. A file is represented by its URL or name.
    package var input: JSONValue {
        if count == 1, let data = self[0].data { return data }
        return .string(
            map { $0.text ?? $0.data?.plain ?? $0.url ?? "[file \($0.filename ?? $0.mediaType ?? "without a name")]" }
                .joined(separator: "\n"))
    }

    /// The fields of `POST /api/tasks` for a message with these parts.
    package var taskFields: JSONValue {
        let text = input.plain
        let description =
            text.utf8.count <= 64 << 10 ? text : String(String.UnicodeScalarView(text.unicodeScalars.prefix(1_000)))
        return .members([
            "description": .string(description.isEmpty ? "(no text)" : description),
            "input": input == .string(description) && !text.isEmpty ? nil : input,
            "parts": self == [TaskPart(input)] ? nil : json,
        ])
    }
}

extension [UInt8] {
    /// Decodes Base64 in either alphabet, with or without padding.
    package init?(base64 text: String) {
        guard let bytes = try? Base64URL.decode(any: text) else { return nil }
        self = bytes
    }

    /// The bytes in Base64 with padding (RFC 4648, section 4).
    package var base64: String { Base64URL.padded(self) }
}

extension JSONValue {
    /// Parses JSON, or else takes the text without its trailing white space.
    package init(jsonOrText text: String) {
        var bytes = Array(text.utf8)
        while let last = bytes.last, [10, 13, 32].contains(last) { bytes.removeLast() }
        self = (try? JSONValue(bytes)) ?? .string(String(decoding: bytes, as: UTF8.self))
    }

    /// The object without some of its fields; nil if no field remains, or if this is not an object.
    package func removing(_ names: String...) -> JSONValue? {
        guard case .object(let fields) = self else { return nil }
        let rest = fields.filter { !names.contains($0.key) }
        return rest.isEmpty ? nil : .object(rest)
    }

    /// The fields of both objects. Those of `other` win, and unlike in `merging`, its null values are kept.
    package func overwritten(by other: JSONValue?) -> JSONValue {
        guard case .object(let new)? = other else { return self }
        guard case .object(let old) = self else { return .object(new) }
        let names = Set(new.map { Name($0.key) })
        return .object(old.filter { !names.contains(Name($0.key)) } + new)
    }
}
