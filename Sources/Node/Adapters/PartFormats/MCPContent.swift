import JSON

/// Converts between a task's parts and the content blocks of the Model Context Protocol (MCP 2025-06-18, "Tools").
package enum MCPContent {
    /// The part for a content block. Fields for which parts have no place, such as `annotations`, are kept in the part's
    /// `metadata`. A block of an unknown type becomes data.
    package static func part(_ block: JSONValue) -> TaskPart {
        var (part, rest) = (TaskPart(), block.removing("type"))
        switch block["type"]?.string {
        case "text": (part.text, rest) = (block["text"]?.string, rest?.removing("text"))
        case "image", "audio":
            (part.base64, part.mediaType, rest) = (
                block["data"]?.string, block["mimeType"]?.string, rest?.removing("data", "mimeType")
            )
        case "resource_link":
            (part.url, part.filename, part.mediaType) = (
                block["uri"]?.string, block["name"]?.string, block["mimeType"]?.string
            )
            rest = rest?.removing("uri", "name", "mimeType")
        case "resource":
            let resource = block["resource"]
            (part.text, part.base64, part.mediaType) = (
                resource?["text"]?.string, resource?["blob"]?.string, resource?["mimeType"]?.string
            )
            rest = (rest?.removing("resource") ?? [:]).overwritten(by: resource?.removing("text", "blob", "mimeType"))
                .removing()
        default: break
        }
        part.metadata = rest
        return (try? TaskPart(json: part.json)) ?? TaskPart(block)
    }

    /// `image` or `audio` if the file has a block type of its own.
    package static func mediaKind(of file: TaskPart) -> String? {
        ["image", "audio"].first { file.mediaType?.hasPrefix($0 + "/") == true }
    }

    /// The content block for a file. `uri` identifies it, unless it is a link.
    package static func block(_ file: TaskPart, uri: String, isEmbedded: Bool) -> JSONValue {
        let type = file.mediaType.map(JSONValue.string)
        guard let base64 = file.base64, isEmbedded else {
            return .members([
                "type": "resource_link", "uri": .string(file.url ?? uri), "name": .string(file.filename ?? "file"),
                "mimeType": type,
            ])
        }
        let details = file.filename.map { ["filename": .string($0)] as JSONValue }
        guard let kind = mediaKind(of: file) else {
            return .members([
                "type": "resource",
                "resource": .members(["uri": .string(uri), "mimeType": type, "blob": .string(base64)]),
                "_meta": details,
            ])
        }
        return .members(["type": .string(kind), "data": .string(base64), "mimeType": type, "_meta": details])
    }
}
