import JSON
import ServiceKit

extension APIResponse {
    var reason: ErrorReason? { body["reason"]?.string.flatMap(ErrorReason.init) }

    /// The error of a failed request, worded for a model that has only the tools.
    ///
    /// The API's own advice names routes and headers. For a known `reason`, it is replaced by the tool to call. Any other
    /// message ends before its first clause about HTTP.
    var advice: String {
        if let cause = body["cause"]?.string, let remedy = reason?.remedy { return "\(cause); \(remedy)" }
        guard let mention = Self.httpTerms.compactMap({ message.firstRange(of: $0)?.lowerBound }).min() else {
            return message
        }
        let clauseStarts = ["; ", ": ", ". "].flatMap { message[..<mention].ranges(of: $0).map(\.lowerBound) }
        let problem = clauseStarts.max().map { String(message[..<$0]) } ?? "the request is refused"
        return
            "\(problem); \(isAbsent ? "check the id, or try again in a moment" : "try again later, or ask an operator")"
    }

    private static let httpTerms =
        Method.allCases.map { "\($0.rawValue) /" } + ["Hypha-Clock", "use HTTP", "over HTTP"]
}

extension ErrorReason {
    /// Nil if no tool helps, so that the API's advice applies.
    fileprivate var remedy: String? {
        switch self {
        case .agentNotRegistered: "check the name with agent_find, or call agent_register if it is yours"
        case .agentOffline: "call agent_register with the status \"active\" first"
        case .chatNotFound: "check the id with overview, or call chat_join with create set to true"
        case .notAMember: "it must call chat_join first"
        case .turnRequired: "call chat_take_turn first"
        case .turnEnded: "call chat_take_turn again"
        case .chatChanged: "call chat_read again"
        case .questionUnnamed: "call delegate with only task_id to see the question, and answer with its question_id"
        case .chatExists, .chatClosed, .tokenMissing, .grantMissing, .upgradeUnfinished, .ownerShareExceeded,
            .largerThanRateLimit, .topicIsLive:
            nil
        }
    }
}
