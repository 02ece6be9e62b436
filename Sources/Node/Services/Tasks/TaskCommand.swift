import CRDT
import Engine
import Gossip
import JSON
import Kit

/// What somebody wants to become of a task. The task's coordinator decides it; the request's body travels beside it.
///
/// | on the wire | bytes |
/// |---|---|
/// | action | 1: 16 cancel, 17 claim, 18 complete, 19 fail, 20 rate |
/// | task | the length of its id as a varint, and the id as UTF-8 |
package struct TaskCommand: ForwardableCommand {
    package static let frame = Frame.FrameType(rawValue: 20)

    enum Action: UInt8, Sendable { case cancel = 16, claim, complete, fail, rate }

    let action: Action
    let task: String

    init(_ action: Action, _ task: String) { (self.action, self.task) = (action, task) }

    package var subject: String { "task \(task.shown)" }

    package func encode(into out: inout [UInt8]) {
        out.append(action.rawValue)
        out.append(text: task)
    }

    package init?(_ cursor: inout ByteCursor, _ bytes: RawSpan) throws(DecodeError) {
        let number = try cursor.u8(bytes)
        task = try cursor.text(bytes, limit: DocumentMap.maximumNameBytes)
        guard let action = Action(rawValue: number) else { return nil }
        self.action = action
    }

    /// Reads the request's body: the agent that gives the command, nil for an operator, and what the decider is to do.
    /// `node` stands for an operator in events.
    func read(
        _ bytes: RawSpan, by caller: Caller, at node: String
    ) throws(NodeError) -> (agent: String?, input: TaskDecider.Input) {
        let body = try RequestBody(bytes, mayBeEmpty: true)
        let agent = try caller.agent(or: try body.text("agent_id"), "agent_id")
        func worker() throws(NodeError) -> String {
            guard let agent else { throw .invalid(field: "agent_id", "required, the agent that does the task") }
            return agent
        }
        func token() throws(NodeError) -> FencingToken {
            guard let number = try body.number("token", 1...(1 << 53 - 1)), let token = FencingToken(rawValue: number)
            else { throw .invalid(field: "token", "required, the token that claiming the task gave") }
            return token
        }
        switch action {
        case .cancel: return (agent, .cancel(by: agent ?? node))
        case .claim:
            let leaseMs = try body.number("lease_ms", TaskTerms.leases)
            return (agent, .claim(try worker(), leaseMs: leaseMs.map { UInt64($0) }))
        case .complete: return (agent, .complete(try worker(), try token(), body["result"] ?? .null))
        case .fail:
            let (reason, isLost) = (try body.text("reason"), try body.bool("lost") ?? false)
            return (agent, .fail(try worker(), try token(), reason: reason, isLost: isLost))
        case .rate:
            guard let rating = try body.number("rating", -1...1), rating != 0 else {
                throw .invalid(field: "rating", "required: 1 for work done well, -1 for work done badly")
            }
            return (agent, .rate(rating, by: agent ?? node, note: try body.text("note")))
        }
    }
}
