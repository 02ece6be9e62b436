import JSON

/// A piece of a task's input or result: text, structured data or a file.
package struct TaskPart: Equatable, JSONRecord {
    private var text: String?, data: JSONValue?, base64: String?, url: String?
    private var filename: String?, mediaType: String?, metadata: JSONValue?

    package static let list = JSONType<[TaskPart]>.list(of: .record, count: 0...1_000)
    package static let schemaName: String? = "TaskPart"
    package static let fields: [JSONField<Self>] = [
        .ifSet("text", \.text, .text), .ifSet("data", \.data, .json, "Any JSON value except null."),
        .ifSet("base64", \.base64, .text, "The content of a file, in Base64 (RFC 4648, section 4)."),
        .ifSet("url", \.url, .text(bytes: 1...8_192), "The location of a file. The node does not fetch it."),
        .ifSet("filename", \.filename, .shortText), .ifSet("media_type", \.mediaType, .shortText),
        .ifSet("metadata", \.metadata, .object),
    ]

    package init() {}

    var valueCount: Int { 4 + (data?.valueCount ?? 0) + (metadata?.valueCount ?? 0) }

    package func validate() throws(NodeError) {
        guard [text != nil, data != nil, base64 != nil, url != nil].count(where: { $0 }) == 1 else {
            throw .invalid("expected exactly one of text, data, base64 and url")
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

/// Everything that an agent receives to do a task.
package struct TaskInput: Equatable, JSONRecord {
    package var value: JSONValue?
    package var parts: [TaskPart] = []
    package var conversation: Name?
    package var metadata: JSONValue?
    /// The span of a step.
    package var trace: TraceContext?

    package static let fields: [JSONField<Self>] = [
        .field("input", \.value, .optional(.json), "The input for the agent; `description` by default.").omittingNull,
        .field("parts", \.parts, TaskPart.list, "Texts, data and files for the agent.").omitting(json: "[]"),
        .ifSet("conversation_id", \.conversation, .name, "Groups the tasks of one conversation."),
        .ifSet("metadata", \.metadata, .object, "The client's own fields, which the agent receives."),
    ]

    package init() {}
}

/// Everything that an agent returns.
package struct TaskOutput: Equatable, Sendable {
    package var value = JSONValue.null
    package var parts: [TaskPart] = []
    package var metadata: JSONValue?
}
