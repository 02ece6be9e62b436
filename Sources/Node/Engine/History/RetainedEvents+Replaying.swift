import CRDT
import Gossip
import JSON

extension RetainedEvents {
    /// Indexes an event whose effect on the signals a peer's snapshot already includes. If this node knows duplicates
    /// of the event, it corrects the signals so that only the canonical copy (the earliest) counts.
    mutating func indexOnly(
        _ position: Int, _ body: Range<Int>, at stamp: HybridTimestamp, _ learning: inout Learning,
        _ blobs: inout BlobStore, _ kernel: inout Kernel
    ) {
        let stored = kernel.cluster.log.body(at: position, from: 0)
        let entry = stored.span.bytes
        guard let view = EventView(entry.extracting(body)) else { return kernel.skipMalformedEvent() }
        let outcome = index(view, entry, body, at: stamp, &blobs, &kernel)
        kernel.note(.event(AppliedEvent(position: position, view: view, isLive: false)))
        if let outcome { learning.settle(outcome, withCopyInSnapshot: position, &kernel) }
    }

    /// Indexes an event and applies it to the signals and rankings, without delivering it to clients.
    mutating func indexAndFold(
        _ position: Int, _ body: Range<Int>, at stamp: HybridTimestamp, _ learning: inout Learning,
        _ blobs: inout BlobStore, _ kernel: inout Kernel
    ) {
        let stored = kernel.cluster.log.body(at: position, from: 0)
        let entry = stored.span.bytes
        let json = entry.extracting(body)
        guard let view = EventView(json) else { return kernel.skipMalformedEvent() }
        let outcome = index(view, entry, body, at: stamp, &blobs, &kernel)
        kernel.note(.event(AppliedEvent(position: position, view: view, isLive: false)))
        if let outcome {
            learning.settle(outcome, with: position, &kernel)
        } else {
            learning.applyToSignals(view, json, at: position, kernel)
        }
        learning.applyToRankings(view, json, at: position, kernel)
    }
}
