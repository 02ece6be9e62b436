import CRDT
import Gossip
import JSON

/// The memory of other cores, and the counts of refusals.
struct QuotaState: Sendable {
    /// The memory for documents and signals that the other cores of this process use: those of tenants, and the node's
    /// own.
    var neighbourBytes = 0
    /// Likewise, the size of their blobs.
    var neighbourBlobBytes = 0
    /// The number of refusals since the start, by the name of the limit.
    var refusals: [String: Int] = [:]
    /// Likewise, for `Readings`: the writes of owners near their shares, and the refusals at a share.
    private(set) var nearShare: [String: Int] = [:], atShare: [String: Int] = [:]

    /// Applies the quota of the limit `name`, and counts an owner that is near its share or at it.
    mutating func check(_ quota: Quota, _ name: String, amount: Int = 1, for owner: Owner, held: Int, total: Int)
        -> Quota.Refusal?
    {
        let refusal = quota.refusal(of: amount, to: owner, held: held, total: total)
        if case .shareUsed = refusal { atShare[name, default: 0] += 1 }
        if refusal == nil, quota.isNearShare(owner, held: held, total: total) { nearShare[name, default: 0] += 1 }
        return refusal
    }
}

/// Charges documents and signals to their owners, and refuses a write that exceeds a `Quota`.
///
/// Each document and each field records its `Owner`, so usage is the same on every node and after a restart. Every put
/// passes through `admit`, so no service can forget a check. Signals have no single writer, so each node charges a
/// caller for the growth that the caller's events have caused (`SignalGrowth`).
///
/// `--documents-bytes` is shared at two levels by the same rule: a tenant is one owner of the node's memory, and its
/// callers share the tenant's part.
extension Engine {
    private static let memoryName = "documents_bytes"
    /// A put up to this size is exempt from the limits if it completes earlier work, such as finishing a task or
    /// revoking a token.
    private static let smallWriteBytes = 1_024

    // MARK: - Owners

    /// The owner that is charged for a put of the current caller.
    func owner(ofPutTo document: String, _ kind: DocumentKind) -> Owner {
        let caller = currentRequest.caller
        // The node's own writes to an item, such as the progress of a queue group, are work for that item's owner.
        let isForItem = declarations.workKinds.contains(kind) || caller.isNode && declarations.limit(of: kind) != nil
        if isForItem, documents.exists(document) { return Owner(documents.owner(of: document)) }
        return caller.isNode ? .operator : caller.owner
    }

    /// Checks a put of `bytes` against all limits.
    ///
    /// - Throws: 507.
    mutating func admit(
        _ changes: [DocumentMap.Change], to document: String, _ kind: DocumentKind, bytes: Int, for owner: Owner
    ) throws(NodeError) {
        if changes.contains(.create) { try checkCapacity(toCreate: document, kind, for: owner) }
        // Only the first write of a request is checked for memory, so that a request is never refused halfway.
        guard !cluster.hasWrittenInRequest, changes.contains(where: { if case .set = $0 { true } else { false } })
        else { return }
        let caller = currentRequest.caller
        let isManaging = caller.isOperator && declarations.managementKinds.contains(kind)
        if currentRequest.isHandlingClient, !isManaging {
            // Other kinds are not exempt, because a request may shorten one of their fields and then add documents.
            if declarations.containerKinds.contains(kind), shrinks(document, changes, for: owner) { return }
            try checkDiskSpace()
            return try checkMemory(isEnding: false)
        }
        let isTrusted = caller.isNode || caller.isOperator && settings.tenant == nil
        guard bytes > Self.smallWriteBytes, !isTrusted else { return }
        try checkMemory(isEnding: true)
        if owner != caller.owner { try checkMemory(ofOther: owner) }
    }

    /// Limits the results that workers store for another owner. That owner's role is not known here, so this only keeps
    /// the last quarter of the memory for the others. Its new work has been refused long before.
    private mutating func checkMemory(ofOther owner: Owner) throws(NodeError) {
        let share = memory.limit / 4 * 3
        guard bytes(inShareOf: owner) >= share else { return }
        throw refusal(
            Self.memoryName,
            "\(owner.name.shown), who owns this work, has filled \(share) bytes of --documents-bytes; retry when its "
                + "finished work has moved to the disk, or has been deleted")
    }

    /// Whether a put only replaces an owner's own values, and makes them smaller in total.
    private func shrinks(_ document: String, _ changes: [DocumentMap.Change], for owner: Owner) -> Bool {
        var growth = 0
        for case .set(let field, let value) in changes {
            guard owner.isOperator || documents.owner(of: field, in: document) == owner.stored,
                let old = documents.value(of: field, in: document)
            else { return false }
            growth += value.count - old.count
        }
        return growth < 0
    }

