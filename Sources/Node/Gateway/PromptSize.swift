import HyphaClient
import JSON

/// Estimates the tokens of a request without the model's tokenizer.
struct PromptSize {
    /// The most tokens for an image: Anthropic's limit is about 4,800, and most models use fewer than 2,000.
    private static let imageTokens = 5_000
    /// The allowance for input that the request only refers to, such as a stored file or an earlier response.
    private static let referenceTokens = 20_000
    private static let referenceKeys: Set = ["file_id", "file_url", "previous_response_id", "conversation"]

    /// Prefixes of the types of tools that the client runs. The provider runs all others.
    private static let clientTools = [
        "function", "custom", "bash", "text_editor", "computer", "memory", "local_shell", "apply_patch",
    ]

    /// The count to reserve. It is above the real count for prose, code, numbers and other scripts.
    private(set) var upper = 16
    private var textBytes = 0, mediaTokens = 0

    /// The count to record if the provider reports none: a token for 4 bytes of text, by OpenAI's rule of thumb.
    var typical: Int { textBytes / 4 + mediaTokens }

    init(_ request: JSONValue) {
        add(request, key: "", in: .null)
        addMedia(Self.referenceTokens * Self.countReferences(in: request))
        // Providers add their own instructions to a request with tools.
        if request["tools"]?.elements?.isEmpty == false { upper += 600 }
    }

    /// The size of an audio file. Compressed speech has about 2 kB a second, which models read as at most 20 tokens.
    init(audioBytes: Int) { addMedia(audioBytes / 100) }

    private mutating func addMedia(_ tokens: Int) { (upper, mediaTokens) = (upper + tokens, mediaTokens + tokens / 4) }

    private mutating func add(_ value: JSONValue, key: String, in parent: JSONValue) {
        switch value {
        case .object(let fields):
            if ["image", "image_url", "input_image"].contains(value["type"]?.string) { addMedia(Self.imageTokens) }
            if value["type"] == "document", value["source"]?["type"] == "url" { addMedia(Self.referenceTokens) }
            for (key, field) in fields where !(key == "model" && parent == .null) {
                upper += 1 + key.utf8.count / 8
                add(field, key: key, in: value)
            }
        case .array(let elements): for element in elements { add(element, key: "", in: value) }
        case .string(let text):
            if Self.referenceKeys.contains(key) {
                addMedia(Self.referenceTokens)
            } else if let type = Self.mediaType(of: text, key: key, in: parent) {
                // A page of a PDF has up to 3,000 tokens, and rarely fewer than 30 kB in Base64.
                if !type.hasPrefix("image") {
                    addMedia(type.hasPrefix("audio") ? text.utf8.count / 100 : max(3_000, text.utf8.count / 10))
                }
            } else {
                (upper, textBytes) = (upper + Self.upperTokens(in: text), textBytes + text.utf8.count)
            }
        case .number, .bool: upper += 1
        case .null: break
        }
    }

    /// The number of objects that the provider replaces with input of its own: stored items, and the results of hosted tools.
    private static func countReferences(in request: JSONValue) -> Int {
        func list(_ key: String) -> [JSONValue] { request[key]?.elements ?? [] }
        let stored =
            (list("input") + list("messages").compactMap { $0["audio"] }
            + ["prompt", "conversation"].compactMap { request[$0] }).count {
                guard case .object(let fields) = $0, $0["id"] != nil else { return false }
                return fields.allSatisfy { ["id", "type", "version", "variables"].contains($0.key) }
            }
        let hosted = list("tools").count { tool in
            tool["type"]?.string.map { !clientTools.contains(where: $0.hasPrefix) } ?? false
        }
        return stored + hosted + list("mcp_servers").count + (request["web_search_options"] ?? .null == .null ? 0 : 1)
    }

    /// The media type of a string that holds a file; nil for text.
    private static func mediaType(of text: String, key: String, in parent: JSONValue) -> String? {
        switch key {
        case "url", "image_url": text.hasPrefix("data:image") ? "image" : nil
        case "file_data": "application"
        case "data" where parent["type"] == "base64": parent["media_type"]?.string ?? "application"
        case "data" where parent["format"] != nil: "audio"
        default: nil
        }
    }

    /// Counts a token for every three lower-case letters in a row, for every two bytes outside ASCII, and for every other
    /// character except a single space. Before a digit, many tokenizers give that space a token, too.
    private static func upperTokens(in text: String) -> Int {
        var (count, run, wide, previous) = (0, 0, 0, UInt8(0))
        for byte in text.utf8 {
            if (97...122).contains(byte) {
                if run % 3 == 0 { count += 1 }
                run += 1
            } else {
                run = 0
                if byte >= 128 { wide += 1 } else if byte != 32 || previous == 32 { count += 1 }
                if previous == 32, (48...57).contains(byte) { count += 1 }
            }
            previous = byte
        }
        return count + (wide + 1) / 2
    }
}
