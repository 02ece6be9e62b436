import Engine
import NodeCore

/// The clients of a node, wherever they are served: on the node's own loop (`ClientSide`), or on threads of their own
/// (`ClientThreads`).
protocol Clients: AnyObject {
    /// Sets the buffer into which the ranges of the following effects point. Calls nest, because an effect can cause an
    /// input.
    func begin(_ bytes: [UInt8])
    /// Executes an effect that is addressed to clients.
    func perform(_ effect: Effect, _ bytes: RawSpan)
    /// Ends the innermost `begin`. The implementation may take ownership of `bytes` and leave an empty buffer.
    func finish(_ bytes: inout [UInt8])
    /// Resumes sending to a session that was cut off because its client read too slowly. Call it just before the core
    /// learns of the overrun: messages from before that point are dropped, and later ones are sent.
    func acknowledgeOverrun(of session: SessionID)
    /// Runs `work` on each `ClientSide`, in order with the effects.
    func run(_ work: @escaping @Sendable (ClientSide) -> Void)
    /// The metrics of all clients. They may be up to a second old.
    var metrics: ClientMetrics { get }
}
