import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Handing the messages of a take to its client, at the client's node.
///
/// In a cluster, that has two phases, like a `FencedDecision`. The node leases the messages, and responds once a majority has
/// stored the lease. Every later coordinator therefore knows of the delivery, and counts it in the message's `attempt`. A
/// plain take removes the messages only in the second phase, so a request that fails loses none.
extension Mailboxes {
    static func needsMajority(_ tx: borrowing Transaction) -> Bool {
        tx.cluster.has(.exclusiveDecisions) && !tx.cluster.isOnlyMember
    }

    /// Throws 503 if messages wait, and the other side of a partition may hand them out.
    static func checkMajority(for found: Selection, of agent: Name, _ tx: inout Transaction) throws(NodeError) {
        guard needsMajority(tx), !found.chosen.isEmpty else { return }
        try tx.cluster.leasedMajority().check("receiving the messages of \(agent.shown)")
    }

    /// Responds with the chosen messages, or else proposes a lease of them and returns nil.
    mutating func hand<Input: TakeInput>(
        _ found: Selection, of agent: Name, to input: Input, under proposal: LeaseTerms?, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Input.Output>? {
        try Self.checkMayTake(from: agent, tx)
        guard let terms = proposal ?? input.terms, !found.chosen.isEmpty else {
            return respond(with: found, isLeased: false, of: agent, to: input, &tx)
        }
        settle(agent, found.waiting, taken: [], dropped: found.excess, &tx)
        try write(MessageLeases.Lease(terms, atMs: tx.nowMs), of: found.chosen, for: agent, &tx)
        guard proposal == nil else { return try confirm(found.chosen, of: agent, to: input, under: terms, &tx) }
        let leased = Selection(waiting: [], chosen: found.chosen, excess: [])
        return respond(with: leased, isLeased: true, of: agent, to: input, &tx)
    }

    /// Responds with the messages of a proposed lease; nil until a majority has stored it.
    mutating func confirm<Input: TakeInput>(
        _ held: [Mailbox.Entry], of agent: Name, to input: Input, under terms: LeaseTerms, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Input.Output>? {
        let entries = Self.names(of: held, tx)
        let version = leases(of: agent, tx).version(of: entries)
        guard let own = Self.ownLeases(of: agent, tx), own.leases.version(of: entries) == version else {
            // Another node has written the lease, for an earlier request with the same id.
            try write(MessageLeases.Lease(terms, atMs: tx.nowMs), of: held, for: agent, &tx)
            return try confirm(held, of: agent, to: input, under: terms, &tx)
        }
        // The field's own stamp would change with each later lease.
        let written = HybridTimestamp(time: min(version, own.stamp.time), replica: own.stamp.replica)
        guard tx.cluster.isStoredByMajority(written) else { return nil }
        try Self.checkMayTake(from: agent, tx)
        // The client of a long poll is disconnecting, and would lose the messages.
        guard input.waitMs == 0 || !tx.call.isClosing else {
            try write(MessageLeases.Lease(), of: held, for: agent, &tx)
            return wait(input, for: agent, tx)
        }
        let found = Selection(waiting: index.waiting(for: agent, tx), chosen: held, excess: [])
        return respond(with: found, isLeased: true, of: agent, to: input, &tx)
    }

    /// The client may have lost its access while it waited. Taking messages for it would lose them.
    private static func checkMayTake(from agent: Name, _ tx: borrowing Transaction) throws(NodeError) {
        let key = agent.bytes
        guard tx.caller.may(.act, .agent, key.span.bytes) else {
            throw .forbidden("the grant `act agent \(agent.shown)` is needed to take these messages; nothing was taken")
        }
    }

    /// A plain take also marks the messages as taken. `isLeased` says whether a lease has counted this attempt.
    private mutating func respond<Input: TakeInput>(
        with found: Selection, isLeased: Bool, of agent: Name, to input: Input, _ tx: inout Transaction
    ) -> Response<Input.Output> {
        let leases = leases(of: agent, tx)
        var attempts: [(position: Int, attempt: UInt64?)] = []
        for message in found.chosen {
            let attempt = (leases.lease(of: message, tx)?.attempt ?? 0) + (isLeased ? 0 : 1)
            attempts.append((message.position, input.terms != nil || attempt > 1 ? attempt : nil))
        }
        // Copy the messages before marking them as taken. That appends to the log, which may then drop its oldest
        // entries, including these messages.
        let messages = Self.messages(attempts, tx)
        for message in found.chosen { latencies.taken.observe(Self.ageUs(at: message.position, tx)) }
        settle(agent, found.waiting, taken: input.terms == nil ? found.chosen : [], dropped: found.excess, &tx)
        return .ok(Input.output(messages, from: index.mailbox(of: agent, tx)))
    }
}

extension MessageLeases.Lease {
    fileprivate init(_ terms: LeaseTerms, atMs nowMs: UInt64) {
        self.init(id: terms.id, holder: terms.holder ?? "", untilMs: nowMs + UInt64(terms.durationMs))
    }
}
