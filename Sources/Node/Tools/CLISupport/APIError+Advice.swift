import HyphaClient
import JSON

extension APIError {
    /// The error with advice that names commands, where the node's own advice names HTTP requests.
    var withCommandAdvice: String {
        guard let cause, let advice = commandAdvice(for: cause) else { return description }
        return "\(cause); \(advice)"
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
        case .tokenMissing:
            "log in with `hypha login URL`, or set HYPHA_TOKEN; on a node's machine, `hypha login URL --data DIR` needs no token"
        case .grantMissing: Self.advice(forGrantIn: cause)
        case .upgradeUnfinished: "upgrade all nodes, and run `hypha upgrade finish`"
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
