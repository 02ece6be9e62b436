import CRDT

/// The frames in which one event is broadcast. Each kind of frame is built at most once, on first use, and is shared by
/// all channels that need it. The ranges point into the output buffer.
struct BroadcastFrames {
    /// For `/ws` without cursors, for `/ws` with cursors, and for event streams.
    private var plain, withCursor, stream: Range<Int>?

    /// The frame for the sessions of a channel. `cursor` is evaluated only for a new frame that needs it.
    @inline(__always) mutating func frame(
        of event: RawSpan, _ form: Sessions.Form, wantsCursors: Bool, cursor: @autoclosure () -> [UInt8],
        into out: inout [UInt8]
    ) -> Range<Int> {
        switch (form, wantsCursors) {
        case (.webSocket, false):
            let frame = plain ?? EventFrame.append(event: event, cursor: nil, into: &out)
            plain = frame
            return frame
        case (.webSocket, true):
            let frame = withCursor ?? EventFrame.append(event: event, cursor: cursor(), into: &out)
            withCursor = frame
            return frame
        case (.eventStream, _), (.adapterStream, _):
            let frame = stream ?? EventFrame.append(streamed: event, cursor: cursor(), into: &out)
            stream = frame
            return frame
        }
    }
}
