import JSON

/// The API key of a model call: `TOKEN`, `hypha:AGENT[:TASK[@FENCING_TOKEN]]`, or both joined by `+`.
///
/// The key is the one setting that every vendor's SDK passes on, so it also names the agent and the task that a call is
/// charged to. The agent's name is percent-encoded, because it may contain a colon.
package struct ModelKey: Equatable, Sendable {
    /// The task for which a call is made.
    package struct TaskReference: Equatable, Sendable {
        package let id: Name
        /// The fencing token of the caller's claim; nil for its latest claim.
        package let token: Int?

        package init(id: Name, token: Int?) { (self.id, self.token) = (id, token) }
    }

    /// A token of the cluster, or a JSON Web Token.
    package private(set) var token: String?
    package private(set) var agent: Name?
    package private(set) var task: TaskReference?
    /// Whether the key has none of these forms, such as the `sk-…` that an SDK requires.
    package private(set) var isPlaceholder = false

    private static let tokenPrefixes = ["hyt_", "hyo_", "eyJ"]

    /// Parses the value of `Authorization` or of `X-API-Key`. Without either the key is empty. Anthropic's clients may
    /// send both, so a placeholder in one of them is ignored.
    package init(authorization: String?, apiKey: String?) throws(NodeError) {
        func refusal(_ message: String) -> NodeError { NodeError(.unauthenticated, message) }
        var text = apiKey ?? ""
        if let authorization {
            let words = authorization.split(separator: " ", maxSplits: 1)
            guard words.first?.lowercased() == "bearer" else {
                throw refusal("Authorization: expected Bearer and an API key")
            }
            text = words.count == 2 ? String(words[1]) : ""
            let own = [text, apiKey ?? ""].filter { (Self.tokenPrefixes + ["hypha:"]).contains(where: $0.hasPrefix) }
            text = own.first ?? (text.isEmpty ? apiKey ?? "" : text)
            guard own.first == own.last else {
                throw refusal("Authorization and X-API-Key have different keys; send only one of them")
            }
        }
        guard !text.isEmpty else { return }
        if Self.tokenPrefixes.contains(where: text.hasPrefix) {
            let halves = text.split(separator: "+", maxSplits: 1).map { String($0) }
            token = halves[0]
            guard halves.count == 2 else { return }
            text = halves[1]
        } else if !text.hasPrefix("hypha:") {
            isPlaceholder = true
            return
        }
        let parts = text.split(separator: ":", maxSplits: 2, omittingEmptySubsequences: false)
        guard parts.count >= 2, parts[0] == "hypha", !parts.contains(""),
            let name = String(percentEncoded: parts[1].utf8, isInQuery: false), name.utf8.count <= Name.maximumBytes,
            CombiningMarks.areFew(in: text), CombiningMarks.areFew(in: name)
        else { throw refusal("the API key must be TOKEN, hypha:AGENT[:TASK], or TOKEN+hypha:AGENT[:TASK]") }
        agent = Name(name)
        guard parts.count == 3 else { return }
        if let at = parts[2].lastIndex(of: "@"), let token = Int(parts[2][at...].dropFirst()) {
            task = TaskReference(id: Name(String(parts[2][..<at])), token: token)
        } else {
            task = TaskReference(id: Name(String(parts[2])), token: nil)
        }
    }
}
