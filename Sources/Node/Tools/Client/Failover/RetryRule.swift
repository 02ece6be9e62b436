/// A row of the table in docs/reference/retries.md, which all clients follow.
package struct RetryRule: Sendable {
    enum Wait { case backoff, retryAfter, never }

    let mayHaveRun: Bool
    package let changesNode: Bool
    let wait: Wait
}

extension RetryRule {
    package init(for error: any Error) {
        let names: [String] =
            switch error {
            case let error as ConnectionError: [error.mayHaveBeenReceived ? "no response" : "no connection"]
            case let error as APIError: [error.reason ?? "", error.code, "HTTP \(error.status)"]
            default: []
            }
        guard let rule = (names + ["any other error"]).compactMap({ Self.table[$0] }).first else {
            preconditionFailure("the table of retries has no row for other errors")
        }
        self = rule
    }

    func allowsRetry(isIdempotent: Bool) -> Bool { wait != .never && (isIdempotent || !mayHaveRun) }
}
