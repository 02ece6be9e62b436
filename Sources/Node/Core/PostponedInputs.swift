import JSON

/// The inputs of clients that arrive while the engine merges a snapshot, in their order.
///
/// The state is inconsistent until the merge ends, which takes a few seconds at most. At the limit the oldest input is
/// handled at once, and a request that needs the state gets 503.
struct PostponedInputs: Sendable {
    private static let maximumInputs = 65_536
    private static let maximumBytes = 32 << 20

    private var inputs: [(input: NodeCore.Input, bytes: [UInt8])] = []
    private var first = 0
    private var byteCount = 0

    var isEmpty: Bool { inputs.isEmpty }
    var isOverfull: Bool { inputs.count - first > Self.maximumInputs || byteCount > Self.maximumBytes }

    /// Queues an input if it comes from a client and may need the state, or must not overtake one that does. Returns
    /// whether it was queued.
    mutating func keep(_ input: NodeCore.Input, _ bytes: RawSpan) -> Bool {
        switch input {
        case .request(_, let request, _, _, _) where request.isAboutNode: return false
        case .request, .burst, .requestAbandoned, .requestClosing, .sessionOpened, .sessionAuthenticated, .sessionText,
            .sessionBinary,
            .sessionClosed, .subjects:
            inputs.append((input, bytes.array))
            byteCount += bytes.byteCount
            return true
        default: return false
        }
    }

    mutating func removeFirst() -> (input: NodeCore.Input, bytes: [UInt8]) {
        let next = exchange(&inputs[first], with: (.tick, []))
        first += 1
        byteCount -= next.bytes.count
        if first * 2 > inputs.count { (inputs, first) = (Array(inputs[first...]), 0) }
        return next
    }
}
