import JSON

/// A version of the Agent2Agent protocol, and its JSON for messages and parts.
///
/// Version 1.0 uses ProtoJSON (A2A 1.0, section 5.5). Version 0.3 marks each object with a `kind`. The node's adapter and
/// the runner's client both convert through this type, so a message that passes through both is unchanged.
package enum A2AVersion: String, Sendable {
    case current = "1.0", legacy = "0.3"

    /// The field of a task's metadata that holds the details of A2A for which tasks have no field.
    package static let metadataKey = "a2a"

    /// The state of a task, by its name in version 0.3.
    package enum State: String, CaseIterable, Sendable {
        case submitted, working, inputRequired = "input-required", authRequired = "auth-required"
        case completed, failed, canceled, rejected

        /// Reads the name of either version.
        package init?(_ json: JSONValue?) {
            let name = json?.string ?? ""
            self.init(rawValue: (name.dropping(prefix: "TASK_STATE_") ?? name).lowercased().replacing("_", with: "-"))
        }

        package var isTerminal: Bool { [.completed, .failed, .canceled, .rejected].contains(self) }
        /// Whether the task is over, or waits for its client.
        package var isResting: Bool { self != .submitted && self != .working }
    }

    package func name(_ state: State) -> JSONValue {
        .string(
            self == .legacy ? state.rawValue : "TASK_STATE_" + state.rawValue.uppercased().replacing("-", with: "_"))
    }

    /// An object without its nil fields, and with `kind` in version 0.3.
    package func object(_ kind: String, _ fields: KeyValuePairs<String, JSONValue?>) -> JSONValue {
        JSONValue.members(["kind": self == .legacy ? .string(kind) : nil]).overwritten(by: .members(fields))
    }

    /// A message. `envelope` has its other fields, such as `messageId`.
    package func message(_ parts: [TaskPart], isFromUser: Bool, _ envelope: JSONValue) -> JSONValue {
        let role = self == .legacy ? (isFromUser ? "user" : "agent") : isFromUser ? "ROLE_USER" : "ROLE_AGENT"
        return envelope.overwritten(by: object("message", ["role": .string(role), "parts": json(parts)]))
    }

    // MARK: - Parts

    /// The JSON of parts. A file in a blob has its reference in place of its bytes, until `replacingFiles` is applied.
    package func json(_ parts: [TaskPart]) -> JSONValue { .array(parts.map(json)) }

    /// Gives each file part that still has a reference its bytes, or else its URL at the node `base`.
    package func replacingFiles(in json: JSONValue, base: String, _ bytes: (BlobReference) -> [UInt8]?) -> JSONValue {
        if let elements = json.elements { return .array(elements.map { replacingFiles(in: $0, base: base, bytes) }) }
        guard case .object(let fields) = json else { return json }
        let (bytesKey, urlKey) = self == .legacy ? ("bytes", "uri") : ("raw", "url")
        return .object(
            fields.map { key, value in
                // These belong to the user, and have no parts inside.
                if key == "data" || key == "metadata" { return (key, value) }
                guard key == bytesKey, let blob = BlobReference(value) else {
                    return (key, replacingFiles(in: value, base: base, bytes))
                }
                guard let content = bytes(blob) else { return (urlKey, .string(base + blob.path)) }
                return (bytesKey, .string(content.base64))
            })
    }

    private func json(_ part: TaskPart) -> JSONValue {
        func text(_ value: String?) -> JSONValue? { value.map { .string($0) } }
        let content = part.blob?.json ?? text(part.base64)
        guard self == .legacy else {
            return .members([
                "text": text(part.text), "data": part.data, "raw": content, "url": text(part.url),
                "filename": text(part.filename), "mediaType": text(part.mediaType), "metadata": part.metadata,
            ])
        }
        if part.isFile {
            let file = JSONValue.members([
                "bytes": content, "uri": text(part.url), "name": text(part.filename),
                "mimeType": text(part.mediaType),
            ])
            return object("file", ["file": file, "metadata": part.metadata])
        }
        // In version 0.3, only files have a name and a type, and data must be an object.
        let extras = JSONValue.members(["filename": text(part.filename), "mediaType": text(part.mediaType)]).removing()
        let metadata = extras?.overwritten(by: part.metadata) ?? part.metadata
        if case .object? = part.data { return object("data", ["data": part.data, "metadata": metadata]) }
        return object("text", ["text": text(part.text ?? part.data?.plain), "metadata": metadata])
    }

    /// Reads the parts of a message or an artifact in either version. The content of a file is checked only when it is
    /// decoded (`TaskPart.inlineBytes`), because it may have megabytes.
    ///
    /// - Throws: An error that names a part whose content a task cannot hold.
    package static func parts(of container: JSONValue?) throws(NodeError) -> [TaskPart] {
        var parts: [TaskPart] = []
        for (index, json) in (container?["parts"]?.elements ?? []).enumerated() {
            let file = json["file"]
            var fields = JSONValue.members([
                "text": json["text"], "data": json["data"], "url": json["url"] ?? file?["uri"],
                "filename": json["filename"] ?? file?["name"],
                "media_type": json["mediaType"] ?? json["media_type"] ?? file?["mimeType"],
                "metadata": json["metadata"],
            ])
            // ProtoJSON may write an unset string as "".
            for name in ["filename", "media_type"] where fields[name] == "" { fields = fields.removing(name) ?? [:] }
            do throws(NodeError) {
                let raw = content(ofFile: json)
                guard raw == nil || raw?.string != nil else { throw .invalid("expected the file's content in Base64") }
                var part = try TaskPart(json: fields.overwritten(by: raw == nil ? nil : ["base64": ""]))
                part.base64 = raw?.string
                parts.append(part)
            } catch {
                throw error.located(at: "parts[\(index)]")
            }
        }
        return parts
    }

    /// The Base64 of a file part in either version.
    package static func content(ofFile part: JSONValue) -> JSONValue? {
        (part["raw"] ?? part["file"]?["bytes"]).flatMap { $0 == .null ? nil : $0 }
    }
}
