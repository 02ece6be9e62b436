import CRDT
import JSON

/// An event as a client sent it: validated, not yet accepted.
package protocol EventDraft: Sendable {
    static var kind: EventKind { get }
    /// The id that the client chose, if any.
    var id: UUID? { get }
    /// Calls `body` with the event's address and its claimed sender, as canonical text.
    func withNames<Result, Failure: Error>(
        _ bytes: RawSpan, _ body: (_ address: RawSpan, _ agent: RawSpan) throws(Failure) -> Result
    ) throws(Failure) -> Result
    /// For a reward that specifies no alpha: the reward factor that is configured on its signal.
    func ownAlpha(_ bytes: RawSpan, _ signals: SignalMap, atMs: UInt64) -> Double?
    /// The scope in whose ranking the event counts as an outcome, if any.
    var rankedScope: JSONScanner.Value? { get }
    /// Whether the node may add the request's `traceparent` to the event's fields.
    func acceptsTraceparent(_ bytes: RawSpan) -> Bool
    /// Writes the stored form of the event into an empty buffer, and returns the view that parsing it would produce.
    /// The client's fields come first and are contiguous, so that two copies can be compared as bytes.
    func render(_ bytes: RawSpan, id: UUID, accepted: Acceptance, into out: inout [UInt8]) -> EventView
}

extension EventDraft {
    package func ownAlpha(_ bytes: RawSpan, _ signals: SignalMap, atMs: UInt64) -> Double? { nil }
    package var rankedScope: JSONScanner.Value? { nil }
    package func acceptsTraceparent(_ bytes: RawSpan) -> Bool { false }
}

extension JSONText {
    /// Calls `body` with the canonical texts of two scanned strings.
    @inline(__always) package static func withCanonical<Result, Failure: Error>(
        _ first: JSONScanner.Value, _ second: JSONScanner.Value, _ bytes: RawSpan,
        _ body: (RawSpan, RawSpan) throws(Failure) -> Result
    ) throws(Failure) -> Result {
        guard first.isLoose || second.isLoose else {
            return try body(bytes.extracting(first.inner), bytes.extracting(second.inner))
        }
        let (a, b) = (canonical(first, bytes), canonical(second, bytes))
        return try body(a.span.bytes, b.span.bytes)
    }
}

extension [(key: JSONScanner.Value, value: JSONScanner.Value)] {
    @inline(__always) func contains(key word: StaticString, _ bytes: RawSpan) -> Bool {
        contains { JSONText.matches($0.key, word, bytes) }
    }

    /// Whether these unknown fields of an event leave space for a `traceparent`. Every release reads that as one more unknown
    /// field, so it must neither repeat a name nor exceed their limit.
    func acceptsTraceparent(_ bytes: RawSpan) -> Bool {
        count < JSONText.maximumExtras && !contains(key: "traceparent", bytes)
    }
}

extension [UInt8] {
    /// Writes a complete event: the id, the client's fields (written by `members`), and the node's metadata. The buffer
    /// has space for all fields of the request plus an empty `parent_ids`.
    @inline(__always) mutating func appendEvent(
        _ view: inout EventView, from request: RawSpan, _ accepted: borrowing Acceptance,
        _ members: (inout ByteAppender, inout EventView) -> Void
    ) {
        let noParents: StaticString = ",\"parent_ids\":[]"
        let size = EventView.contentStart + request.byteCount + noParents.utf8CodeUnitCount + accepted.maximumBytes
        append(atMost: size) { out in
            out.append(constant: "{\"id\":\"")
            view.id.write(into: &out)
            out.append(UInt8(ascii: "\""))
            members(&out, &view)
            view.content = EventView.contentStart..<out.count + 1
            view.signals = accepted.finish(view.kind, into: &out)
        }
    }
}

