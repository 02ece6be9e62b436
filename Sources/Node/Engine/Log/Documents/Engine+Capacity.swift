import CRDT
import Gossip
import JSON

/// Limits the memory that documents and signals use, in total and per caller.
///
/// Each field records the account that wrote it (`DocumentMap.Owner`), so a caller's usage is the same on every node
/// and after a restart. Signals have no single writer, so each node charges a caller for the growth caused by the
/// events that it accepted from that caller.
extension Engine {
    /// By default, a caller may fill `--documents-bytes` divided by this number. A role's `documents_bytes` overrides
    /// it.
    private static let defaultShare = 4
    /// `--documents-bytes` divided by this number is reserved for operators, so that they can write when clients
    /// cannot.
    private static let operatorsReserve = 16
    /// A put up to this size is exempt from the limits if it completes earlier work, such as finishing a task or
    /// revoking a token.
    private static let smallWriteBytes = 1_024

    /// Refuses a request that would add documents or signals when a memory limit is reached.
    ///
    /// - Throws: 507.
    package func checkCapacity() throws(NodeError) {
        // Only the first write of a client's request is checked, so that a request is never refused halfway.
        guard currentRequest.isHandlingClient, !cluster.hasWrittenInRequest else { return }
        try checkCapacity(for: currentRequest.caller, isEnding: false)
    }

    /// Checks the memory limits for a put of `bytes`. A put that completes a client's earlier work may exceed the
    /// node's limit by a quarter, and use twice the caller's quota.
    func checkCapacity(forPut bytes: Int) throws(NodeError) {
        guard !currentRequest.isHandlingClient else { return try checkCapacity() }
        guard bytes > Self.smallWriteBytes, !cluster.hasWrittenInRequest,
            currentRequest.caller.grants?.all.isEmpty == false
        else {
            return
        }
        try checkCapacity(for: currentRequest.caller, isEnding: true)
    }

    private func checkCapacity(for writer: Caller, isEnding: Bool) throws(NodeError) {
        let (limit, used) = (settings.documentsBytes, documents.byteCount + signals.byteCount)
        let excess = isEnding ? limit / 4 : writer.isOperator ? 0 : -limit / Self.operatorsReserve
        guard used - excess < limit else {
            throw NodeError(
                .limitReached,
                "the limit of \(limit) bytes for documents and signals at this node is reached; delete some, or start "
                    + "the nodes with a larger --documents-bytes")
        }
        guard let owner = Self.owner(writer) else { return }
        let share = writer.rights.limits.documentsBytes ?? limit / Self.defaultShare
        let own = documents.byteCount(of: owner) + min(signalGrowth[owner], signals.byteCount)
        guard own / (isEnding ? 2 : 1) >= share else { return }
        throw NodeError(
            .limitReached,
            "\(writer.rights.subject.shown) has filled its share of \(share) bytes of --documents-bytes; delete some "
                + "of its data, or ask an operator for a role with a larger limits.documents_bytes")
    }

    /// The account that is charged for the current caller's writes to a document; nil if none is.
    func owner(of document: String) -> DocumentMap.Owner? {
        guard let owner = Self.owner(currentRequest.caller) else { return nil }
        return declarations.selfLimitedKinds.contains { document.utf8.starts(with: $0.prefix.utf8) } ? nil : owner
    }

    static func owner(_ writer: Caller) -> DocumentMap.Owner? {
        guard writer.grants?.all.isEmpty == false else { return nil }
        return DocumentMap.Owner(name: writer.rights.account)
    }
}

/// Tracks how many bytes each caller's events have added to the signals on this node. A signal that is not updated is
/// deleted within 90 minutes, so only the current and the previous 90-minute window count.
struct SignalGrowth: Sendable {
    private static let windowMs: UInt64 = 90 * 60_000
    private var current: [DocumentMap.Owner: Int] = [:]
    private var previous: [DocumentMap.Owner: Int] = [:]
    private var windowEnd = Instant(microseconds: 0)

    subscript(owner: DocumentMap.Owner) -> Int { (current[owner] ?? 0) + (previous[owner] ?? 0) }

    mutating func add(_ bytes: Int, to owner: DocumentMap.Owner) {
        if bytes > 0 { current[owner, default: 0] += bytes }
    }

    mutating func advance(to now: Instant) {
        guard now >= windowEnd else { return }
        (previous, current, windowEnd) = (current, [:], now.advanced(milliseconds: Self.windowMs))
    }
}