    // MARK: - Memory

    /// The memory that this core's documents, signals and rankings use.
    package var documentsBytes: Int { documents.usedBytes + signals.map.byteCount + rankings.byteCount }

    package mutating func setNeighbourBytes(_ bytes: Int, ofBlobs blobBytes: Int) {
        (quotas.neighbourBytes, quotas.neighbourBlobBytes) = (bytes, blobBytes)
    }

    /// The memory that this core's callers share.
    var memory: (used: Int, limit: Int) {
        guard settings.tenant != nil else { return (documentsBytes + quotas.neighbourBytes, settings.documentsBytes) }
        return (documentsBytes, Quota(settings.documentsBytes).maximumShare(besides: quotas.neighbourBytes))
    }

    private static let memoryRemedy =
        "delete some data (`hypha usage` shows it), or start the nodes with a larger --documents-bytes"

    /// Refuses a request that would add documents or signals when a memory limit is reached.
    ///
    /// - Throws: 507.
    package mutating func checkCapacity() throws(NodeError) {
        guard currentRequest.isHandlingClient, !cluster.hasWrittenInRequest else { return }
        try checkDiskSpace()
        // This is on the path of events with signals, so the usual case returns early.
        if currentRequest.caller.isOperator, case let (used, limit) = memory, used < limit { return }
        try checkMemory(isEnding: false)
    }

    /// A write that completes earlier work may exceed the limit by a quarter, and use twice the caller's share.
    mutating func checkMemory(isEnding: Bool) throws(NodeError) {
        let (rights, (used, limit)) = (currentRequest.caller.rights, memory)
        let granted = rights.limits.documentsBytes
        let quota =
            isEnding
            ? Quota(limit + limit / 3, share: .granted(2 * min(limit, granted ?? limit / Quota.partsOfMemory)))
            : Quota(limit, share: granted.map { .granted($0) } ?? .part(of: Quota.partsOfMemory))
        let held = bytes(inShareOf: rights.owner)
        switch quotas.check(quota, Self.memoryName, for: rights.owner, held: held, total: used) {
        case nil: return
        case .limitReached:
            let scope = settings.tenant.map { "of the tenant \($0)" } ?? "at this node"
            throw refusal(
                Self.memoryName,
                "the limit of \(limit) bytes for documents and signals \(scope) is reached; \(Self.memoryRemedy)"
                    + absenceRemedy)
        case .shareUsed(let share):
            throw refusal(
                Self.memoryName,
                "\(rights.owner.name.shown) has filled its share of \(share) bytes of --documents-bytes; "
                    + remedy(for: rights.owner, atShare: share) + absenceRemedy)
        }
    }

    /// Names a member whose absence may keep finished work in memory; empty if there is none.
    private var absenceRemedy: String {
        guard let away = cluster.awayMembers.first(where: { cluster.membership.member($0.replica) != nil }),
            declarations.movingKinds.contains(where: { documents.usage(ofKind: $0.rawValue).count > 0 })
        else { return "" }
        return "; finished work stays in memory longer while \(away.name.shown) is away, so bring it back or remove it"
    }

    /// The way back from a full share. It names the lifetime of everything that the owner cannot delete.
    private func remedy(for owner: Owner, atShare share: Int) -> String {
        let work = declarations.workKinds.map(\.rawValue)
        let deleted = owner.stored.map { documents.tombstoneBytes(of: $0, exceptKinds: work) } ?? 0
        let growth = signals.byteCount(of: owner)
        var (kept, lifetimes) = (0, "")
        for (kind, lifetime) in declarations.lifetimes.sorted(by: { $0.key.rawValue < $1.key.rawValue }) {
            guard let stored = owner.stored else { break }
            let tombstones = deleted - documents.tombstoneBytes(of: stored, exceptKinds: work + [kind.rawValue])
            let bytes = documents.usage(ofKind: kind.rawValue, by: stored).bytes - tombstones
            kept += bytes
            if bytes > 0 { lifetimes += "; \(bytes) bytes are \(lifetime)" }
        }
        var text = deleted + growth + kept < share ? "delete some of its data" : "wait"
        text += ", or ask an operator for a role with a larger limits.documents_bytes\(lifetimes)"
        if deleted > 0 {
            text += "; \(deleted) bytes are the names of deleted items, which count for a day after their deletion, "
            text += "and while a member is away"
        }
        if growth > 0 { text += "; \(growth) bytes are signals, which count for up to three hours" }
        return text
    }

