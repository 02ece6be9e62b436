import Engine
import JSON
import NodeCore
import Transport

/// The meaning of a request's head, apart from its credential and its `Hypha-Clock`. It holds for all heads of the same
/// `HTTPRequestHead.shape` on a connection.
final class RoutedHead {
    /// The header that takes no part in a head's shape.
    static var changingHeader: StaticString { "hypha-clock" }

    private let shape: UInt64
    let request: Request
    let endpoint: Endpoint
    let agent: Name?
    let ack: AckLevel
    let prefersPeer: Bool

    init(_ destination: Router.Destination, _ head: HTTPRequestHead, _ bytes: RawSpan) throws(Refusal) {
        (shape, ack) = (head.shape, try head.ackLevel(bytes))
        (request, endpoint, agent) = destination
        prefersPeer = PeerPreference.applies(to: destination.request, head, bytes)
    }

    func holds(for head: HTTPRequestHead) -> Bool { shape != 0 && shape == head.shape }

    /// Whether the response may wait for other nodes.
    var awaitsAck: Bool { if case .local = ack { false } else { request.traits.isWrite } }
}
