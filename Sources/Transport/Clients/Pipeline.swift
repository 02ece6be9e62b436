/// The requests of a connection that await their responses while a later one is handled (RFC 9112, section 9.3.2).
struct Pipeline {
    /// The labels under which the metrics count a response.
    typealias Labels = (route: UInt8, requestedAt: UInt64)

    /// The maximum number of requests of one connection that await their responses.
    static var maximumRequests: Int { 256 }

    /// Whether the handler accepts another request before it has responded to the newest one.
    var isOpen = false
    /// The size of the responses that the handler holds. It counts against the connection's limit on output.
    var heldBytes = 0
    /// The requests before the newest, of which those from `oldest` on still wait.
    private var earlier: [Labels] = []
    private var oldest = 0

    mutating func append(_ request: Labels) {
        if oldest >= Self.maximumRequests {
            earlier.removeFirst(oldest)
            oldest = 0
        }
        earlier.append(request)
    }

    /// Undoes `append`.
    mutating func removeLast() -> Labels { earlier.removeLast() }

    /// Removes the oldest request; nil if only the newest one is left.
    mutating func removeFirst() -> Labels? {
        guard oldest < earlier.count else { return nil }
        defer {
            oldest += 1
            if oldest == earlier.count { (earlier, oldest) = ([], 0) }
        }
        return earlier[oldest]
    }
}
