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
package struct Signals: Service, ~Copyable {
    /// The size of a signal with short names, as JSON.
    private static let usualBytes = 256

    package init() {}

    /// Lists a page of the signals that match a query and that the caller may read.
    ///
    /// SEMP's clients expect the whole list, so a page is as long as possible by default. The work is charged, but never
    /// refused, because any writer could otherwise take the list from all readers.
    static func list(
        _ query: SignalQuery, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Encoded<[SignalView]>> {
        let atMs = try moment(query.atMs, tx)
        guard query.strongest == nil else { return list(query, atMs: atMs, tx) }
        return try query.page.inSlices(tx) { (page, tx) throws(NodeError) in
            // Compaction continues between slices.
            _ = try moment(query.atMs, tx)
            var slice = query
            slice.page = page
            return list(slice, atMs: atMs, tx)
        }
    }

    private static func list(
        _ query: SignalQuery, atMs: UInt64, _ tx: borrowing Transaction
    ) -> Response<Encoded<[SignalView]>> {
        let (caller, readsWholeScopes) = (
            tx.caller, query.pattern == nil && (query.strongest != nil || query.minimumStrength > 0)
        )
        let found = tx.events.signals.entries(
            scope: query.scope?.canonical, pattern: query.pattern?.canonical, minimumStrength: query.minimumStrength,
            atMs: atMs, by: query.order, atMost: query.strongest ?? query.page.lookahead
        ) { scope in
            let isReadable = caller.may(.read, .scope, scope)
            tx.meter.charge(steps: isReadable && readsWholeScopes ? tx.events.signals.count(scope: scope) : 1)
            return isReadable
        }
        var (out, count, nameBytes) = ([UInt8(ascii: "[")], 0, 0)
        out.reserveCapacity(usualBytes * min(found.count, query.page.limit))
        for signal in found.prefix(query.page.limit) where out.count < query.page.maximumBytes {
            if count > 0 { out.append(UInt8(ascii: ",")) }
            tx.events.append(signal, into: &out)
            count += 1
            nameBytes += signal.scope.count + signal.pattern.count
        }
        out.append(UInt8(ascii: "]"))
        tx.meter.charge(steps: 20 * count, bytes: nameBytes)
        var head = Reply(status: 200, tick: atMs)
        if count < found.count { head.cursor = Page.cursor(at: SignalPosition(found[count - 1])) }
        return .with(head, Encoded(bytes: out))
    }

    static func read(
        _ path: SignalPath, _ tx: borrowing Transaction
    ) throws(NodeError) -> Response<Encoded<SignalView>> {
        let (atMs, scope, pattern) = (try moment(path.atMs, tx), path.scope.canonical, path.pattern.canonical)
        guard let signal = tx.events.signals.entry(scope: scope.span.bytes, pattern: pattern.span.bytes, atMs: atMs)
        else {
            throw .notFound(
                "no signal for pattern \"\(path.pattern.shown)\" in scope \"\(path.scope.shown)\" at that time")
        }
        var out: [UInt8] = []
        out.reserveCapacity(usualBytes)
        tx.events.append(signal, into: &out)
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
