import Engine
import JSON
import Kit

/// What a client can ask of the service that waits for replies.
package enum RepliesRequest: ServiceRequest {
    /// `POST /api/request`; the body is one bus event as JSON, the answer another. The time is in milliseconds.
    case request(timeoutMs: Int?)

    package var needs: [Need] { [] }

    package var traits: RequestTraits { RequestTraits(.write, needsState: false) }
}