/// The metadata that the accepting node adds to an event.
package struct Acceptance {
    package let stamp: HybridTimestamp
    /// Zero for an event of a live topic, which is in no log.
    package var sequence: UInt64
    package let opening: Opening
    /// The patterns of the signals that a SEMP event updates, as canonical JSON text.
    package let signals: [[UInt8]]
    /// The reward factor configured on the signal, for a reward that specifies none.
    package var alpha: Double?
    /// The reading of the scope's clock, for an event that counts in its ranking.
    var rankingClock: UInt64?
    /// The text of the request's `TraceContext`. It is no part of the event's content, so a retry may have another span.
    package var traceparent: [UInt8]?

    /// The encoded fields that all events of one node and one millisecond share.
    package struct Opening: Sendable {
        let milliseconds: UInt64
        let replica: ReplicaID
        let text: [UInt8]

        /// `origin` is the node's name as canonical JSON text.
        package init(_ stamp: HybridTimestamp, wallMs: UInt64, origin: [UInt8]) {
            (milliseconds, replica) = (stamp.milliseconds, stamp.replica)
            var text: [UInt8] = []
            text.append(atMost: origin.count + 96) { out in
                out.append(constant: ",\"timestamp\":\"")
                ISOTime.write(milliseconds: wallMs, into: &out)
                out.append(constant: "\",\"origin\":\"")
                out.append(copying: origin.span.bytes)
                out.append(constant: "\",\"replica\":\"")
                out.append(hex: stamp.replica.rawValue)
                out.append(constant: "\",\"seq\":")
            }
            self.text = text
        }
    }

    package init(stamp: HybridTimestamp, sequence: UInt64, opening: Opening, signals: [[UInt8]]) {
        (self.stamp, self.sequence, self.opening, self.signals) = (stamp, sequence, opening, signals)
    }

    /// An upper bound on the bytes that `finish` appends. The field names, sequence number, stamp, `alpha`,
    /// `ranking_clock` and `traceparent` take less than 256.
    var maximumBytes: Int { signals.reduce(opening.text.count + 256) { $0 + $1.count + 3 } }

    /// Appends the node's fields for an event of this kind, and the closing brace.
    package func finish(_ kind: EventKind, into out: inout [UInt8]) {
        out.append(atMost: maximumBytes) { _ = finish(kind, into: &$0) }
    }

    /// Like the overload for arrays, but returns the range of the `signals` array. The range is empty unless this is a
    /// SEMP event.
    @inline(__always) fileprivate func finish(_ kind: EventKind, into out: inout ByteAppender) -> Range<Int> {
        out.append(copying: opening.text.span.bytes)
        out.append(json: sequence)
        out.append(constant: ",\"stamp\":\"")
        out.append(hex: stamp.time)
        out.append(UInt8(ascii: "-"))
        out.append(hex: stamp.replica.rawValue)
        out.append(UInt8(ascii: "\""))
        let signals = kind == .semp ? appendSignals(to: &out) : 0..<0
        if let traceparent {
            out.append(constant: ",\"traceparent\":\"")
            out.append(copying: traceparent.span.bytes)
            out.append(UInt8(ascii: "\""))
        }
        out.append(UInt8(ascii: "}"))
        return signals
    }

    private func appendSignals(to out: inout ByteAppender) -> Range<Int> {
        out.append(constant: ",\"signals\":[")
        let start = out.count - 1
        for i in signals.indices {
            out.append(constant: i == 0 ? "\"" : ",\"")
            let pattern = signals[i]
            out.append(copying: pattern.span.bytes)
            out.append(UInt8(ascii: "\""))
        }
        out.append(UInt8(ascii: "]"))
        let end = out.count
        if let rankingClock {
            out.append(constant: ",\"ranking_clock\":")
            out.append(json: rankingClock)
        }
        if let alpha {
            out.append(constant: ",\"alpha\":")
            for byte in alpha.description.utf8 { out.append(byte) }
        }
        return start..<end
    }
}
