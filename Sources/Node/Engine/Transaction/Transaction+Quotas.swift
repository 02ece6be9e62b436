import CRDT
import Gossip
import JSON

extension Transaction {
    /// Refuses a client that has no memory left. A handler that waits before its first write must call it, because a
    /// request that is resumed counts as completing earlier work.
    package func checkMemory() throws(NodeError) { try engine.quotas.checkCapacity(engine.learning, engine.kernel) }

    /// Throws the 507 that creating a document would. Call it if the request writes something else first.
    package func checkCapacity(toCreate key: Name, of kind: DocumentKind) throws(NodeError) {
        let owner = engine.quotas.owner(ofPutTo: kind.name(key), kind, engine.kernel)
        try engine.quotas.checkCapacity(toCreate: kind.name(key), kind, for: owner, &engine.kernel)
    }

    /// Refuses another field with a prefix in a document that several owners write. See `Quota.check`.
    package func checkCapacity(
        of document: String, prefix: String, limit: Int, unit: @autoclosure () -> String, remedy: String,
        code: ErrorCode = .limitReached
    ) throws(NodeError) {
        let (held, total) = documents.fieldCounts(of: document, prefix: prefix, by: caller.owner.stored)
        try Quota(limit).check(caller.owner, held: held, total: total, unit: unit(), remedy: remedy, code: code)
    }

    /// Like `Quota.refusal`, and warns of an owner that is near its share of the `Level` with this name, or at it.
    package func refusal(of amount: Int = 1, to owner: Owner, held: Int, total: Int, under quota: Quota, level: String)
        -> Quota.Refusal?
    {
        engine.quotas.check(quota, level, amount: amount, for: owner, held: held, total: total)
    }

    /// Whether the caller's owner has made the last write to a field.
    package func owns(_ field: String, in document: String) -> Bool {
        meter.charge(steps: 2)
        return Owner(documents.owner(of: field, in: document)) == caller.owner
    }

    /// Whether the caller may create another document under a limit.
    package func hasCapacity(_ limit: CountLimit) -> Bool {
        engine.quotas.hasCapacity(limit, for: caller.owner, engine.kernel)
    }

    /// Throws 507 unless an owner that has `held` of `total` items may have one more.
    package func checkCapacity(_ limit: CountLimit, for owner: Owner, held: Int, total: Int) throws(NodeError) {
        try engine.quotas.checkCapacity(limit, for: owner, held: held, total: total, engine.kernel)
    }
}

extension Transaction {
    /// Refuses new work with 507 if its owner has no room left for the blobs of its results and its details.
    package func checkCapacity(forDetailsOf owner: Owner) throws(NodeError) {
        try engine.quotas.checkBlobCapacity(forWorkOf: owner, engine.blobs, engine.kernel)
    }

    /// Throws 413 or 507 unless the caller may upload a blob. An upload may be a worker's result, so its document has the
    /// memory limit of writes that complete earlier work.
    package func checkCapacity(forBlobOf size: Int) throws(NodeError) {
        try engine.quotas.checkCapacity(forBlobOf: size, caller.owner, PendingBlobs(), engine.blobs, engine.kernel)
        try engine.quotas.checkMemory(isEnding: true, engine.learning, engine.kernel)
    }
}