    private func bytes(inShareOf owner: Owner) -> Int {
        guard let stored = owner.stored else { return 0 }
        let work = declarations.workKinds.reduce(0) { $0 + documents.usage(ofKind: $1.rawValue, by: stored).bytes }
        return documents.byteCount(of: stored) - work + signals.byteCount(of: owner)
    }

    // MARK: - Counts

    mutating func checkCapacity(toCreate document: String, _ kind: DocumentKind, for owner: Owner) throws(NodeError) {
        guard let limit = declarations.limit(of: kind) else { return }
        let (quota, all) = (Quota(limit.value(settings)), counts(limit, of: owner))
        guard quota.isNearShare(owner, held: all.held, total: all.total) || !hasCapacity(limit, for: owner) else {
            return
        }
        if documents.exists(document), limit.isLive?(document, documents) ?? true { return }
        let (held, total) = liveCounts(limit, of: owner)
        // An owner at its share can still create the one item that has its name, such as its own mailbox.
        try checkCapacity(limit, for: owner, held: document.isSame(as: kind.name(owner.key)) ? 0 : held, total: total)
    }

    /// Whether an owner could create another document even if all existing ones count.
    func hasCapacity(_ limit: CountLimit, for owner: Owner) -> Bool {
        let (held, total) = counts(limit, of: owner)
        return Quota(limit.value(settings)).refusal(to: owner, held: held, total: total) == nil
    }

    mutating func checkCapacity(_ limit: CountLimit, for owner: Owner, held: Int, total: Int) throws(NodeError) {
        let quota = Quota(limit.value(settings))
        guard let reason = quotas.check(quota, limit.name, for: owner, held: held, total: total) else { return }
        throw refusal(limit.name, "\(quota.describe(reason, to: owner, unit: limit.unit)); \(limit.remedy(settings))")
    }

    private func counts(_ limit: CountLimit, of owner: Owner) -> (held: Int, total: Int) {
        limit.kinds.reduce(into: (held: 0, total: 0)) { sum, kind in
            sum.held += owner.stored.map { documents.usage(ofKind: kind.rawValue, by: $0).count } ?? 0
            sum.total += documents.usage(ofKind: kind.rawValue).count
        }
    }

    /// Like `counts`, without deleted items. It may scan all documents, so it is used only near the limit.
    private func liveCounts(_ limit: CountLimit, of owner: Owner) -> (held: Int, total: Int) {
        guard let isLive = limit.isLive else { return counts(limit, of: owner) }
        let live = limit.kinds.flatMap { keys(of: $0).map($0.name) }.filter { isLive($0, documents) }
        let stored = owner.stored
        return (live.count { documents.owner(of: $0) == stored }, live.count)
    }

    mutating func refusal(_ limit: String, _ message: String) -> NodeError {
        quotas.refusals[limit, default: 0] += 1
        return NodeError(.limitReached, message)
    }

    // MARK: - Reports

    /// The levels of the memory, of all counts of documents, and of blobs.
    package var levels: [Level] {
        let counted = declarations.limits.filter { !$0.kinds.isEmpty }.map { limit in
            let all = counts(limit, of: .operator).total
            let isNear = all >= limit.value(settings) / 3 * 2
            return limit.level(used: isNear ? liveCounts(limit, of: .operator).total : all, settings)
        }
        return [Level(name: Self.memoryName, used: memory.used, limit: memory.limit, remedy: Self.memoryRemedy)]
            + [rankingsLevel] + counted + blobLevels
    }

    func writeQuotaMetrics(into out: inout MetricsWriter) {
        out.family("limit_refused_total", .counter, "Writes refused at a limit, or at their owner's share of it.")
        for name in [Self.memoryName, Self.rankingsLimitName, Self.blobBytesName] + declarations.limits.map(\.name) {
            out.sample(["limit": name], quotas.refusals[name] ?? 0)
        }
    }
}

extension Transaction {
    /// Refuses a client that has no memory left. A handler that waits before its first write must call it, because a
    /// request that is resumed counts as completing earlier work.
    package func checkMemory() throws(NodeError) { try engine.checkCapacity() }

    /// Throws the 507 that creating a document would. Call it if the request writes something else first.
    package func checkCapacity(toCreate key: Name, of kind: DocumentKind) throws(NodeError) {
        let owner = engine.owner(ofPutTo: kind.name(key), kind)
        try engine.checkCapacity(toCreate: kind.name(key), kind, for: owner)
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
    package func hasCapacity(_ limit: CountLimit) -> Bool { engine.hasCapacity(limit, for: caller.owner) }

    /// Throws 507 unless an owner that has `held` of `total` items may have one more.
    package func checkCapacity(_ limit: CountLimit, for owner: Owner, held: Int, total: Int) throws(NodeError) {
        try engine.checkCapacity(limit, for: owner, held: held, total: total)
    }
}
