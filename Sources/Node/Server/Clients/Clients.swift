import Engine
import NodeCore

/// The clients of a node, wherever they are served: on the node's own loop (`ClientSide`), or on threads of their own
/// (`ClientThreads`).
protocol Clients: AnyObject {
    /// The ranges of the following effects point into these bytes. Calls nest, because an effect can cause an input.
    func begin(_ bytes: [UInt8])
    /// Carries out an effect that is about clients.
    func perform(_ effect: Effect, _ bytes: RawSpan)
    /// Ends the innermost `begin`. Its bytes may be taken.
    func finish(_ bytes: inout [UInt8])
    /// Marks the point at which the core learns of a session's overrun. Later effects come after that gap.
    func acknowledgeOverrun(of session: SessionID)
    /// Runs `work` on each `ClientSide`, in order with the effects.
    func run(_ work: @escaping @Sendable (ClientSide) -> Void)
    /// May be up to a second old.
    var metrics: ClientMetrics { get }
}
