import Engine

/// The transport's client metrics. Counts are totals since the start unless noted.
package struct ClientMetrics: Sendable {
    /// Currently open connections.
    package var connections = 0
    /// Connections accepted.
    package var accepted = 0
    /// Connections that the system or the limit refused.
    package var refused = 0
    /// Open connections that are WebSockets.
    package var webSockets = 0
    /// Open connections that are event streams.
    package var eventStreams = 0
    /// Requests that could not be read, or did not arrive in time.
    package var badRequests = 0
    /// WebSocket messages from clients.
    package var messages = 0
    /// WebSocket clients that broke the protocol.
    package var badFrames = 0
    /// Bytes read from clients.
    package var bytesIn = 0
    /// Bytes written to clients' sockets.
    package var bytesOut = 0
    /// Calls that wrote a channel's messages to a subscriber's socket.
    package var deliveries = 0
    /// How often a subscriber's pending messages were dropped because it read too slowly.
    package var slowSubscribers = 0
    /// Connections that failed during a write.
    package var sendErrors = 0
    /// Connections closed because they were idle or did not finish in time.
    package var timeouts = 0
    package var http = HTTPMetrics()

    package init() {}

    /// Adds the counts of another instance.
    package mutating func add(_ other: ClientMetrics) {
        for count in [
            \ClientMetrics.connections, \.accepted, \.refused, \.webSockets, \.eventStreams, \.badRequests, \.messages,
            \.badFrames, \.bytesIn, \.bytesOut, \.deliveries, \.slowSubscribers, \.sendErrors, \.timeouts,
        ] { self[keyPath: count] += other[keyPath: count] }
        http.add(other.http)
    }

    package func writeMetrics(into out: inout MetricsWriter) {
        out.gauge("connections", "Open client connections.", connections)
        out.counter("connections_accepted_total", "Client connections taken in.", accepted)
        out.counter("connections_refused_total", "Client connections refused by the system or the limit.", refused)
        out.counter("client_received_bytes_total", "Bytes read from clients.", bytesIn)
        out.counter("client_sent_bytes_total", "Bytes given to the system for clients.", bytesOut)
        out.counter("client_send_errors_total", "Client connections that failed while written to.", sendErrors)
        out.counter("client_timeouts_total", "Client connections closed for silence or slowness.", timeouts)
        http.writeMetrics(into: &out)
        out.counter("http_bad_requests_total", "Requests that could not be read or came too slowly.", badRequests)
        out.gauge("websockets", "Open WebSocket connections.", webSockets)
        out.gauge("event_streams", "Open event streams.", eventStreams)
        out.counter("websocket_messages_total", "Messages from WebSocket clients.", messages)
        out.counter("websocket_bad_frames_total", "WebSocket clients that broke the protocol.", badFrames)
        out.counter("subscriber_writes_total", "Writes of broadcast events to one subscriber's socket.", deliveries)
        out.counter(
            "subscriber_dropped_total", "Times a subscriber lost what it was owed for reading too slowly.",
            slowSubscribers)
    }
}
