import HyphaClient
import JSON
import ModelAPI

/// Estimates the tokens of a request.
///
/// A provider may put any part of a request into the prompt, so every key, number and string counts as text. The only
/// exception is the Base64 of an image, a recording or a PDF at a position where the request's dialect defines one.
struct PromptSize {
    /// The position of a value. The elements of a list have the position of the list.
    private enum Place {
        case request, message, part
        /// The `source` of an Anthropic document.
        case documentSource
        /// A file, or the object around it.
        case media(Medium)
        /// A prompt that may be a list of token ids.
        case tokens
        case reference, storedImage, tool, text
    }

    private enum Medium { case image, audio, video, file }

    /// The most tokens for an image: Anthropic's limit is about 4,800, and most models use fewer than 2,000.
    private static let image = TextSize(upper: 5_000, typical: 1_250)
    /// The allowance for input that the request only refers to, such as a stored file or an earlier response.
    private static let reference = TextSize(upper: 20_000, typical: 5_000)
    /// Some clients send their whole history as references, one for each message.
    private static let furtherItem = TextSize(upper: 2_000, typical: 250)
    private static let punctuation = TextSize(upper: 1, typical: 1)
    /// The keys that a chat template replaces with a marker.
    private static let envelope: Set = ["messages", "role", "content", "type", "text", "max_tokens", "stream"]

    private let endpoint: ModelEndpoint
    private var size = TextSize(upper: 10)
    private let previousTokens: Int?
    /// Whether the prompt has a stored item or a file, whose real size may be many times larger or smaller.
    private(set) var isGuess = false
    /// Whether the request refers to input that only the model's context size limits. `upper` is then no bound.
    private(set) var hasReference = false

    /// The count that budgets reserve.
    var worst: Int { max(size.worst, upper) }
    /// The count for rate limits, and for a call without a reported usage.
    var upper: Int { min(size.upper, TokenUsage.range.upperBound) }
    /// The most likely count.
    var typical: Int { min(size.typical, upper) }

    /// `previousTokens` is the size of the response that the request continues, if that is known.
    init(_ request: JSONValue, at endpoint: ModelEndpoint, previousTokens: Int? = nil) {
        (self.endpoint, self.previousTokens) = (endpoint, previousTokens)
        size += TextSize(upper: previousTokens ?? 0, typical: previousTokens ?? 0)
        add(request, at: .request)
        // Providers add their own instructions to a request with tools.
        if request["tools"]?.elements?.isEmpty == false { size += TextSize(upper: 600) }
    }

    init(audioBytes: Int) {
        (endpoint, previousTokens) = (.transcriptions, nil)
        size += Self.recording(bytes: audioBytes)
    }

    /// Compressed speech has about 2 kB a second, which models read as at most 20 tokens.
    private static func recording(bytes: Int) -> TextSize { TextSize(upper: bytes / 100, typical: bytes / 400) }

    private mutating func add(_ value: JSONValue, at place: Place) {
        switch (value, place) {
        case (.array(let elements), _):
            size += TextSize(upper: 1)
            for element in elements { add(element, at: place) }
        case (.null, _), (.bool, _): size += TextSize(upper: 2, typical: 1)
        case (_, .storedImage):
            size += Self.image
            add(value, at: .text)
        case (_, .reference):
            (isGuess, hasReference) = (true, true)
            size += Self.reference
            add(value, at: .text)
        case (.object(let fields), _): add(fields, at: place)
        case (.string(let text), .media(let medium)): add(text, as: medium)
        case (.string(let text), _):
            size += TextSize(text)
            size += TextSize(upper: 1)
        case (.number(let digits), .tokens) where digits.utf8.count <= 7: size += Self.punctuation
        case (.number(let digits), _):
            // A server may write 1e20 out in full.
            let count = digits.utf8.count + (digits.utf8.contains { $0 | 32 == 101 } ? 20 : 0)
            size += TextSize(upper: count + 2, typical: (count + 2) / 3)
        }
    }

    private mutating func add(_ fields: [(key: String, value: JSONValue)], at place: Place) {
        let object = JSONValue.object(fields)
        // Servers disagree about which of two fields counts.
        let type = fields.count { $0.key == "type" } == 1 ? object["type"]?.string ?? "" : ""
        size += Self.punctuation
        var isEnvelope = false
        switch place {
        case .request, .part: isEnvelope = true
        case .message:
            isEnvelope = true
            if object["id"] != nil, ["", "item_reference"].contains(type), object["role"] == nil {
                size += isGuess ? Self.furtherItem : Self.reference
                (isGuess, hasReference) = (true, true)
            }
        case .tool:
            // A template or a translation puts a frame around each tool.
            size += TextSize(upper: 40)
        case .documentSource, .media, .tokens, .reference, .storedImage, .text: break
        }
        let isMislabelled = fields.contains { $0.key == "media_type" && !Self.isBinary($0.value.string ?? "") }
        for (key, value) in fields {
            if case .request = place, key == "model" || key == "max_tokens" && value.wholeNumber != nil { continue }
            size += TextSize(upper: 1)
            if !isEnvelope || !Self.envelope.contains(key) {
                size += TextSize(key)
                size += Self.punctuation
            }
            let inner = self.place(of: key, in: place, type: type)
            if isMislabelled, case .media = inner, let text = value.string {
                addEncodedText(text[...])
            } else {
                add(value, at: inner)
            }
        }
    }

