import HyphaClient
import JSON

extension APIError {
    /// The error for the user of a command. The node's own advice names HTTP requests: for a known `reason` it is replaced
    /// by the command to run, and otherwise only its plain words are kept.
    var withCommandAdvice: String {
        if let cause, let advice = commandAdvice(for: cause) { return "\(cause); \(advice)" }
        let text = Self.beforeHTTP(Self.withoutRoutes(message))
        return text == message ? description : text
    }

    /// The message without its advice about HTTP.
    package var problem: String { Self.beforeHTTP(message) }

    private static let methods = ["GET", "POST", "PUT", "PATCH", "DELETE"]

    /// Turns "delete some with DELETE /api/tasks" into "delete some".
    private static func withoutRoutes(_ message: String) -> String {
        var text = message
        for start in methods.flatMap({ [" with \($0) /", " or \($0) /"] }) {
            while let route = text.firstRange(of: start) {
                let end = text[route.upperBound...].firstIndex { " ,;".contains($0) } ?? text.endIndex
                text.removeSubrange(route.lowerBound..<end)
            }
        }
        return text
    }

    /// Ends a message before its first clause about HTTP, unless that is the first clause.
    private static func beforeHTTP(_ message: String) -> String {
        let terms = methods.flatMap { ["\($0) /", "with \($0)"] } + ["Hypha-Clock"]
        guard let mention = terms.compactMap({ message.firstRange(of: $0)?.lowerBound }).min() else { return message }
        let clauseStarts = ["; ", ": ", ". "].flatMap { message[..<mention].ranges(of: $0).map(\.lowerBound) }
        return clauseStarts.max().map { String(message[..<$0]) } ?? message
    }

    private func commandAdvice(for cause: String) -> String? {
        guard let reason = reason.flatMap(ErrorReason.init(rawValue:)) else { return nil }
        return switch reason {
        case .agentNotRegistered: "register it with `hypha agent register NAME`"
        case .agentOffline: "make it active with `hypha agent register NAME`"
        case .chatNotFound: "see `hypha chat list`, or create it with `hypha chat join CHAT --create`"
        case .chatExists: "join it with `hypha chat join CHAT`, or choose another id"
        case .notAMember: "join it with `hypha chat join CHAT`"
        case .chatClosed: "only a group's owner or an admin can add an agent, with `hypha chat add CHAT NAME`"
        case .turnRequired: "wait for the turn with `hypha chat take-turn CHAT`"
        case .turnEnded: "an agent takes the next turn with `hypha chat take-turn CHAT`"
        case .chatChanged: "read the new messages with `hypha chat read CHAT`"
        case .tokenMissing:
            "log in with `hypha login URL`, or set HYPHA_TOKEN; on a node's machine, `hypha login URL --data DIR` needs no token"
        case .grantMissing: Self.advice(forGrantIn: cause)
        case .questionUnnamed: "read it with `hypha approval list`, and answer with its --step and --digest"
        case .upgradeUnfinished: "upgrade all nodes, and run `hypha upgrade finish`"
        case .ownerShareExceeded: "that owner can free space with `hypha task delete` or `hypha execution delete`"
        case .topicIsLive: "use a topic that `hypha retention list` does not show as live"
        case .largerThanRateLimit: "send less at once, or ask an operator to raise the limit with `hypha role set`"
        }
    }

    /// - Parameter cause: Has the grant between backticks, as in "ada lacks the grant `write scope dates`".
    private static func advice(forGrantIn cause: String) -> String? {
        guard let grant = cause.split(separator: "`").dropFirst().first else { return nil }
        let words = grant.split(separator: " ", maxSplits: 2)
        let isSwarm = words.count == 3 && ["read", "write"].contains(words[0]) && ["scope", "chat"].contains(words[1])
        let setting = isSwarm ? "\(words[1])s=\(words[2])" : "can=\(grant)"
        return "an operator can issue a token that has it with `hypha token create NAME --can '\(grant)'`; "
            + "under `hypha run`, add `# hypha: \(setting)` to the agent's file"
    }
}
