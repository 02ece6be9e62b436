import CRDT
import Engine
import JSON
import ServiceKit

/// The API for reading signals, the decaying strengths by which agents tell each other which approaches work
/// (docs/reference/signals.md).
///
/// Signals cannot be written directly. Agents post SEMP events through `Events`, and the engine applies those to the
/// signals (`SignalState`), so this service has no state. Watching signals is an option of the command `subscribe`, which
/// `Events` also handles.
package struct Signals: Service {
    package init() {}

    /// Lists the signals that match a query. The list is not paginated, so a result that is too long is refused.
    static func list(
        _ query: SignalQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Encoded<[SignalView]>> {
        let (atMs, scope) = (try moment(query.atMs, tx), query.scope?.canonical)
        var scanned = tx.events.signals.count
        if let scope { scanned = query.pattern == nil ? tx.events.signals.count(scope: scope.span.bytes) : 1 }
        try tx.meter.require(steps: scanned, for: "reading all these signals")
        let found = tx.events.signals.entries(
            scope: scope, pattern: query.pattern?.canonical, minimumStrength: query.minimumStrength, atMs: atMs,
            atMost: Paging.maximumLimit + 1)
        let bytes = found.reduce(0) { $0 + $1.scope.count + $1.pattern.count }
        guard found.count <= Paging.maximumLimit, bytes <= Paging.maximumBytes else {
            throw NodeError(
                .tooMuchWork, "too many signals for one response; narrow it with scope, pattern or min_strength"
            )
        }
        tx.meter.charge(steps: 20 * found.count, bytes: bytes)
        var out = [UInt8(ascii: "[")]
        for signal in found where tx.caller.may(.read, .scope, signal.scope.span.bytes) {
            if out.count > 1 { out.append(UInt8(ascii: ",")) }
            tx.events.append(signal: signal.pattern, in: signal.scope, signal.reading, atMs: atMs, into: &out)
        }
        out.append(UInt8(ascii: "]"))
        return .with(Reply(status: 200, tick: atMs), Encoded(bytes: out))
    }

    static func read(
        _ path: SignalPath, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Encoded<SignalView>> {
        let (atMs, scope, pattern) = (try moment(path.atMs, tx), path.scope.canonical, path.pattern.canonical)
        guard let reading = tx.events.signals.reading(scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: atMs)
        else {
            throw .notFound(
                "no signal for pattern \"\(path.pattern.shown)\" in scope \"\(path.scope.shown)\" at that time")
        }
        var out: [UInt8] = []
        tx.events.append(signal: pattern, in: scope, reading, atMs: atMs, into: &out)
        return .with(Reply(status: 200, tick: atMs), Encoded(bytes: out))
    }

    /// Converts a wall clock time, by default the current one, to milliseconds of the hybrid logical clock, which can
    /// run ahead of the wall clock. Throws 410 if the history of signals has been compacted past that time.
    private static func moment(_ wallMs: UInt64?, _ tx: borrowing Transaction) throws(NodeError) -> UInt64 {
        let (leads, oldestMs) = (tx.documents.leads, tx.events.signals.oldestReadableMs)
        let atMs = wallMs.map(leads.stampMs(atWallMs:)) ?? tx.cluster.stampMs
        guard atMs >= oldestMs else {
            throw .gone(
                "the history of signals starts at \(leads.wallMs(atStampMs: oldestMs)) ms since the Unix epoch; "
                    + "request a later time")
        }
        return atMs
    }
}
