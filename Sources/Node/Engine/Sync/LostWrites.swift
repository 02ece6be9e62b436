import CRDT
import Gossip
import JSON

/// Finds the writes of clients that lose to concurrent ones, and keeps them until the node has reported them.
///
/// The node that has accepted a write reports its loss, when it applies the winner. Any node does so for one that is away.
struct LostWrites: Sendable {
    private static let maximumBytes = 64 << 20
    private static let reportsPerInput = 256

    /// The version vector of a log's writer at the entry `sequence`. Each entry lists only the logs that have advanced
    /// since the one before it, so the entries are added up, and only once a write may be in conflict.
    private struct Context: Sendable {
        var sequence: UInt64 = 0
        var read = VersionVector()
        /// `read` may lack the writes up to this hybrid time, because entries had left the memory before they were added.
        var blindUntil: UInt64 = 0
    }

    private var contexts: [ReplicaID: Context] = [:]
    private var pending: [LostWrite] = []
    private var pendingBytes = 0
    private var droppedCount = 0

    var isEmpty: Bool { pending.isEmpty }

    // MARK: - Finding

    /// Compares a peer's put with the state, before it is applied.
    mutating func watch(
        put position: Int, _ body: Range<Int>, at stamp: HybridTimestamp, _ partitions: PartitionTracker,
        _ kernel: borrowing Kernel
    ) {
        let found = kernel.cluster.log.read(position) { entry -> (FieldRule, String, [DocumentMap.Change])? in
            let put = entry.extracting(body)
            var cursor = ByteCursor(put)
            guard let name = try? cursor.block(put, limit: DocumentMap.maximumNameBytes),
                let (kind, _) = DocumentKind.split(put.extracting(name)),
                let rule = kernel.declarations.clientFields[kind]?.rule,
                let (document, changes) = try? DocumentMap.decode(put)
            else { return nil }
            return (rule, document, changes)
        }
        guard let (rule, document, changes) = found else { return }
        for change in changes {
            for var write in Self.writes(meeting: change, of: document, at: stamp, kernel)
            where rule.includes(write.lost.field) && write.lost.value != write.lost.rival
                && Self.reports(write.lost.stamp, kernel)
            {
                guard write.stored > stamp || isUnseen(write.stored, by: position, partitions, kernel) else { continue }
                let owner =
                    write.stored == write.lost.stamp
                    ? kernel.documents.writer(of: write.lost.field, in: document)
                    : kernel.cluster.log.read(position) { DocumentMap.owner(ofPut: $0.extracting(body)) }
                write.lost.subject = owner.map { Name($0.name) }
                add(write.lost)
            }
        }
    }

    /// The stored writes that a change meets, each with the one of the two that is lost if they are concurrent.
    private static func writes(
        meeting change: DocumentMap.Change, of document: String, at stamp: HybridTimestamp, _ kernel: borrowing Kernel
    ) -> [(stored: HybridTimestamp, lost: LostWrite)] {
        let (field, value): (String, [UInt8]?)
        switch change {
        case .set(let name, let bytes): (field, value) = (name, bytes)
        case .unset(let name): (field, value) = (name, nil)
        case .create, .expire, .expireDocument, .expireFields: return []
        case .remove:
            return kernel.documents.fields(of: document).map {
                ($0.stamp, LostWrite($0.name, of: document, at: $0.stamp, value: $0.value, rival: nil))
            }
        }
        guard let stored = kernel.documents.write(to: field, of: document) else { return [] }
        return stored.stamp < stamp
            ? [(stored.stamp, LostWrite(field, of: document, at: stored.stamp, value: stored.value, rival: value))]
            : [(stored.stamp, LostWrite(field, of: document, at: stamp, value: value, rival: stored.value))]
    }

    /// Whether it is up to this node to report the loss of a write.
    static func reports(_ stamp: HybridTimestamp, _ kernel: borrowing Kernel) -> Bool {
        let node = kernel.writer(of: stamp)
        if node == kernel.replica { return true }
        // The tombstone of an expiry has the stamp of no log.
        return kernel.cluster.log.head(of: stamp.replica) > 0 && !kernel.isPresent(node)
            && kernel.cluster.mesh.link(to: node) == nil
    }

