/// Why a node publishes an event, which decides whether the event keeps blobs alive.
package enum EventPurpose: Sendable {
    /// It reports on state that is stored elsewhere. Its references are replaced by descriptions, because the history
    /// would otherwise keep a blob long after that state was deleted.
    case notification
    /// It delivers a client's data, which readers get from nowhere else. Its references count like those of any event.
    case content
}
