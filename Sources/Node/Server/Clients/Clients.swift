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
    /// The core hears now that a session overran: what it says from now on follows that gap.
    func heardOverrun(of session: SessionID)
    /// Does something wherever clients are served, in order with the effects.
    func run(_ work: @escaping @Sendable (ClientSide) -> Void)
    /// What was counted, which may be a second old.
    var metrics: ClientMetrics { get }
}
