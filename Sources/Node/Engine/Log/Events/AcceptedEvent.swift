import JSON

/// The result of accepting a client's event.
package struct AcceptedEvent: Sendable {
    package let id: UUID
    /// False if the client has repeated an event that this node knows.
    package let isNew: Bool
    /// The position of the event, or of its first copy. Nil for a live event, and for a new one in a dry run.
    package let position: Int?
    package var isLive = false

    /// The HTTP status of the request.
    package var status: UInt16 { isLive || isNew ? 201 : 200 }
}

/// Whether the current request may publish on live topics. Only those that merely publish may, so that no other use of an
/// event can rely on one that is not stored.
enum LiveEventRule: Equatable, Sendable {
    case refused
    case allowed
    /// The request has an acknowledgement level, which no live event can reach.
    case refusedForAck(AckLevel)

    init(ack level: AckLevel) { self = level == .local || level == .standard ? .allowed : .refusedForAck(level) }

    func check(_ topic: @autoclosure () -> String) throws(NodeError) {
        switch self {
        case .allowed: return
        case .refused: throw .live(topic(), so: "this request", advice: "use a topic without a live retention policy")
        case .refusedForAck(let level):
            throw .live(topic(), so: "the ack level \(level)", advice: "publish without an ack level")
        }
    }
}