    /// Whether the writer of the entry at a position had certainly not applied an earlier write.
    private mutating func isUnseen(
        _ write: HybridTimestamp, by position: Int, _ partitions: PartitionTracker, _ kernel: borrowing Kernel
    ) -> Bool {
        let node = kernel.writer(of: kernel.cluster.log.stamp(at: position))
        guard kernel.writer(of: write) != node, write.milliseconds >= kernel.cluster.settledMs else { return false }
        var context = context(at: position, kernel)
        if let separation = partitions.separations[node] {
            context.read.merge(separation.read)
        } else if write.time <= context.blindUntil {
            return false
        }
        let read = kernel.cluster.log.head(of: write.replica, in: context.read)
        return read < kernel.cluster.log.head(of: write.replica)
            && kernel.cluster.log.time(of: write.replica, at: read) < write.time
    }

    private mutating func context(at position: Int, _ kernel: borrowing Kernel) -> Context {
        let record = kernel.cluster.log.record(at: position)
        let (slot, log) = (Int(record.slot), kernel.cluster.log.replica(in: Int(record.slot)))
        if contexts[log] == nil { contexts = contexts.filter { !kernel.cluster.log.isRetired($0.key) } }
        var context = contexts[log] ?? Context()
        // Older entries name only writes that every member has.
        let unsettled = kernel.cluster.log.first(of: log, from: kernel.cluster.settledMs << 16)
        let first = min(max(context.sequence + 1, unsettled), record.sequence)
        if first > context.sequence + 1, first == kernel.cluster.log.floor(of: slot) {
            context.blindUntil = kernel.cluster.log.time(of: log, at: first)
        }
        for sequence in first...record.sequence {
            guard let at = kernel.cluster.log.position(slot: slot, sequence: sequence), kernel.cluster.log.holds(at)
            else {
                context.blindUntil = record.time
                continue
            }
            let causes = kernel.cluster.log.read(at) { (try? LogEntry($0))?.dependencies(in: $0) ?? [] }
            for cause in causes { context.read.advance(cause.replica, to: cause.sequence) }
        }
        context.read.advance(log, to: record.sequence)
        context.sequence = record.sequence
        contexts[log] = context
        return context
    }

    /// Notes the writes that the merge of a peer's snapshot has replaced.
    mutating func note(_ replaced: [DocumentMap.Join.ReplacedWrite], _ kernel: borrowing Kernel) {
        for (conflict, stamp, owner) in replaced.map({ ($0.conflict, $0.stamp, $0.owner) })
        where kernel.declarations.clientFields[DocumentKind(of: conflict.document)]?.rule.includes(conflict.field)
            == true && Self.reports(stamp, kernel)
        {
            var write = LostWrite(
                conflict.field, of: conflict.document, at: stamp, value: conflict.lost, rival: conflict.kept)
            write.subject = owner.map { Name($0.name) }
            add(write)
        }
    }

    // MARK: - Reporting

    mutating func add(_ write: LostWrite) {
        guard pendingBytes < Self.maximumBytes else { return droppedCount += 1 }
        pending.append(write)
        pendingBytes += write.byteCount
    }

    /// Removes and returns the next writes to report.
    mutating func takeDue(_ kernel: borrowing Kernel, _ reaction: inout Reaction) -> [LostWrite] {
        guard kernel.allows(.write) else { return [] }
        if droppedCount > 0 {
            reaction.log(
                .warning,
                "\(exchange(&droppedCount, with: 0)) writes have lost to concurrent ones, and are too many to report")
        }
        let next = pending.prefix(Self.reportsPerInput)
        pending.removeFirst(next.count)
        var due: [LostWrite] = []
        for write in next {
            pendingBytes -= write.byteCount
            var shown: LostWrite? = write
            if write.kind == .overwrittenField,
                let fields = kernel.declarations.clientFields[DocumentKind(of: write.document)]
            {
                shown = fields.interpret(write, kernel.documents)
            }
            guard let shown, !due.contains(where: { $0.stamp == shown.stamp && $0.id == shown.id }),
                kernel.index.uses(of: shown.id, log: kernel.cluster.log).isEmpty
            else { continue }
            due.append(shown)
        }
        return due
    }
}
