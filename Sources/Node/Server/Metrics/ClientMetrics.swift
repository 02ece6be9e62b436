import Engine
import Transport

/// The metrics of the `ClientSide`.
struct ClientMetrics: Sendable {
    var counters = TransportCounters()
    var http = HTTPMetrics()
    var transfers = ClientTransfers.Counters()

    func writeMetrics(into out: inout MetricsWriter) {
        out.gauge("connections", "Open client connections.", counters.open)
        out.counter("connections_accepted_total", "Client connections accepted.", counters.accepted)
        out.counter(
            "connections_refused_total",
            "Client connections refused by the operating system or at the connection limit.",
            counters.refusedConnections)
        out.counter("client_received_bytes_total", "Bytes read from clients.", counters.bytesIn)
        out.counter("client_sent_bytes_total", "Bytes written to client sockets.", counters.bytesOut)
        out.counter("client_send_errors_total", "Client connections that failed during a write.", counters.sendErrors)
        out.counter(
            "client_timeouts_total", "Client connections closed because they were idle or too slow.", counters.timeouts)
        out.gauge(
            "client_input_bytes", "Memory for the unfinished requests and messages of clients.", counters.inputBytes)
        out.gauge(
            "client_output_bytes", "Memory for responses and events that clients have not read.", counters.outputBytes)
        out.counter(
            "client_evictions_total", "Connections of the largest user that were closed at a shared limit.",
            counters.evictions)
        out.counter("blob_uploaded_bytes_total", "Bytes of blobs received from clients.", transfers.uploadedBytes)
        out.counter("blob_downloaded_bytes_total", "Bytes of blobs sent to clients.", transfers.downloadedBytes)
        out.counter(
            "blob_transfers_failed_total", "Uploads and downloads that began and then failed.", transfers.failed)
        out.counter(
            "blob_transfers_refused_total", "Uploads and downloads refused because too many were running.",
            transfers.refused)
        http.writeMetrics(into: &out)
        out.counter(
            "http_bad_requests_total", "Requests that were malformed or arrived too slowly.", counters.badRequests)
        out.gauge("websockets", "Open WebSocket connections.", counters.webSockets)
        out.gauge("event_streams", "Open event streams.", counters.eventStreams)
        out.counter("websocket_messages_total", "Messages from WebSocket clients.", counters.messages)
        out.counter("websocket_bad_frames_total", "WebSocket clients that broke the protocol.", counters.badFrames)
        out.counter(
            "subscriber_writes_total", "Writes of broadcast events to one subscriber's socket.", counters.deliveries)
        out.counter(
            "subscriber_dropped_total", "Times a subscriber's queued events were dropped because it read too slowly.",
            counters.slowSubscribers)
    }
}
