import CRDT
import Engine
import Gossip
import JSON
import ModelAPI
import ServiceKit

/// The unspent part of a budget, divided into the amount that calls at this node can use and the shares that they cannot.
struct Remainder: Sendable {
    struct UnavailableShare: JSONView {
        enum Reason: String, CaseIterable, Sendable {
            /// The holder is on the roster, and is dead, cut off or impaired.
            case unreachable
            /// The holder has lost its data, and may have spent the share.
            case lost
            /// The holder was removed or its share was released, and the heir has not taken it over yet.
            case moving
            /// There are no `Slots` yet, and this node may not create them.
            case noMajority = "no_majority"
        }

        let replica: ReplicaID, node: String, reason: Reason
        let amounts: [Unit: UInt64]

        static let fields: [JSONField<Self>] = [
            .computed("node", \.node, .text, "The holder's name, or its id if the name is no longer known."),
            .computed("replica", \.replica, .replica), .computed("reason", \.reason, .choice),
            .computed("usd", { $0.amounts[.usd].map { Double($0) / 1_000_000 } }, .optional(.number)).omittingNull,
            .computed("tokens", { $0.amounts[.tokens] }, .optional(.count)).omittingNull,
            .computed("message", \.message, .text, "The cause, and how to make the share available."),
        ]

        var message: String {
            switch reason {
            case .unreachable:
                "\(node.shown) is unreachable or impaired; wait for it, or run `hypha member remove \(node.shown)` if "
                    + "it will not return"
            case .lost:
                "\(node.shown) has lost its data, and may have spent its share; run `hypha budget release` to use it anyway"
            case .moving: "another node takes over the share of \(node.shown) as soon as all members are reachable"
            case .noMajority: "\(node.shown) needs a majority of the cluster to get its first share; use another node"
            }
        }
    }

    private(set) var left: [Unit: UInt64] = [:], unavailable: [Unit: UInt64] = [:]
    private(set) var shares: [UnavailableShare] = []

    init() {}

    init(of budget: Budget, in ledger: Ledger, _ slots: Slots, _ tx: borrowing Transaction) {
        let (availability, me) = (tx.cluster.availability, tx.cluster.me)
        let reachable = availability.available.filter { tx.cluster.member($0)?.state == .alive }.union([me])
        let lacksMajority = slots.all.isEmpty && !tx.cluster.isCaughtUpWithMajority
        var held: [ReplicaID: [Unit: UInt64]] = [:]
        for (unit, amount) in budget.limits {
            let usable = ledger.shares(unit, amount: amount).gathered(at: me, from: reachable)
            let all = ledger.sharesWithLostSlots(unit, amount: amount).gathered(at: me, from: reachable)
            let holders = lacksMajority ? [me] : all.stakes.keys.filter { !reachable.contains($0) }
            let free = holders.isEmpty ? usable.left : usable.free(among: reachable)
            (left[unit], unavailable[unit]) = (free, usable.left - free)
            for node in holders { held[node, default: [:]][unit] = lacksMajority ? all.left : all.free(at: node) }
        }
        for (node, amounts) in held.sorted(by: { $0.key < $1.key }) where amounts.values.contains(where: { $0 > 0 }) {
            let isMoving = slots.released.contains(node) || tx.cluster.isRemoved(node) && ledger.lostSlots[node] == nil
            let reason: UnavailableShare.Reason =
                lacksMajority
                ? .noMajority : availability.roster.contains(node) ? .unreachable : isMoving ? .moving : .lost
            shares.append(
                UnavailableShare(replica: node, node: tx.cluster.name(of: node), reason: reason, amounts: amounts))
        }
    }

    /// The error for a call that does not fit, even if the `reserved` amount of running calls is refunded. It is 503 if
    /// shares that return by themselves would pay for the call.
    func shortage(
        of wanted: UInt64, _ unit: Unit, reserved: UInt64, in allowance: Allowance, basis: GatewayFrame.Estimate.Basis
    ) -> NodeError {
        func text(_ amount: UInt64) -> String { unit == .usd ? "$\(Double(amount) / 1_000_000)" : "\(amount) tokens" }
        func amount(_ share: UnavailableShare) -> UInt64 { share.amounts[unit] ?? 0 }
        let (left, unavailable) = (left[unit] ?? 0, unavailable[unit] ?? 0)
        let ranked = shares.filter { amount($0) > 0 }.sorted { amount($0) > amount($1) }
        let lost = ranked.filter { $0.reason == .lost }
        let start = "\(allowance) has \(text(left)) left, and this call may use \(text(wanted)); "
        let cause = start + "another \(text(unavailable)) cannot be used: "
        let possible = left + reserved + unavailable
        if possible >= wanted + lost.map(amount).reduce(0, +), let share = ranked.first(where: { $0.reason != .lost }) {
            return .unavailable(cause + share.message)
        }
        if possible >= wanted, let share = lost.first { return NodeError(.budgetExceeded, cause + share.message) }
        return NodeError(.budgetExceeded, start + "\(Self.advice(for: basis)), or \(allowance.remedy)")
    }

    private static func advice(for basis: GatewayFrame.Estimate.Basis) -> String {
        switch basis {
        case .text: "shorten the prompt, which reserves a token for each byte, lower the call's length limit"
        case .reference:
            "with item_reference, conversation, prompt, file_id, file_url or an unknown previous_response_id, a prompt "
                + "reserves the model's context size. Send the input itself, set the provider's context_tokens"
        case .compaction: "a compaction reserves the model's maximum output, so set the provider's max_output_tokens"
        case .tools:
            "each call of a hosted tool reserves the prompt again, with hosted_tool_tokens for each web search, and the "
                + "model's context size for other tools. Lower max_tool_calls or max_uses, remove these tools"
        }
    }
}
