import JSON

/// The result of accepting a client's event.
package struct AcceptedEvent: Sendable {
    package let id: UUID
    /// False if the client has repeated an event that this node knows.
    package let isNew: Bool
    /// The position of the event, or of its first copy. Nil for a new event in a dry run.
    package let position: Int?

    /// The HTTP status of the request.
    package var status: UInt16 { isNew ? 201 : 200 }
}
