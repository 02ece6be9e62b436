import JSON

extension Connections {
    /// The requests that wait for their responses, in order.
    package var waitingCallers: [(id: RequestID, caller: Caller)] { engine.waitingCallers }

    /// Refuses a waiting request.
    package mutating func dismiss(_ id: RequestID, _ error: NodeError) { engine.dismiss(id, error, &reaction) }

    /// Gives a session other rights, or ends it if they do not cover its subscriptions.
    package mutating func change(_ session: SessionID, to caller: Caller) {
        _ = engine.change(session, to: caller, &reaction)
    }
}
