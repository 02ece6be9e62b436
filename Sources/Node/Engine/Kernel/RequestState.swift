import CRDT
import Gossip
import JSON

/// The request that the engine is working on. The core sets it up before a handler runs, and resets it afterwards.
package struct RequestState: Sendable {
    /// The caller whose grants are checked: a client during its request, and otherwise nobody.
    package var caller = Caller.nobody
    /// Whether writes are subject to the memory limit. Those of clients are; the node's own decisions are not.
    package var isHandlingClient = false
    /// The error for a part of the request that was denied while the rest succeeded. The audit log records it.
    package var partialDenial: NodeError?
    /// The blobs that the request refers to, in its body or in its puts. Its acknowledgement level covers them.
    var blobs: [BlobDigest] = []
    /// The owner of the blobs in new events, if that is not the caller (`Transaction.chargingBlobs`).
    var blobKeeper: Owner?
    /// The text of the trace context that new events keep (`EventWriter.keep`).
    var traceparent: [UInt8]?
    /// The level that the request has asked for.
    package var ackLevel = AckLevel.local
    var liveEvents = LiveEventRule.refused
    var hasLiveEvent = false
    /// The stored events that the request has posted again. Only valid if it waits for copies.
    var repeats: [RequiredEvents.Repeat] = []
    /// Set during `Transaction.observingWrites`.
    var observedWrites: ObservedWrites?
    /// When the request has arrived, if it has then waited for blobs. Earlier searches for them do not count.
    package var heldSince: Instant?

    /// Discards what earlier work has noted.
    @inline(__always) package mutating func beginWrite() {
        if !blobs.isEmpty { blobs = [] }
        hasLiveEvent = false
    }

    func checkInvariants() {
        precondition(caller.rights === Caller.nobody.rights, "a caller has outlived its request")
        precondition(!isHandlingClient, "a request is still being handled")
        precondition(liveEvents == .refused, "a request may still publish on live topics")
        precondition(traceparent == nil, "a trace context has outlived its request")
    }
}
