import JSON

/// A path of the vendors' APIs that Hypha forwards to model providers. No other path reaches a provider.
package enum ModelEndpoint: String, CaseIterable, Sendable {
    case chat = "/chat/completions"
    case responses = "/responses"
    case compact = "/responses/compact"
    case inputTokens = "/responses/input_tokens"
    case messages = "/messages"
    case countTokens = "/messages/count_tokens"
    case completions = "/completions"
    case embeddings = "/embeddings"
    case speech = "/audio/speech"
    case transcriptions = "/audio/transcriptions"
    case translations = "/audio/translations"

    /// The size limit of a request body. It is that of Anthropic's API, and above OpenAI's for audio files.
    package static let maximumBodyBytes = 32 << 20
    /// The path of the model list, which nodes answer themselves.
    package static let listPath = "/v1/models"
    /// The request headers that select features of a provider's API, or name the client's program and its session.
    /// All others are dropped.
    package static let featureHeaders = [
        "anthropic-version", "anthropic-beta", "openai-beta", "user-agent", "http-referer", "x-title",
        "x-claude-code-session-id", "x-app", "session-id", "thread-id", "originator", "x-client-request-id",
        "x-codex-beta-features",
    ]

    package var path: String { "/v1" + rawValue }

    /// Whether the request body is `multipart/form-data` instead of JSON.
    package var isMultipart: Bool { self == .transcriptions || self == .translations }

    package var generatesText: Bool { [.chat, .completions, .responses, .compact, .messages].contains(self) }

    /// Whether it only counts a prompt, which providers do not bill.
    package var isCount: Bool { self == .countTokens || self == .inputTokens }

    /// Whether its request has the fields of the Responses API.
    package var isOfResponses: Bool { [.responses, .compact, .inputTokens].contains(self) }

    package var isAnthropic: Bool { self == .messages || self == .countTokens }

    // MARK: - Errors

    /// The fields that both vendors' error responses share. A provider's own error is passed on unchanged.
    package static let errorSchema = Schema.named("ModelError") {
        let message = Schema.Property(name: "message", schema: .text(), isRequired: true, about: "What went wrong.")
        let error = Schema.Property(
            name: "error", schema: .object([message], isOpen: true), isRequired: true,
            about: "The error, with the other fields of the vendor's API.")
        return .object([error], isOpen: true)
    }

    /// The body of an error response, in the shape that this endpoint's SDKs parse.
    package func errorBody(_ error: NodeError, status: Int? = nil) -> JSONValue {
        let message = JSONValue.string(error.problem)
        let type = errorType(error, status: status ?? Int(error.status))
        guard !isAnthropic else { return ["type": "error", "error": ["type": .string(type), "message": message]] }
        let code = error.code == .budgetExceeded ? "insufficient_quota" : error.code.rawValue
        return [
            "error": [
                "message": message, "type": .string(type), "param": .optional(error.field), "code": .string(code),
            ]
        ]
    }

    /// The event that ends a stream which has failed after its head was sent.
    package func errorEvent(_ error: NodeError) -> [UInt8] {
        var body = errorBody(error)
        if self == .responses {
            // The API reference has these fields at the top level, and the SDKs raise only for a field `error`.
            body = body.merging([
                "type": "error", "code": "server_error", "message": .string(error.problem),
                "sequence_number": .number(0),
            ])
        }
        return serverEvent(body, named: self == .responses || isAnthropic ? "error" : nil)
    }

    private func errorType(_ error: NodeError, status: Int) -> String {
        switch status {
        case 401: "authentication_error"
        case 403: "permission_error"
        case 404 where isAnthropic: "not_found_error"
        case 413 where isAnthropic: "request_too_large"
        case 429: error.code == .budgetExceeded && !isAnthropic ? "insufficient_quota" : "rate_limit_error"
        case 503 where isAnthropic: "overloaded_error"
        case ..<500: "invalid_request_error"
        default: isAnthropic ? "api_error" : "server_error"
        }
    }
}

/// Encodes one Server-Sent Event (HTML standard, section 9.2.5).
package func serverEvent(_ data: JSONValue, named name: String? = nil) -> [UInt8] {
    var event = Array(((name.map { "event: \($0)\n" } ?? "") + "data: ").utf8)
    data.write(into: &event)
    return event + [10, 10]
}
