import CLISupport
import HyphaClient
import JSON
import ModelAPI

/// A provider's response with an error status. Providers share no error codes, so its cause is read from its words.
struct ProviderError {
    /// Validators repeat the request in their errors, so only the start is searched.
    private static let searchedBytes = 8 << 10

    let status: Int
    /// It may contain secrets.
    private let body: [UInt8]
    /// In lower case. A field's name, such as `top_k`, is one word.
    private let words: [String]

    init(status: Int, body: [UInt8]) {
        (self.status, self.body) = (Self.isDisguised(body) ? 404 : status, body)
        // Parsing resolves escapes such as `\u003e`.
        let text = body.count > Self.searchedBytes ? body : (try? JSONValue(body))?.encoded() ?? body
        words = text.prefix(Self.searchedBytes).replacing("\\n".utf8, with: [32]).split { !$0.isInWord }
            .map { String(decoding: $0, as: UTF8.self).lowercased() }
    }

    /// Whether a body is LM Studio's error for an unknown path, which has the status 200.
    static func isDisguised(_ body: [UInt8]) -> Bool {
        body.count < 256 && (try? JSONValue(body))?["error"]?.string?.hasPrefix("Unexpected endpoint") == true
    }

    func mentions(_ phrases: String...) -> Bool { phrases.contains { position(of: $0) != nil } }

    private func position(of phrase: String) -> Int? {
        words.firstRange(of: phrase.split(separator: " ").map { String($0) })?.lowerBound
    }

    // MARK: - Causes

    var isInvalidRequest: Bool { status == 400 || status == 422 }

    /// Whether the server lacks the endpoint, as opposed to a model or a stored object that the request names.
    var isUnknownPath: Bool {
        status == 405 || status == 501
            || status == 404
                && !mentions(
                    "model", "model_not_found", "deployment", "with id", "previous_response_id", "conversation")
    }

    var isAboutUnknownField: Bool {
        words.isEmpty
            || mentions(
                "unknown", "unrecognized", "unexpected", "unsupported", "not supported", "not permitted", "not allowed",
                "extra", "extra_forbidden", "additional")
    }

    var isAboutToolIDs: Bool {
        mentions("tool_use_id", "tool_call_id", "call_id")
            || mentions("tool_use", "tool_calls", "tool call") && mentions("id", "ids")
    }

    private var isAboutContext: Bool { mentions("context", "context_length_exceeded", "max_model_len") }

    /// A lower length limit to try; nil unless the error says that `length` is too high, and a lower one can help.
    /// `isMaximum` says that it is the model's own limit, which does not depend on the prompt.
    func length(below length: Int) -> (tokens: Int, isMaximum: Bool)? {
        guard
            mentions("max_tokens", "max_completion_tokens", "max_output_tokens", "in the completion", "output tokens"),
            isAboutContext || mentions("too large", "maximum", "at most", "less than", "exceeds", "range")
        else { return nil }
        let numbers = words.compactMap { Int($0) }
        // Smaller numbers are statuses and parts of names.
        let stated = numbers.filter { $0 >= 1_000 && $0 < length }.max()
        var lower = stated ?? length / 2
        if isAboutContext {
            let window = position(of: "context length").flatMap { words[$0...].lazy.compactMap { Int($0) }.first }
            let prompt = (position(of: "in the messages") ?? position(of: "input tokens"))
                .flatMap { words[..<$0].last }.flatMap { Int($0) }
            if let window, let prompt, !mentions("at least") {
                lower = window - prompt
            } else {
                lower = min(length, window ?? stated ?? length) / 2
            }
        }
        return lower >= 16 && lower < length ? (lower, stated != nil && !isAboutContext) : nil
    }

    // MARK: - Reporting

    /// The body for the client, if the error is in the request itself. Throws if another route may do better.
    func response(from provider: Provider, at target: ModelEndpoint, for endpoint: ModelEndpoint, retryAfterMs: Int?)
        throws(AttemptFailure) -> [UInt8]
    {
        let body = provider.redacting(body)
        let json = try? JSONValue(body)
        let reason = json.flatMap(Self.reason) ?? String(decoding: body.prefix(1_500), as: UTF8.self)
        var failure = AttemptFailure(.refused, "it responded with \(status): \(printable(reason))", status: status)
        let isOutOfCredit =
            json?["error"]?["code"] == "insufficient_quota" || reason.contains("credit balance is too low")
        switch status {
        case 401: failure.message = "it refuses the gateway's key (check its key_env) with 401: \(printable(reason))"
        case _ where isOutOfCredit, ..<400, 402: failure.status = 402
        case 403, 404, 405, 501: break
        case 408, 409, 429, 500...: (failure.kind, failure.retryAfterMs) = (.transient, retryAfterMs)
        // Another server, or another account, may hold the state that the request refers to.
        case 400 where mentions("previous_response_not_found", "invalid_encrypted_content"):
            failure.response = json.flatMap { body.count <= 4_096 ? $0 : nil }
        // The fault may be the translation's.
        case _ where isInvalidRequest && target != endpoint && !isAboutContext && !mentions("prompt is too long"):
            failure.status = 400
        default:
            let standard = endpoint.errorBody(NodeError(.invalidRequest, reason), status: status)
            guard let json, case .object = json, endpoint.isAnthropic == target.isAnthropic else {
                return standard.encoded()
            }
            return json["error"]?["message"]?.string == nil
                ? json.setting(["error": standard["error"]]).encoded() : body
        }
        throw failure
    }

    /// Google wraps its error in an array, servers built on FastAPI call it `detail`, and OpenRouter has the reason of its
    /// own provider in `metadata`.
    static func reason(in json: JSONValue) -> String? {
        let json = json.elements?.first ?? json
        let found = [json["error"]?["message"], json["message"], json["detail"], json["error"]].compactMap(\.self)
            .first { $0 != .null && $0 != "" }
        return found.map { $0.plain + (json["error"]?["metadata"]?["raw"].map { ": \($0.plain)" } ?? "") }
    }
}

extension UInt8 {
    /// An ASCII letter, a digit or an underscore.
    var isInWord: Bool { (97...122).contains(self | 32) || (48...57).contains(self) || self == 95 }
    /// Whether all vendors allow the byte in the names and ids of tools.
    var isInIdentifier: Bool { isInWord || self == 45 }
}
