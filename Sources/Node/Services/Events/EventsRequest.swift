import Engine
import JSON
import Kit

/// What a client can ask about events and signals.
///
/// Indirect, so that handing on a post copies none of the fields of other requests.
package indirect enum EventsRequest: ServiceRequest {
    /// `POST /api/events`; the body is one event as JSON, or an array of events.
    case post
    /// The same with an event on each line.
    case postLines
    /// `GET /api/events`: SEMP events, the newest first.
    case newest(PageRequest)
    /// `GET /api/events/{id}`.
    case event(id: String)
    /// `GET /api/events/scope/{scope}`.
    case inScope(String, PageRequest)
    /// `GET /api/events/trace/{trace_id}`.
    case inTrace(String, PageRequest)
    /// `GET /api/events/topic/{topic}`: bus events.
    case onTopic(String, PageRequest)
    /// `GET /api/stream`: events as they happen, as Server-Sent Events. Queues answer those with a group.
    case stream(StreamRequest)
    /// `GET /api/signals`; `at` is in milliseconds since the Unix epoch, nil for now.
    case signals(scope: String?, pattern: String?, minimumStrength: Double?, at: UInt64?)
    /// `GET /api/signals/{scope}/{pattern}`.
    case signal(scope: String, pattern: String, at: UInt64?)

    /// A queue group's share is asked for, which is for `Queues` to answer.
    package var isForGroup: Bool { if case .stream(let wanted) = self { wanted.group != nil } else { false } }

    package var needs: [Need] {
        switch self {
        case .post, .postLines, .newest, .event, .inTrace: []
        case .inScope(let scope, _), .signal(let scope, _, _): [.read(.scope, scope)]
        case .onTopic(let topic, _): [.read(.topic, topic)]
        case .stream(let wanted): wanted.agent.map { [.act(as: $0)] } ?? []
        case .signals: [.read(.scope)]
        }
    }

    package var traits: RequestTraits {
        switch self {
        case .post, .postLines: RequestTraits(.write, needsState: false)
        case .newest, .inScope, .inTrace, .onTopic, .signals: .list
        case .event, .signal: .read
        case .stream: RequestTraits(.stream)
        }
    }
}
