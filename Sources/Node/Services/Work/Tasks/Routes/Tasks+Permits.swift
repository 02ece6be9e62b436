import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// The part of a task's coordinator in `Permits`: it requests the slots of agents, and releases all permits.
extension Tasks {
    static let permitReconciler = Reconciler<Self>(
        queue: { $1(&$0.permitChecks) }, decide: { $0.review($1, timerMs: $2, &$3) })

    // MARK: - Releasing

    mutating func recheckPermits(of work: Permit.Work, _ tx: borrowing Transaction) {
        for permit in Permits.permits(of: work, tx) { permitChecks.recheck(permit.id) }
    }

    /// Releases a permit that its work no longer needs. Only the work's coordinator does, because it alone knows that
    /// no claim is being made under the permit.
    private mutating func review(_ id: Name, timerMs: UInt64?, _ tx: inout Transaction) -> NextCheck {
        guard let permit = tx.reading(Permits.self, { $0.all[id] }) else { return .onChange }
        let (later, nowMs) = (NextCheck(atMs: nil, isLive: true), max(tx.nowMs, timerMs ?? 0))
        guard tx.coordinator(of: permit.document) == tx.cluster.me else { return later }
        do throws(NodeError) {
            switch try TaskPermits.need(for: permit, &registry, tx) {
            case .ongoing: return later
            case .unused where timerMs == nil: return NextCheck(atMs: nowMs + TaskPermits.unusedSlotMs, isLive: true)
            case .stopping(let untilMs) where nowMs < untilMs:
                return NextCheck(atMs: min(untilMs, nowMs + TaskPermits.stoppingCheckMs), isLive: true)
            case .unused, .stopping, .over:
                // The majority may have granted it, or renewed a claim under it.
                if permit.isStrict, !tx.cluster.leasedMajority().isHere { return later }
                try Permits.release(id, &tx)
                return .onChange
            }
        } catch {
            // Work that cannot be read may still be running. Its own reconciler reports the error.
            return NextCheck(atMs: nowMs + Permits.retryMs, isLive: true)
        }
    }
}
