import CRDT
import Chats
import Engine
import Gossip
import JSON
import ServiceKit

/// Ending votes: at the deadline, when all voters have voted, or by a cancellation. Each takes a majority (`VoteEnding`).
extension Votes {
    /// The pause between checks whether the ballots of the peers have arrived.
    private static let pollMs: UInt64 = 10

    static func coordinator(of state: VoteState, _ tx: borrowing Transaction) -> ReplicaID {
        tx.cluster.coordinator(of: DocumentKind.vote.name(state.terms.id), preferred: state.created.replica)
    }

    private static func cluster(for state: VoteState, _ tx: inout Transaction) -> ClusterView {
        ClusterView(&tx, decides: true, isStrict: true, about: DocumentID(kind: .vote, key: state.terms.id))
    }

    // MARK: - Cancelling

    /// Nil if this node can respond by itself.
    static func locateCancellation(_ path: VotePath, _ tx: borrowing Transaction) throws(NodeError) -> Coordinator? {
        let state = try cancellable(path.id, tx)
        guard state.status == .open, tx.cluster.has(.exclusiveDecisions) else { return nil }
        var found = Coordinator(coordinator(of: state, tx), of: "vote \(path.id.shown)", isStrict: true)
        found.document = DocumentID(kind: .vote, key: path.id)
        return found
    }

    static func cancel(_ path: VotePath, _ tx: inout Transaction) throws(NodeError) -> Response<VoteState> {
        let state = try cancellable(path.id, tx)
        guard state.status == .open else { return .ok(state) }
        let ending = VoteEnding(cancelledBy: tx.caller.agent ?? Name(tx.settings.name))
        guard tx.cluster.has(.exclusiveDecisions) else {
            let stamp = try carryOut(ending, of: path.id, &tx)
            return .ok(try self.state(of: path.id, tx), stamp: stamp)
        }
        let cluster = cluster(for: state, &tx)
        try cluster.majority.check("cancelling vote \(path.id.shown)")
        return .proposed(stamp: state.endings.isEmpty ? try propose(ending, of: state, cluster, &tx) : nil)
    }

    /// The response to a cancellation; nil until the vote has ended.
    static func confirmCancellation(_ path: VotePath, _ tx: borrowing Transaction) throws(NodeError) -> Response<
        VoteState
    >? {
        let state = try cancellable(path.id, tx)
        return state.status == .open ? nil : .ok(state)
    }

    /// A vote that is open or cancelled. Throws for any other, and if the caller may not cancel it.
    private static func cancellable(_ id: Name, _ tx: borrowing Transaction) throws(NodeError) -> VoteState {
        let state = try state(of: id, tx)
        try check(.write, state, tx)
        guard tx.caller.participant ?? state.terms.by == state.terms.by else {
            throw .forbidden("vote \(id.shown) was opened by \(state.terms.by.shown); only that agent may cancel it")
        }
        guard state.status == .open || state.status == .cancelled else {
            throw .conflict("vote \(id.shown) has ended: it is \(state.status.rawValue)")
        }
        return state
    }

    // MARK: - At the coordinator

    /// Takes the next step towards the end of an open vote. `dueMs` is the time of a timer that has fired.
    static func advance(_ state: VoteState, _ dueMs: UInt64?, _ tx: inout Transaction) throws(NodeError) -> NextCheck {
        let (id, deadlineMs) = (state.terms.id, state.terms.deadlineMs)
        let isOverdue = dueMs ?? 0 >= deadlineMs
        guard isOverdue || !state.endings.isEmpty || haveAllVoted(state, tx) else {
            return NextCheck(atMs: deadlineMs, isLive: true)
        }
        var result = VoteResult(ballots: state.ballots, atMs: max(dueMs ?? 0, tx.nowMs))
        guard tx.cluster.has(.exclusiveDecisions) else {
            try carryOut(VoteEnding(result), of: id, &tx)
            return .onChange
        }
        result.isFinal = true
        let (cluster, waiting) = (cluster(for: state, &tx), NextCheck(atMs: isOverdue ? nil : deadlineMs, isLive: true))
        guard cluster.majority.isHere else { return waiting }
        guard let ending = state.endings.highest else {
            if isOverdue, awaitsBallots(castBy: deadlineMs, &tx) {
                return NextCheck(atMs: result.atMs + pollMs, isLive: true)
            }
            try propose(VoteEnding(result), of: state, cluster, &tx)
            return waiting
        }
        if !cluster.mayConfirm(ending) {
            try propose(ending, of: state, cluster, &tx)
        } else if try VoteState.endingTable.isStoredByMajority(decisionOf: ending.node, in: id, &tx) {
            try carryOut(ending, of: id, &tx)
        }
        return waiting
    }

    /// Whether a linked peer may have accepted a ballot in time that this node lacks.
    private static func awaitsBallots(castBy deadlineMs: UInt64, _ tx: inout Transaction) -> Bool {
        let sinceUs = (max(tx.nowMs, deadlineMs) - deadlineMs) * 1_000
        let deadline = Instant(microseconds: max(tx.now.microseconds, sinceUs) - sinceUs)
        return tx.cluster.awaitsPeers(before: deadline)
    }

    @discardableResult
    private static func propose(
        _ ending: VoteEnding, of state: VoteState, _ cluster: ClusterView, _ tx: inout Transaction
    ) throws(NodeError) -> HybridTimestamp {
        let field = VoteState.endingTable[Name(cluster.decisionField("", of: cluster.me))]
        return try tx.set(field, in: state.terms.id, to: ending.proposed(after: state.endings, cluster))
    }

    @discardableResult
    private static func carryOut(_ ending: VoteEnding, of id: Name, _ tx: inout Transaction) throws(NodeError)
        -> HybridTimestamp
    {
        try tx.atomically { tx in
            let stamp =
                if let result = ending.result {
                    try tx.set(VoteState.resultTable["\(tx.cluster.myLog)"], in: id, to: result)
                } else { try tx.set(VoteState.cancelledField, in: id, to: ending.cancelledBy ?? "") }
            guard let state = try VoteState(id, tx.documents) else { return stamp }
            if ending.result == nil { try publish("VoteCancelled", state, &tx) } else { try announce(state, &tx) }
            return stamp
        }
    }

    /// Publishes the counts of a vote that has ended, unless they were published. They change only if no majority has ended it.
    static func announce(_ state: VoteState, _ tx: inout Transaction) throws(NodeError) {
        let counts = state.counts.map(\.value)
        guard state.status != .cancelled, state.published != counts else { return }
        try tx.set(VoteState.publishedField, in: state.terms.id, to: counts)
        try publish("VoteEnded", state, &tx)
    }

    private static func haveAllVoted(_ state: VoteState, _ tx: borrowing Transaction) -> Bool {
        var voters = state.terms.motion.voters
        if voters.isEmpty, let id = state.terms.motion.chat, let chat = chat(id, state.chatCreation, tx) {
            voters = Chats.members(of: chat, tx)
        }
        return !voters.isEmpty && state.ballots.count >= voters.count
            && Set(state.ballots.map(\.key)).isSuperset(of: voters)
    }
}
