import CRDT

/// The frames in which one event is broadcast. Each kind of frame is built at most once, on first use, and is shared by
/// all channels that need it. The ranges point into the output buffer.
struct BroadcastFrames {
    private let json: Range<Int>
    /// For `/ws` without cursors, for `/ws` with cursors, and for event streams.
    private let plain: Range<Int>
    private var withCursor: Range<Int>?
    private var stream: Range<Int>?

    /// Builds the plain frame. The others copy the event from it.
    @inline(__always) init(_ event: RawSpan, into out: inout [UInt8]) {
        let start = out.count
        out.append(constant: EventFrame.opening)
        let from = out.count
        out.append(copying: event)
        json = from..<out.count
        out.append(UInt8(ascii: "}"))
        plain = start..<out.count
    }

    /// The frame for the sessions of a channel. `cursor` is evaluated only for a new frame that needs it.
    @inline(__always) mutating func frame(
        _ form: Sessions.Form, wantsCursors: Bool, cursor: @autoclosure () -> [UInt8], into out: inout [UInt8]
    ) -> Range<Int> {
        switch (form, wantsCursors) {
        case (.webSocket, false): return plain
        case (.webSocket, true):
            let frame = withCursor ?? EventFrame.append(json, .webSocket, cursor: cursor(), into: &out)
            withCursor = frame
            return frame
        case (.eventStream, _), (.adapterStream, _):
            let frame = stream ?? EventFrame.append(json, .eventStream, cursor: cursor(), into: &out)
            stream = frame
            return frame
        }
    }
}
