import CRDT
import Gossip
import JSON

/// Charges documents and signals to their owners, and refuses a write that exceeds a `Quota`.
///
/// Each document and each field records its `Owner`, so usage is the same on every node and after a restart. Every put
/// passes through `admit`, so no service can forget a check. Signals have no single writer, so each node charges a
/// caller for the growth that the caller's events have caused (`SignalGrowth`).
///
/// `--documents-bytes` is shared at two levels by the same rule: a tenant is one owner of the node's memory, and its
/// callers share the tenant's part.
package struct QuotaState: Sendable {
    /// The memory for documents and signals that the other cores of this process use: those of tenants, and the node's
    /// own.
    private(set) var neighbourBytes = 0
    /// Likewise, the size of their blobs.
    private(set) var neighbourBlobBytes = 0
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

extension QuotaState {
    private static let memoryName = "documents_bytes"

    /// A put up to this size is exempt from the limits if it completes earlier work, such as finishing a task or
    /// revoking a token.
    private static let smallWriteBytes = 1_024

    private static let memoryRemedy =
        "delete some data (`hypha usage` shows it), or start the nodes with a larger --documents-bytes"

    /// The owner that is charged for a put of the current caller.
    func owner(ofPutTo document: String, _ kind: DocumentKind, _ kernel: borrowing Kernel) -> Owner {
        let caller = kernel.currentRequest.caller
        // The node's own writes to an item, such as the progress of a queue group, are work for that item's owner.
        let isForItem =
            kernel.declarations.workKinds.contains(kind) || caller.isNode && kernel.declarations.limit(of: kind) != nil
        if isForItem, kernel.documents.exists(document) { return Owner(kernel.documents.owner(of: document)) }
        return caller.isNode ? .operator : caller.owner
    }

    /// Checks a put of `bytes` against all limits.
    ///
    /// - Throws: 507.
    mutating func admit(
        _ changes: [DocumentMap.Change], to document: String, _ kind: DocumentKind, bytes: Int, for owner: Owner,
        _ learning: Learning, _ kernel: inout Kernel
    ) throws(NodeError) {
        if changes.contains(.create) { try checkCapacity(toCreate: document, kind, for: owner, &kernel) }
        // Only the first write of a request is checked for memory, so that a request is never refused halfway.
        guard !kernel.cluster.hasWrittenInRequest,
            changes.contains(where: { if case .set = $0 { true } else { false } })
        else { return }
        let caller = kernel.currentRequest.caller
        let isManaging = caller.isOperator && kernel.declarations.managementKinds.contains(kind)
        if kernel.currentRequest.isHandlingClient, !isManaging {
            // Other kinds are not exempt, because a request may shorten one of their fields and then add documents.
            if kernel.declarations.containerKinds.contains(kind), shrinks(document, changes, for: owner, kernel) {
                return
            }
            try kernel.checkDiskSpace()
            return try checkMemory(isEnding: false, learning, kernel)
        }
        let isTrusted = caller.isNode || caller.isOperator && kernel.settings.tenant == nil
        guard bytes > Self.smallWriteBytes, !isTrusted else { return }
        try checkMemory(isEnding: true, learning, kernel)
        if owner != caller.owner { try checkMemory(ofOther: owner, learning, kernel) }
    }

    /// Limits the results that workers store for another owner. That owner's role is not known here, so this only keeps
    /// the last quarter of the memory for the others. Its new work has been refused long before.
    private mutating func checkMemory(ofOther owner: Owner, _ learning: Learning, _ kernel: borrowing Kernel)
        throws(NodeError)
    {
        let share = memory(learning, kernel).limit / 4 * 3
        guard bytes(inShareOf: owner, learning, kernel) >= share else { return }
        throw refusal(
            Self.memoryName,
            "\(owner.name.shown), who owns this work, has filled \(share) bytes of --documents-bytes; retry when its "
                + "finished work has moved to the disk, or has been deleted")
    }

    /// Whether a put only replaces an owner's own values, and makes them smaller in total.
    private func shrinks(
        _ document: String, _ changes: [DocumentMap.Change], for owner: Owner, _ kernel: borrowing Kernel
    ) -> Bool {
        var growth = 0
        for case .set(let field, let value) in changes {
            guard owner.isOperator || kernel.documents.owner(of: field, in: document) == owner.stored,
                let old = kernel.documents.value(of: field, in: document)
            else { return false }
            growth += value.count - old.count
        }
        return growth < 0
    }

    /// The memory that this core's documents, signals and rankings use.
    package func documentsBytes(_ learning: Learning, _ kernel: borrowing Kernel) -> Int {
        kernel.documents.usedBytes + learning.byteCount
    }

    package mutating func setNeighbourBytes(_ bytes: Int, ofBlobs blobBytes: Int) {
        (neighbourBytes, neighbourBlobBytes) = (bytes, blobBytes)
    }

    /// The memory that this core's callers share.
    func memory(_ learning: Learning, _ kernel: borrowing Kernel) -> (used: Int, limit: Int) {
        guard kernel.settings.tenant != nil else {
            return (documentsBytes(learning, kernel) + neighbourBytes, kernel.settings.documentsBytes)
        }
        return (
            documentsBytes(learning, kernel),
            Quota(kernel.settings.documentsBytes).maximumShare(besides: neighbourBytes)
        )
    }

    /// Refuses a request that would add documents or signals when a memory limit is reached.
    ///
    /// - Throws: 507.
    package mutating func checkCapacity(_ learning: Learning, _ kernel: borrowing Kernel) throws(NodeError) {
        guard kernel.currentRequest.isHandlingClient, !kernel.cluster.hasWrittenInRequest else { return }
        try kernel.checkDiskSpace()
        // This is on the path of events with signals, so the usual case returns early.
        if kernel.currentRequest.caller.isOperator, case let (used, limit) = memory(learning, kernel), used < limit {
            return
        }
        try checkMemory(isEnding: false, learning, kernel)
    }

    /// A write that completes earlier work may exceed the limit by a quarter, and use twice the caller's share.
    mutating func checkMemory(isEnding: Bool, _ learning: Learning, _ kernel: borrowing Kernel) throws(NodeError) {
        let (rights, (used, limit)) = (kernel.currentRequest.caller.rights, memory(learning, kernel))
        let granted = rights.limits.documentsBytes
        let quota =
            isEnding
            ? Quota(limit + limit / 3, share: .granted(2 * min(limit, granted ?? limit / Quota.partsOfMemory)))
            : Quota(limit, share: granted.map { .granted($0) } ?? .part(of: Quota.partsOfMemory))
        let held = bytes(inShareOf: rights.owner, learning, kernel)
        switch check(quota, Self.memoryName, for: rights.owner, held: held, total: used) {
        case nil: return
        case .limitReached:
            let scope = kernel.settings.tenant.map { "of the tenant \($0)" } ?? "at this node"
            throw refusal(
                Self.memoryName,
                "the limit of \(limit) bytes for documents and signals \(scope) is reached; \(Self.memoryRemedy)"
                    + absenceRemedy(kernel))
        case .shareUsed(let share):
            throw refusal(
                Self.memoryName,
                "\(rights.owner.name.shown) has filled its share of \(share) bytes of --documents-bytes; "
                    + remedy(for: rights.owner, atShare: share, learning, kernel) + absenceRemedy(kernel))
        }
    }

    /// Names a member whose absence may keep finished work in memory; empty if there is none.
    private func absenceRemedy(_ kernel: borrowing Kernel) -> String {
        guard
            let away = kernel.cluster.awayMembers.first(where: { kernel.cluster.membership.member($0.replica) != nil }),
            kernel.declarations.movingKinds.contains(where: { kernel.documents.usage(ofKind: $0.rawValue).count > 0 })
        else { return "" }
        return "; finished work stays in memory longer while \(away.name.shown) is away, so bring it back or remove it"
    }

    /// The way back from a full share. It names the lifetime of everything that the owner cannot delete.
    private func remedy(for owner: Owner, atShare share: Int, _ learning: Learning, _ kernel: borrowing Kernel)
        -> String
    {
        let work = kernel.declarations.workKinds.map(\.rawValue)
        let deleted = owner.stored.map { kernel.documents.tombstoneBytes(of: $0, exceptKinds: work) } ?? 0
        let growth = learning.signals.byteCount(of: owner)
        var (kept, lifetimes) = (0, "")
        for (kind, lifetime) in kernel.declarations.lifetimes.sorted(by: { $0.key.rawValue < $1.key.rawValue }) {
            guard let stored = owner.stored else { break }
            let tombstones = deleted - kernel.documents.tombstoneBytes(of: stored, exceptKinds: work + [kind.rawValue])
            let bytes = kernel.documents.usage(ofKind: kind.rawValue, by: stored).bytes - tombstones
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

    private func bytes(inShareOf owner: Owner, _ learning: Learning, _ kernel: borrowing Kernel) -> Int {
        guard let stored = owner.stored else { return 0 }
        let work = kernel.declarations.workKinds.reduce(0) {
            $0 + kernel.documents.usage(ofKind: $1.rawValue, by: stored).bytes
        }
        return kernel.documents.byteCount(of: stored) - work + learning.signals.byteCount(of: owner)
    }

    mutating func checkCapacity(
        toCreate document: String, _ kind: DocumentKind, for owner: Owner, _ kernel: inout Kernel
    ) throws(NodeError) {
        guard let limit = kernel.declarations.limit(of: kind) else { return }
        let (quota, all) = (Quota(limit.value(kernel.settings)), counts(limit, of: owner, kernel))
        guard quota.isNearShare(owner, held: all.held, total: all.total) || !hasCapacity(limit, for: owner, kernel)
        else {
            return
        }
        if kernel.documents.exists(document), limit.isLive?(document, kernel.documents) ?? true { return }
        let (held, total) = liveCounts(limit, of: owner, kernel)
        // An owner at its share can still create the one item that has its name, such as its own mailbox.
        try checkCapacity(
            limit, for: owner, held: document.isSame(as: kind.name(owner.key)) ? 0 : held, total: total, kernel)
    }

    /// Whether an owner could create another document even if all existing ones count.
    func hasCapacity(_ limit: CountLimit, for owner: Owner, _ kernel: borrowing Kernel) -> Bool {
        let (held, total) = counts(limit, of: owner, kernel)
        return Quota(limit.value(kernel.settings)).refusal(to: owner, held: held, total: total) == nil
    }

    mutating func checkCapacity(
        _ limit: CountLimit, for owner: Owner, held: Int, total: Int, _ kernel: borrowing Kernel
    ) throws(NodeError) {
        let quota = Quota(limit.value(kernel.settings))
        guard let reason = check(quota, limit.name, for: owner, held: held, total: total) else { return }
        throw refusal(
            limit.name, "\(quota.describe(reason, to: owner, unit: limit.unit)); \(limit.remedy(kernel.settings))")
    }

    private func counts(_ limit: CountLimit, of owner: Owner, _ kernel: borrowing Kernel) -> (held: Int, total: Int) {
        limit.kinds.reduce(into: (held: 0, total: 0)) { sum, kind in
            sum.held += owner.stored.map { kernel.documents.usage(ofKind: kind.rawValue, by: $0).count } ?? 0
            sum.total += kernel.documents.usage(ofKind: kind.rawValue).count
        }
    }

    /// Like `counts`, without deleted items. It may scan all documents, so it is used only near the limit.
    private func liveCounts(_ limit: CountLimit, of owner: Owner, _ kernel: borrowing Kernel) -> (held: Int, total: Int)
    {
        guard let isLive = limit.isLive else { return counts(limit, of: owner, kernel) }
        let live = limit.kinds.flatMap { kernel.keys(of: $0).map($0.name) }.filter { isLive($0, kernel.documents) }
        let stored = owner.stored
        return (live.count { kernel.documents.owner(of: $0) == stored }, live.count)
    }

    mutating func refusal(_ limit: String, _ message: String) -> NodeError {
        refusals[limit, default: 0] += 1
        return NodeError(.limitReached, message)
    }

    /// The levels of the memory, of all counts of documents, and of blobs.
    package func levels(_ learning: Learning, _ blobs: BlobStore, _ kernel: borrowing Kernel) -> [Level] {
        let counted = kernel.declarations.limits.filter { !$0.kinds.isEmpty }.map { limit in
            let all = counts(limit, of: .operator, kernel).total
            let isNear = all >= limit.value(kernel.settings) / 3 * 2
            return limit.level(used: isNear ? liveCounts(limit, of: .operator, kernel).total : all, kernel.settings)
        }
        return [
            Level(
                name: Self.memoryName, used: memory(learning, kernel).used, limit: memory(learning, kernel).limit,
                remedy: Self.memoryRemedy)
        ]
            + [rankingsLevel(learning, kernel)] + counted + blobLevels(blobs, kernel)
    }

    func writeMetrics(into out: inout MetricsWriter, _ kernel: borrowing Kernel) {
        out.family("limit_refused_total", .counter, "Writes refused at a limit, or at their owner's share of it.")
        for name in [Self.memoryName, Self.rankingsLimitName, Self.blobBytesName]
            + kernel.declarations.limits.map(\.name)
        {
            out.sample(["limit": name], refusals[name] ?? 0)
        }
    }
}