    /// The position of a field in an object that has the given position and `type`.
    private func place(of key: String, in parent: Place, type: String) -> Place {
        switch parent {
        case .text, .tokens, .reference, .storedImage: .text
        case .tool: key == "tools" ? .tool : .text
        case .request:
            switch (endpoint, key) {
            case (.chat, "messages"), (.messages, "messages"), (.countTokens, "messages"), (.responses, "input"):
                .message
            case (.completions, "prompt"), (.embeddings, "input"): .tokens
            case (_, "tools"): .tool
            case (.responses, "prompt"), (_, "conversation"): .reference
            case (_, "previous_response_id") where previousTokens == nil: .reference
            default: .text
            }
        case .message:
            switch (endpoint, key) {
            case (_, "content"), (.responses, "output"): .part
            case (.chat, "audio"): .reference
            case (.responses, "result") where type == "image_generation_call": .media(.image)
            default: .text
            }
        case .part: placeInPart(of: key, type: type)
        case .documentSource:
            switch (type, key) {
            case ("base64", "data"): .media(.file)
            case ("content", "content"): .part
            case (_, "url"), (_, "file_id"): .reference
            default: .text
            }
        case .media(.image) where key == "file_id": .storedImage
        case .media:
            ["url", "data", "file_data"].contains(key) && type != "text"
                ? parent : key == "file_id" ? .reference : .text
        }
    }

    private func placeInPart(of key: String, type: String) -> Place {
        switch (endpoint.isAnthropic ? .messages : endpoint, type, key) {
        case (.chat, "image_url", "image_url"), (.responses, "input_image", "image_url"),
            (.responses, "computer_screenshot", "image_url"), (.messages, "image", "source"):
            .media(.image)
        case (.chat, "input_audio", "input_audio"), (.responses, "input_audio", "input_audio"),
            (.chat, "audio_url", "audio_url"):
            .media(.audio)
        case (.chat, "video_url", "video_url"): .media(.video)
        case (.chat, "file", "file"), (.responses, "input_file", "file_data"): .media(.file)
        case (.messages, "document", "source"): .documentSource
        case (.messages, "tool_result", "content"), (.messages, "web_fetch_tool_result", "content"),
            (.messages, "web_fetch_result", "content"):
            .part
        case (.responses, "input_image", "file_id"), (_, _, "image_url"): .storedImage
        // Some servers load these without regard to the part's type.
        case (_, _, "file_id"), (_, _, "file_url"): .reference
        default: .text
        }
    }

    // MARK: - Files

    private static func isBinary(_ mediaType: String) -> Bool {
        ["image/", "audio/", "video/", "application/pdf"].contains(where: mediaType.hasPrefix)
            && !mediaType.hasPrefix("image/svg")
    }

    /// `text` is Base64, a data URL, or the address of a file.
    private mutating func add(_ text: String, as medium: Medium) {
        if medium == .image { size += Self.image } else { isGuess = true }
        var payload = text[...]
        if text.hasPrefix("data:"), let comma = text.utf8.prefix(128).firstIndex(of: 44) {
            payload = Substring(text.utf8[comma...].dropFirst())
            let label = String(decoding: text.utf8[..<comma].dropFirst(5), as: UTF8.self)
            guard label.hasSuffix(";base64") else { return size += TextSize(text) }
            let isUnlabelled = medium == .image && ["application/octet-stream;base64", ";base64"].contains(label)
            guard Self.isBinary(label) || isUnlabelled else { return addEncodedText(payload) }
        }
        guard payload.withUTF8({ $0.allSatisfy(Self.isInBase64) }) else {
            if medium != .image { return add(.string(text), at: .reference) }
            return size += TextSize(text)
        }
        let bytes = payload.utf8.count
        switch medium {
        case .image: break
        case .audio: size += Self.recording(bytes: bytes)
        case .video:
            size += Self.reference
            size += Self.recording(bytes: bytes)
        case .file where payload.hasPrefix("JVBERi"):
            // That is "%PDF-". A page has up to 3,000 tokens, and rarely fewer than 30 kB in Base64.
            size += TextSize(upper: max(3_000, bytes / 10), typical: max(750, bytes / 40))
        case .file: addEncodedText(payload)
        }
    }

    private mutating func addEncodedText(_ base64: Substring) {
        let text = [UInt8](base64: String(base64)).flatMap { String(validating: $0, as: UTF8.self) }
        size += text.map { TextSize($0) } ?? TextSize(upper: base64.utf8.count, typical: base64.utf8.count / 4)
    }

    private static func isInBase64(_ byte: UInt8) -> Bool {
        (byte | 32) &- 97 < 26 || byte &- 47 < 11 || byte == 43 || byte == 61 || byte == 10 || byte == 13
    }
}
